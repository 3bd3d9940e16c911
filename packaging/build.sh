#!/usr/bin/env bash
# Builds the packages, and writes them to DIRECTORY. The .deb contains BINARY, a dynamically linked gyre
# binary. The tarball and the build context for the container image contain STATIC_BINARY, a statically linked
# one.
#
#   packaging/build.sh BINARY STATIC_BINARY DIRECTORY [DEBIAN_REVISION]
set -euo pipefail
[ $# -ge 3 ] || { echo "usage: $0 BINARY STATIC_BINARY DIRECTORY [DEBIAN_REVISION]" >&2; exit 2; }
umask 022
dynamic_binary=$(realpath -e "$1") static_binary=$(realpath -e "$2")
output_dir=$(realpath -m "$3") revision=${4:-1}
packaging_dir=$(dirname "$(realpath "$0")")
[[ $(readelf --dynamic "$static_binary") != *NEEDED* ]] || { echo "$2 is not statically linked" >&2; exit 1; }
version=$("$dynamic_binary" version | cut -d' ' -f2)
mkdir -p "$output_dir"
work_dir=$(mktemp -d)
trap 'rm -rf "$work_dir"' EXIT
cd "$work_dir"

# install_binary BINARY DIRECTORY: copies BINARY to DIRECTORY. Removes the debug information, but keeps
# function names for profiles and panic backtraces.
install_binary() { strip --strip-debug -o "$2/gyre" "$1"; }

# Files shared by the .deb and the tarball.
mkdir -p usr/bin usr/share/doc/gyre
"$dynamic_binary" manual usr/share
gzip -9n usr/share/man/man1/*
cp -r "$packaging_dir"/../{README.md,ARCHITECTURE.md,CHANGELOG.md,docs,contrib} usr/share/doc/gyre
cp "$packaging_dir/../LICENSE" usr/share/doc/gyre/copyright

pack_deb() {
  install -Dm644 "$packaging_dir/gyre.toml" deb/etc/gyre/gyre.toml
  install -Dm644 "$packaging_dir/gyre.service" deb/lib/systemd/system/gyre.service
  install -Dt deb/DEBIAN "$packaging_dir"/debian/{postinst,prerm,postrm}
  cp -al usr deb
  install_binary "$dynamic_binary" deb/usr/bin
  echo /etc/gyre/gyre.toml >deb/DEBIAN/conffiles
  install -Dt debian "$packaging_dir/debian/control"
  printf 'gyre (%s) unstable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- %s  %s\n' \
    "$version-$revision" "$(sed -n 's/^Maintainer: //p' debian/control)" "$(date -R)" >debian/changelog
  dpkg-shlibdeps deb/usr/bin/gyre
  dpkg-gencontrol -Pdeb
  dpkg-deb --root-owner-group -Zgzip -z6 --build deb "$output_dir" >/dev/null
}

pack_tarball() {
  local name
  name=gyre-$version-linux-$(uname -m)
  cp -al usr "$name"
  install_binary "$static_binary" "$name/bin"
  install -Dm644 -t "$name/share/gyre" "$packaging_dir"/gyre.{toml,service}
  sed -i 's|/usr/bin/|/usr/local/bin/|' "$name/share/gyre/gyre.service"
  tar --owner=0 --group=0 -czf "$output_dir/$name.tar.gz" "$name"
}

# The image contains only the binary and a data directory that is writable by the image's unprivileged user
# (ID 65532).
pack_container() {
  mkdir -p image/usr/bin image/etc data "$output_dir/container"
  install_binary "$static_binary" image/usr/bin
  tar --owner=0 --group=0 -cf "$output_dir/container/root.tar" -C image .
  tar --owner=65532 --group=65532 -rf "$output_dir/container/root.tar" ./data
  cp "$packaging_dir/Dockerfile" "$output_dir/container"
}

pack_deb
pack_tarball
pack_container
ls -d "$output_dir"/*
