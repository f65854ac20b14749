#!/usr/bin/env bash
# deb.sh PROGRAMS OUTPUT [FLAG...]: packs the binaries in PROGRAMS as a Debian package in OUTPUT. Flags go to cargo-deb.
set -euo pipefail
programs=$(realpath "$1") output=$(realpath -m "$2")
cd "$(dirname "$0")/../.."
source systemd/package/programs.sh
triple=$(machine_of "$programs")-unknown-linux-gnu
tools=$(realpath -m "${CARGO_TARGET_DIR:-target}")/tools
PATH=$tools/bin:$PATH
# The system's xz compresses, so an unoptimized build is fast enough. Two installations at once would take each other's program.
mkdir -p "$tools"
command -v cargo-deb >/dev/null ||
  flock "$tools" cargo install --debug --locked --no-default-features --root "$tools" --target-dir "$tools/build" cargo-deb@3.8.0

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
systemd/package/stage.sh "$programs" /usr "$work/$triple/release"
mv "$work/$triple"/release/share/zsh/{site-functions,vendor-completions}
mkdir -p "$output"
CARGO_TARGET_DIR=$work cargo-deb --package nydus-package --target "$triple" --locked \
  --no-build --no-strip --compress-system --output "$output/" "${@:3}"
