#!/usr/bin/env bash
# Compiles each package by itself, as `cargo install` does: in the whole workspace one package may live on features of a dependency
# that only another one asks for.
set -euo pipefail
cd "$(dirname "$0")/.."
for package in nydus-rafs nydus-scheduler nydus-registry nydus-backend nydusd nydus-snapshotter nydus-convert; do
  cargo check --quiet --locked --package "$package" || { echo "alone: $package does not compile without the others" >&2; exit 1; }
done
