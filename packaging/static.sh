#!/usr/bin/env bash
# Links a static gyre binary and writes it to FILE. Reuses the artifacts of `make build`, but does not replace
# the dynamically linked binary that `make build` has produced. Needs glibc 2.34 or later.
#
#   packaging/static.sh FILE
set -euo pipefail
[ $# = 1 ] || { echo "usage: $0 FILE" >&2; exit 2; }
out=$(realpath -m "$1")
link_inputs=$out.parts
cd "$(dirname "$0")/.."
mkdir -p "$link_inputs"

# The RocksDB crate requests the shared libstdc++. To make the linker use the static libstdc++.a instead, put
# that archive in a directory that the linker searches first.
ln -sf "$(c++ -print-file-name=libstdc++.a)" "$link_inputs"
cc -O2 -fPIE -c -o "$link_inputs/names.o" packaging/names.c
cargo rustc --release --bin gyre -- --emit "link=$out" \
  -C target-feature=+crt-static -L "native=$link_inputs" -C "link-arg=$link_inputs/names.o"
