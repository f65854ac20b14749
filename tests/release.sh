#!/usr/bin/env bash
# release.sh COMMIT PROGRAM...: builds these programs of a release, unless they are there, and prints their directory.
set -euo pipefail
cd "$(dirname "$0")/.."
# Releases share their dependencies.
released=$(realpath -m "${CARGO_TARGET_DIR:-target}/released")
source=$released/source
missing=()
for program in "${@:2}"; do [ -x "$released/$1/$program" ] || missing+=("$program"); done

if [ ${#missing[@]} -gt 0 ]; then
  rm -rf "$source"
  mkdir -p "$source" "$released/$1"
  # With today's times, or cargo would take the other release's crates for current.
  git archive "$1" | tar -x --touch -C "$source"
  RUSTC_WORKSPACE_WRAPPER='' CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0 \
    cargo build --locked --manifest-path "$source/Cargo.toml" --target-dir "$released" "${missing[@]/#/--bin=}"
  cp "${missing[@]/#/$released/debug/}" "$released/$1"
fi
echo "$released/$1"
