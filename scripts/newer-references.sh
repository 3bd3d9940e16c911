#!/usr/bin/env bash
# Installs Redis-compatible servers that are newer than Debian's `redis-server`, and prints the paths of their
# binaries. Tests use these servers and Debian's `redis-server` as *references*: they compare Gyre's replies
# with the replies of each reference.
#
# By default, the script installs Redis 8.8 and Valkey from conda-forge into the build directory. To install
# other servers instead, pass them as arguments, such as `kvrocks=2.14.0`. If a package's binary has another
# name, append it, as in `seaweedfs=4.18:weed`. The script prints no paths if `micromamba` is not installed.
set -euo pipefail
cd "$(dirname "$0")/.."

if ! command -v micromamba >/dev/null; then
  echo "micromamba is not installed, so the tests that need packages from conda-forge are skipped" >&2
  exit
fi
target_dir=$(realpath -m "${CARGO_TARGET_DIR:-target}")
[ $# -gt 0 ] || set -- redis-server=8.8.0 valkey-server=9.1.0
for argument; do
  package=${argument%%:*} name=${argument##*:}
  dir="$target_dir/references/$package"
  server="$dir/bin/${name%%=*}"
  if [ ! -x "$server" ] && ! micromamba create -y -q -p "$dir" -c conda-forge "$package" >&2; then
    echo "could not install $package; skipping the tests that need it" >&2
    continue
  fi
  echo "$server"
done
