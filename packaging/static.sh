#!/usr/bin/env bash
# Links a static gyre binary from the artifacts of `make build`, without replacing that build's binary. Needs glibc 2.34.
#
#   packaging/static.sh FILE
set -euo pipefail
[ $# = 1 ] || { echo "usage: $0 FILE" >&2; exit 2; }
out=$(realpath -m "$1")
parts=$out.parts
cd "$(dirname "$0")/.."
mkdir -p "$parts"

# The RocksDB crate requests the shared libstdc++. The linker uses the static archive instead if it comes first in the search path.
ln -sf "$(c++ -print-file-name=libstdc++.a)" "$parts"
cc -O2 -fPIE -c -o "$parts/names.o" packaging/names.c
cargo rustc --release --bin gyre -- --emit "link=$out" \
  -C target-feature=+crt-static -L "native=$parts" -C "link-arg=$parts/names.o"
