#!/usr/bin/env bash
# Prints the directory that holds the compiled RocksDB library for this checkout. If the library is not
# cached, compiles it first, which takes about six minutes on two cores. To link the library into the server,
# build with `ROCKSDB_LIB_DIR=$(scripts/rocksdb.sh) ROCKSDB_STATIC=1`.
set -euo pipefail
cd "$(dirname "$0")/rocksdb"
target_dir="${CARGO_TARGET_DIR:-$PWD/../../target}"
cache_key=$(cat Cargo.toml Cargo.lock build.rs src/main.rs - <<<"$(c++ --version | head -1)" | sha256sum | cut -c1-16)
lib_dir="$target_dir/rocksdb/$cache_key"
if [ ! -e "$lib_dir/librocksdb.a" ]; then
  echo "compiling RocksDB (first run only, about six minutes on two cores) ..." >&2
  build_dir="$target_dir/rocksdb/build"
  # The program in `scripts/rocksdb` depends on the crate `librocksdb-sys` only for that crate's copy of the
  # RocksDB sources. Setting `ROCKSDB_LIB_DIR` keeps the crate from compiling them itself.
  env -u ROCKSDB_STATIC ROCKSDB_LIB_DIR="$build_dir" cargo run --quiet --locked --target-dir "$build_dir" -- "$build_dir/objects" >&2
  mkdir -p "$lib_dir"
  mv "$build_dir/objects/librocksdb.a" "$lib_dir/"
  rm -rf "$build_dir"
fi
echo "$lib_dir"
