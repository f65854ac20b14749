#!/usr/bin/env bash
# The rustc wrapper of `make test`: compiles the workspace's crates with clippy, and denies warnings.
# (Not `sh`: dash drops variables such as CARGO_BIN_EXE_nydus-image.)
exec clippy-driver "$@" -D warnings
