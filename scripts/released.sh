#!/usr/bin/env bash
# Prints the path of the `gyre` binary of the release VERSION. If that binary is not cached, builds it from
# the Git history first.
#
#   scripts/released.sh VERSION
set -euo pipefail
[ $# = 1 ] || { echo "usage: $0 VERSION" >&2; exit 2; }
cd "$(dirname "$0")/.."
version=$1 target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

commit=$(git rev-parse --quiet --verify "refs/tags/v$version^{commit}" || true)
# If the release has no tag in this clone, use the commit that set the version in `Cargo.toml`. Skip this
# search in a shallow clone: there, the oldest commit appears to add every line, so the search could mistake
# it for the commit that set the version.
if [ -z "$commit" ] && [ "$(git rev-parse --is-shallow-repository)" = false ]; then
  commit=$(git log --format=%H -G"^version = \"${version//./\\.}\"" -- Cargo.toml | tail -1)
fi
[ -n "$commit" ] || { echo "release $version was not found in this clone: fetch its tag or the full history" >&2; exit 1; }

binary=$target/released/$commit/gyre
if [ ! -x "$binary" ]; then
  echo "building release $version (first run only) ..." >&2
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  git archive "$commit" | tar -x -C "$work"
  cd "$work"
  # Share only the compiled RocksDB library with the current build. With a shared target directory, Cargo
  # would confuse the crates of the two source trees.
  rocksdb=$(CARGO_TARGET_DIR=$target scripts/rocksdb.sh)
  ROCKSDB_LIB_DIR=$rocksdb ROCKSDB_STATIC=1 cargo build --release --locked --target-dir target >&2
  install -D target/release/gyre "$binary.part"
  mv "$binary.part" "$binary"
fi
echo "$binary"
