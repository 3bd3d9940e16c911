#!/usr/bin/env bash
# Installs any missing system packages that are needed to build and test Gyre. Checks the Rust version, but does not install Rust.
set -euo pipefail
cd "$(dirname "$0")/.."

wanted=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
found=$(cargo --version 2>/dev/null | cut -d' ' -f2 || true)
if [ "$(printf '%s\n' "$wanted" "${found:-0}" | sort -V | head -1)" != "$wanted" ]; then
  echo "Gyre needs Rust $wanted or later (found: ${found:-none}). To install it, run:" >&2
  if command -v rustup >/dev/null; then echo "    rustup update stable && rustup default stable" >&2
  else echo "    curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y && . ~/.cargo/env" >&2; fi
  exit 1
fi

# Each entry is COMMAND:PACKAGE, a required command and the package that provides it. The script's arguments add further entries.
needs=(
  "clang:clang"
  "cmake:cmake"
  "dpkg-shlibdeps:dpkg-dev"
  "make:make"
  "g++:g++"
  "python3:python3"
  "ip:iproute2"
  "openssl:openssl"
  "redis-cli:redis-tools"
  "redis-server:redis-server"
  "tclsh:tcl"
  "$@"
)
missing=()
for need in "${needs[@]}"; do
  command -v "${need%%:*}" >/dev/null || missing+=("${need##*:}")
done
# bindgen loads libclang at build time.
compgen -G "/usr/lib/llvm-*/lib/libclang*.so*" >/dev/null || missing+=("libclang-dev")
python3 -c 'import venv, ensurepip' 2>/dev/null || missing+=("python3-venv")

if [ ${#missing[@]} -gt 0 ]; then
  echo "installing: ${missing[*]}"
  sudo=""
  [ "$(id -u)" = 0 ] || sudo="sudo"
  $sudo apt-get update -qq
  # redis-server is used only for comparisons, so keep the package from starting it as a service.
  DEBIAN_FRONTEND=noninteractive RUNLEVEL=1 $sudo apt-get install -y -qq --no-install-recommends "${missing[@]}"
fi
