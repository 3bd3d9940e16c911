#!/usr/bin/env bash
# Installs a redis-server 7.2 and a Valkey from conda-forge, below the build directory, and prints where they are: more to compare replies with
# than Debian's redis-server. Prints nothing where there is no micromamba. Other servers may be named instead: `kvrocks=2.14.0`.
set -euo pipefail
cd "$(dirname "$0")/.."

if ! command -v micromamba >/dev/null; then
  echo "no micromamba: replies are compared with those of Debian's redis-server only" >&2
  exit
fi
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
[ $# -gt 0 ] || set -- redis-server=7.2.11 valkey-server=9.1.0
for package; do
  dir="$target/references/$package"
  server="$dir/bin/${package%%=*}"
  if [ ! -x "$server" ] && ! micromamba create -y -q -p "$dir" -c conda-forge "$package" >&2; then
    echo "$package could not be installed: not compared" >&2
    continue
  fi
  echo "$server"
done
