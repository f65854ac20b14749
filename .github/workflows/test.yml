name: test

on: [push, pull_request]

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: azure/setup-helm@v4
      # A container cannot load them.
      - name: Load the modules that the tests need
        run: |
          sudo modprobe erofs || { sudo apt-get update -qq && sudo apt-get install -y "linux-modules-extra-$(uname -r)"; }
          sudo modprobe --all erofs overlay fuse loop bridge veth sch_tbf
      # The tests mount file systems and run containers. overlayfs cannot keep its layers on the container's own root.
      - name: make test
        run: |
          sudo install -d -m 1777 /mnt/tmp
          docker run --rm --privileged --init --env CI --env CARGO_INCREMENTAL=0 \
            --volume /mnt/tmp:/tmp --volume "$(command -v helm):/usr/local/bin/helm:ro" --volume "$PWD:/shoal" --workdir /shoal \
            rust:1.95-bookworm \
            sh -ec 'git config --global --add safe.directory /shoal; rustup component add clippy rustfmt; make test'
