#!/usr/bin/env bash
# Cargo's wrapper for the workspace's crates. Debug builds are compiled with clippy, so that linting takes no second pass. Other builds
# are not, because clippy turns optimizations off. (Not `sh`: dash drops variables such as CARGO_BIN_EXE_nydus-image.)
previous=
for argument; do
  if [[ $previous = --out-dir && $argument =~ /debug/(deps|build/[^/]+)$ ]] && clippy-driver --version &>/dev/null; then
    exec clippy-driver "$@"
  fi
  previous=$argument
done
exec "$@"
