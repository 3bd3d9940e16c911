#!/usr/bin/env bash
# Packs a gyre binary: a .deb, a tarball, and a directory to build a container image from.
#
#   packaging/build.sh BINARY DIRECTORY [DEBIAN_REVISION]
set -euo pipefail
[ $# -ge 2 ] || { echo "usage: $0 BINARY DIRECTORY [DEBIAN_REVISION]" >&2; exit 2; }
umask 022
mkdir -p "$2"
binary=$(realpath "$1") out=$(realpath "$2") revision=${3:-1} here=$(dirname "$(realpath "$0")")
version=$("$binary" version | cut -d' ' -f2)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

# What all three have. Names of functions stay, for profiles and panics.
mkdir -p usr/bin usr/share/doc/gyre
strip --strip-debug -o usr/bin/gyre "$binary"
usr/bin/gyre manual usr/share
gzip -9n usr/share/man/man1/*
cp -r "$here"/../{README.md,ARCHITECTURE.md,CHANGELOG.md,docs} usr/share/doc/gyre
cp "$here/../LICENSE" usr/share/doc/gyre/copyright

pack_deb() {
  install -Dm644 "$here/gyre.toml" deb/etc/gyre/gyre.toml
  install -Dm644 "$here/gyre.service" deb/lib/systemd/system/gyre.service
  install -Dt deb/DEBIAN "$here"/debian/{postinst,prerm,postrm}
  cp -al usr deb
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
  install -Dm644 -t "$name/share/gyre" "$here"/gyre.{toml,service}
  sed -i 's|/usr/bin/|/usr/local/bin/|' "$name/share/gyre/gyre.service"
  tar --owner=0 --group=0 -czf "$out/$name.tar.gz" "$name"
}

# The program, the libraries that it names, and a directory that its user may write to.
pack_container() {
  mkdir -p image/usr/bin image/etc data "$out/container"
  ln usr/bin/gyre image/usr/bin
  for library in $(ldd usr/bin/gyre | grep -o '/[^ ]*'); do install -D "$library" "image$library"; done
  echo 'hosts: files dns' >image/etc/nsswitch.conf
  tar --owner=0 --group=0 -cf "$out/container/root.tar" -C image .
  tar --owner=65532 --group=65532 -rf "$out/container/root.tar" ./data
  cp "$here/Dockerfile" "$out/container"
}

pack_deb
pack_tarball
pack_container
ls -d "$out"/*
