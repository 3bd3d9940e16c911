#!/usr/bin/env bash
# Prints the path of the `gyre` binary for release VERSION. If that binary is not cached, the script first
# builds it from the Git history.
#
#   scripts/released.sh VERSION
set -euo pipefail
[ $# = 1 ] || { echo "usage: $0 VERSION" >&2; exit 2; }
cd "$(dirname "$0")/.."
version=$1 target_dir=$(realpath -m "${CARGO_TARGET_DIR:-target}")

commit=$(git rev-parse --quiet --verify "refs/tags/v$version^{commit}" || true)
# If the release has no tag in this clone, use the commit that set the version in `Cargo.toml`. Skip this
# search in a shallow clone: there, the oldest commit appears to add every line, so the search could mistake
# it for the commit that set the version.
if [ -z "$commit" ] && [ "$(git rev-parse --is-shallow-repository)" = false ]; then
  commit=$(git log --format=%H -G"^version = \"${version//./\\.}\"" -- Cargo.toml | tail -1)
fi
[ -n "$commit" ] || { echo "release $version was not found in this clone: fetch its tag or the full history" >&2; exit 1; }

binary=$target_dir/released/$commit/gyre
if [ ! -x "$binary" ]; then
  echo "building release $version (first run only) ..." >&2
  source_dir=$(mktemp -d)
  trap 'rm -rf "$source_dir"' EXIT
  git archive "$commit" | tar -x -C "$source_dir"
  cd "$source_dir"
  # Share only the compiled RocksDB library with the current build. With a shared target directory, Cargo
  # would confuse the crates of the two source trees.
  rocksdb_dir=$(CARGO_TARGET_DIR=$target_dir scripts/rocksdb.sh)
  ROCKSDB_LIB_DIR=$rocksdb_dir ROCKSDB_STATIC=1 cargo build --release --locked --target-dir target >&2
  install -D target/release/gyre "$binary.part"
  mv "$binary.part" "$binary"
fi
echo "$binary"
