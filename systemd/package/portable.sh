#!/usr/bin/env bash
# portable.sh PROGRAM...: builds release binaries that run with glibc 2.31, whatever this machine has. MACHINE=aarch64 cross-compiles.
#
# Zig links against the symbols of an older glibc. Unlike a static build, that keeps the host's name resolution (NSS), and the
# allocator that nydusd and nydusify are tuned for.
set -euo pipefail
cd "$(dirname "$0")/../.."
glibc=2.31
triple=${MACHINE:-$(uname -m)}-unknown-linux-gnu
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
tools=$target/tools/zig

library=$(rustc --print target-libdir --target "$triple" 2>/dev/null) ||
  { echo "Rust has no target $triple: ARCHITECTURES takes amd64 and arm64, with a space between them" >&2; exit 1; }
[ -d "$library" ] || rustup target add "$triple" || { echo "install Rust's standard library for $triple into $library" >&2; exit 1; }
[ -x "$tools/bin/pip" ] || { echo "setup: downloading Zig and cargo-zigbuild into $tools (400 MB)"; python3 -m venv "$tools"; }
"$tools/bin/pip" install --quiet --disable-pip-version-check cargo-zigbuild==0.24.1 ziglang==0.15.2
PATH=$tools/bin:$PATH cargo-zigbuild zigbuild --release --locked --target "$triple.$glibc" "${@/#/--bin=}"

for program; do
  needed=$(readelf --version-info "$target/$triple/release/$program" | grep -oP 'GLIBC_\K[0-9.]+' | sort -V | tail -1)
  if ! printf '%s\n' "$needed" $glibc | sort -CV; then
    echo "$program needs glibc $needed, expected at most $glibc" >&2
    exit 1
  fi
done
