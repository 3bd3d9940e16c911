#!/usr/bin/env bash
# Installs the system packages that building and testing Gyre needs, if any are missing. Rust is the user's own to install.
set -euo pipefail
cd "$(dirname "$0")/.."

wanted=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
found=$(cargo --version 2>/dev/null | cut -d' ' -f2 || true)
if [ "$(printf '%s\n' "$wanted" "${found:-0}" | sort -V | head -1)" != "$wanted" ]; then
  echo "Gyre needs Rust $wanted or later; there is ${found:-none}. This installs it:" >&2
  if command -v rustup >/dev/null; then echo "    rustup update stable && rustup default stable" >&2
  else echo "    curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y && . ~/.cargo/env" >&2; fi
  exit 1
fi

# command or file that must exist -> package that brings it; arguments are more of these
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
  # redis-server is only a reference here: it must not be started as a service.
  DEBIAN_FRONTEND=noninteractive RUNLEVEL=1 $sudo apt-get install -y -qq --no-install-recommends "${missing[@]}"
fi
