#!/usr/bin/env bash
# Prints the directory that holds the compiled RocksDB library for this checkout. If the library is not
# cached, compiles it first, which takes about six minutes on two cores. To link the library into the server,
# build with `ROCKSDB_LIB_DIR=$(scripts/rocksdb.sh) ROCKSDB_STATIC=1`.
set -euo pipefail
cd "$(dirname "$0")/rocksdb"
target="${CARGO_TARGET_DIR:-$PWD/../../target}"
key=$(cat Cargo.toml Cargo.lock build.rs src/main.rs - <<<"$(c++ --version | head -1)" | sha256sum | cut -c1-16)
lib="$target/rocksdb/$key"
if [ ! -e "$lib/librocksdb.a" ]; then
  echo "compiling RocksDB (first run only, about six minutes on two cores) ..." >&2
  build="$target/rocksdb/build"
  # The program in `scripts/rocksdb` depends on the crate `librocksdb-sys` only for that crate's copy of the
  # RocksDB sources. Setting `ROCKSDB_LIB_DIR` keeps the crate from compiling them itself.
  env -u ROCKSDB_STATIC ROCKSDB_LIB_DIR="$build" cargo run --quiet --locked --target-dir "$build" -- "$build/objects" >&2
  mkdir -p "$lib"
  mv "$build/objects/librocksdb.a" "$lib/"
  rm -rf "$build"
fi
echo "$lib"
