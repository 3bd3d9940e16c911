#!/usr/bin/env bash
# Links a gyre that needs no libraries, from what `make build` has compiled. That of `make build` stays as it is. Needs glibc 2.34.
#
#   packaging/static.sh FILE
set -euo pipefail
[ $# = 1 ] || { echo "usage: $0 FILE" >&2; exit 2; }
out=$(realpath -m "$1")
parts=$out.parts
cd "$(dirname "$0")/.."
mkdir -p "$parts"

# RocksDB's crate asks for the shared libstdc++. The linker takes the archive if it finds that first.
ln -sf "$(c++ -print-file-name=libstdc++.a)" "$parts"
cc -O2 -fPIE -c -o "$parts/names.o" packaging/names.c
cargo rustc --release --bin gyre -- --emit "link=$out" \
  -C target-feature=+crt-static -L "native=$parts" -C "link-arg=$parts/names.o"
