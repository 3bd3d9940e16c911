#!/usr/bin/env bash
# Builds the packages, and writes them to DIRECTORY. The .deb contains BINARY, a dynamically linked gyre
# binary. The tarball and the build context for the container image contain STATIC_BINARY, a statically linked
# one.
#
#   packaging/build.sh BINARY STATIC_BINARY DIRECTORY [DEBIAN_REVISION]
set -euo pipefail
[ $# -ge 3 ] || { echo "usage: $0 BINARY STATIC_BINARY DIRECTORY [DEBIAN_REVISION]" >&2; exit 2; }
umask 022
binary=$(realpath -e "$1") static=$(realpath -e "$2") out=$(realpath -m "$3") revision=${4:-1} here=$(dirname "$(realpath "$0")")
[[ $(readelf --dynamic "$static") != *NEEDED* ]] || { echo "$2 is not statically linked" >&2; exit 1; }
version=$("$binary" version | cut -d' ' -f2)
mkdir -p "$out"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

# install_binary BINARY DIRECTORY: copies BINARY to DIRECTORY. Removes the debug information, but keeps
# function names for profiles and panic backtraces.
install_binary() { strip --strip-debug -o "$2/gyre" "$1"; }

# Files shared by the .deb and the tarball.
mkdir -p usr/bin usr/share/doc/gyre
"$binary" manual usr/share
gzip -9n usr/share/man/man1/*
cp -r "$here"/../{README.md,ARCHITECTURE.md,CHANGELOG.md,docs,contrib} usr/share/doc/gyre
cp "$here/../LICENSE" usr/share/doc/gyre/copyright

pack_deb() {
  install -Dm644 "$here/gyre.toml" deb/etc/gyre/gyre.toml
  install -Dm644 "$here/gyre.service" deb/lib/systemd/system/gyre.service
  install -Dt deb/DEBIAN "$here"/debian/{postinst,prerm,postrm}
  cp -al usr deb
  install_binary "$binary" deb/usr/bin
  echo /etc/gyre/gyre.toml >deb/DEBIAN/conffiles
  install -Dt debian "$here/debian/control"
  printf 'gyre (%s) unstable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- %s  %s\n' \
    "$version-$revision" "$(sed -n 's/^Maintainer: //p' debian/control)" "$(date -R)" >debian/changelog
  dpkg-shlibdeps deb/usr/bin/gyre
  dpkg-gencontrol -Pdeb
  dpkg-deb --root-owner-group -Zgzip -z6 --build deb "$out" >/dev/null
}

pack_tarball() {
  local name
  name=gyre-$version-linux-$(uname -m)
  cp -al usr "$name"
  install_binary "$static" "$name/bin"
  install -Dm644 -t "$name/share/gyre" "$here"/gyre.{toml,service}
  sed -i 's|/usr/bin/|/usr/local/bin/|' "$name/share/gyre/gyre.service"
  tar --owner=0 --group=0 -czf "$out/$name.tar.gz" "$name"
}

# The image contains only the binary and a data directory that is writable by the image's unprivileged user
# (ID 65532).
pack_container() {
  mkdir -p image/usr/bin image/etc data "$out/container"
  install_binary "$static" image/usr/bin
  tar --owner=0 --group=0 -cf "$out/container/root.tar" -C image .
  tar --owner=65532 --group=65532 -rf "$out/container/root.tar" ./data
  cp "$here/Dockerfile" "$out/container"
}

pack_deb
pack_tarball
pack_container
ls -d "$out"/*
