#!/usr/bin/env bash
# Prints where the program of a release is, and builds it first, from the history, if it is not there.
#
#   scripts/released.sh VERSION
set -euo pipefail
[ $# = 1 ] || { echo "usage: $0 VERSION" >&2; exit 2; }
cd "$(dirname "$0")/.."
version=$1 target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

commit=$(git rev-parse --quiet --verify "refs/tags/v$version^{commit}" || true)
# A clone may lack tags. In a shallow one the oldest commit seems to have set the version.
if [ -z "$commit" ] && [ "$(git rev-parse --is-shallow-repository)" = false ]; then
  commit=$(git log --format=%H -G"^version = \"${version//./\\.}\"" -- Cargo.toml | tail -1)
fi
[ -n "$commit" ] || { echo "this clone has no release $version: fetch its tag, or all history" >&2; exit 1; }

binary=$target/released/$commit/gyre
if [ ! -x "$binary" ]; then
  echo "building release $version, once ..." >&2
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  git archive "$commit" | tar -x -C "$work"
  cd "$work"
  # Only RocksDB is shared: Cargo would take the crates of one tree for those of the other.
  rocksdb=$(CARGO_TARGET_DIR=$target scripts/rocksdb.sh)
  ROCKSDB_LIB_DIR=$rocksdb ROCKSDB_STATIC=1 cargo build --release --locked --target-dir target >&2
  install -D target/release/gyre "$binary.part"
  mv "$binary.part" "$binary"
fi
echo "$binary"
