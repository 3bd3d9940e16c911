#!/bin/bash
# fuzz/run.sh SECONDS [TARGET …]: builds the fuzz targets (by default, all of them) with the stable toolchain,
# and runs each for SECONDS.
#
# Each target starts from its sample inputs in seeds.tar.xz and from the inputs that earlier runs saved in
# corpus/. A failing input is saved in artifacts/; pass it to the target's binary to reproduce the failure. If
# SECONDS is 0, each target runs its existing inputs once, and generates no new ones.
set -euo pipefail
seconds=$1
shift
target_dir=$(realpath -m "${CARGO_TARGET_DIR:-$(dirname "$0")/../target}/fuzz")
cd "$(dirname "$0")"
targets=${*:-$(basename -s .rs fuzz_targets/*.rs) script}

# These are the compiler flags that cargo-fuzz would pass, except for the sanitizer. With an explicit
# `--target`, Cargo does not apply the flags to build scripts.
host=$(rustc --print host-tuple)
flags="--cfg fuzzing -Cpasses=sancov-module"
for coverage in level=4 inline-8bit-counters pc-table trace-compares; do
  flags+=" -Cllvm-args=-sanitizer-coverage-$coverage"
done
RUSTFLAGS=$flags cargo build --release --target "$host" --target-dir "$target_dir" --workspace $(printf -- '--bin %s ' $targets)

mkdir -p corpus
tar -xf seeds.tar.xz -C corpus
if ((seconds > 0)); then limit=-max_total_time=$seconds; else limit=-runs=0; fi
for target in $targets; do
  echo "== $target"
  mkdir -p "corpus/$target" "artifacts/$target"
  "$target_dir/$host/release/$target" "corpus/$target" "$limit" -max_len=4096 -timeout=60 -verbosity=0 -print_funcs=0 \
    -print_final_stats=1 -artifact_prefix="artifacts/$target/"
done
