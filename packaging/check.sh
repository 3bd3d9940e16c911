#!/usr/bin/env bash
# Builds the packages, and tests them in a disposable Debian container. Needs root.
#
#   packaging/check.sh BINARY STATIC_BINARY CACHE_DIRECTORY
set -euo pipefail
[ $# = 3 ] && [ "$(id -u)" = 0 ] || { echo "usage, as root: $0 BINARY STATIC_BINARY CACHE_DIRECTORY" >&2; exit 2; }
mkdir -p "$3"
binary=$1 static_binary=$2 cache=$(realpath "$3") script_dir=$(dirname "$(realpath "$0")")
work_dir=$(mktemp -d)
trap 'rm -rf --one-file-system "$work_dir"' EXIT

if ! hash debootstrap systemd-nspawn buildah 2>/dev/null; then
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends debootstrap systemd-container buildah
fi
# Use the same Debian release as this machine, because the .deb depends on that release's shared libraries.
release=$(. /etc/os-release && echo "$VERSION_CODENAME")
if [ ! -d "$cache/$release" ]; then
  debootstrap --variant=minbase --include=systemd-sysv,dbus,adduser,redis-tools,man-db "$release" "$work_dir/new" >/dev/null
  mv "$work_dir/new" "$cache/$release"
fi
if [ ! -x "$cache/python/bin/kubernetes-validate" ]; then
  python3 -m venv "$cache/python"
  "$cache/python/bin/pip" install -q kubernetes-validate==1.37.0
fi
helm=$("$script_dir/../scripts/newer-references.sh" kubernetes-helm=4.2.0:helm)
"${helm:-helm}" template gyre "$script_dir/helm/gyre" >"$work_dir/kubernetes.yaml"
"$cache/python/bin/kubernetes-validate" --strict "$work_dir/kubernetes.yaml"

cp -a "$cache/$release" "$work_dir/root"
check_dir=$work_dir/root/check
# Build two Debian revisions, so that the test can upgrade from the first to the second.
"$script_dir/build.sh" "$binary" "$static_binary" "$check_dir" 1 >/dev/null
"$script_dir/build.sh" "$binary" "$static_binary" "$check_dir" 2 >/dev/null
buildah --root "$work_dir/images" --runroot "$work_dir/run" --storage-driver vfs \
  build --quiet --format docker --isolation chroot --output "type=tar,dest=$check_dir/image.tar" "$check_dir/container"
cp "$script_dir/check-inside.sh" "$check_dir"

timeout 600 systemd-nspawn --quiet --directory "$work_dir/root" --private-network --register=no --keep-unit \
  --link-journal=no --console=read-only --boot systemd.run=/check/check-inside.sh >"$work_dir/console" || true
[ -e "$check_dir/passed" ] || { cat "$work_dir/console" "$check_dir/log"; exit 1; }
echo "the .deb was installed, upgraded and removed; the tarball and the container image work"
