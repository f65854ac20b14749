#!/usr/bin/env bash
# Compiles each package separately, as `cargo install` does. In a workspace build, a package can rely on dependency features
# that only another package enables.
set -euo pipefail
cd "$(dirname "$0")/.."
for package in nydus-rafs nydus-scheduler nydus-registry nydusd-api nydus-node nydus-backend-core nydus-backend nydusd nydus-snapshotter shoal-node nydus-convert; do
  cargo check --quiet --locked --package "$package" || { echo "alone: $package does not compile without the others" >&2; exit 1; }
done
