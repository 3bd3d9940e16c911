#!/usr/bin/env bash
# Prints the directory of the RocksDB library for this checkout. If it is not cached, compiles it first (about six minutes on two cores).
# To link it into the server, build with ROCKSDB_LIB_DIR=$(scripts/rocksdb.sh) ROCKSDB_STATIC=1.
set -euo pipefail
cd "$(dirname "$0")/rocksdb"
target="${CARGO_TARGET_DIR:-$PWD/../../target}"
key=$(cat Cargo.toml Cargo.lock build.rs src/main.rs - <<<"$(c++ --version | head -1)" | sha256sum | cut -c1-16)
lib="$target/rocksdb/$key"
if [ ! -e "$lib/librocksdb.a" ]; then
  echo "compiling RocksDB (first run only, about six minutes on two cores) ..." >&2
  build="$target/rocksdb/build"
  # With ROCKSDB_LIB_DIR set, librocksdb-sys compiles nothing. It is needed here only for its copy of the sources.
  env -u ROCKSDB_STATIC ROCKSDB_LIB_DIR="$build" cargo run --quiet --locked --target-dir "$build" -- "$build/objects" >&2
  mkdir -p "$lib"
  mv "$build/objects/librocksdb.a" "$lib/"
  rm -rf "$build"
fi
echo "$lib"
