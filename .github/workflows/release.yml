name: release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The image takes its C library and its CAs from the machine that builds it.
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: azure/setup-helm@v4
      # The programs record their commit.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make release ARCHITECTURES="amd64 arm64" TAG="$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/dist/shoal-*/*
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: azure/setup-helm@v4
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: target/dist
      # GitHub attests for a private repository only with its Enterprise plan, which the variable ATTEST states.
      - uses: actions/attest-build-provenance@v2
        if: github.event.repository.visibility == 'public' || vars.ATTEST == 'true'
        with:
          subject-path: target/dist/shoal-*/*
      - name: Push the image and the chart
        env:
          # The repository's own packages, unless it has a variable REGISTRY, and secrets for that.
          REGISTRY: ${{ vars.REGISTRY || format('ghcr.io/{0}', github.repository) }}
          USERNAME: ${{ vars.REGISTRY && secrets.REGISTRY_USERNAME || github.actor }}
          PASSWORD: ${{ secrets[vars.REGISTRY && 'REGISTRY_PASSWORD' || 'GITHUB_TOKEN'] }}
        run: |
          docker login "${REGISTRY%%/*}" --username "$USERNAME" --password-stdin <<<"$PASSWORD"
          make publish REGISTRY="${REGISTRY,,}"
        shell: bash
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk -v heading="## ${GITHUB_REF_NAME#v}" '/^## / { inside = $0 == heading; next } inside' CHANGELOG.md >notes.md
          gh release create "$GITHUB_REF_NAME" target/dist/shoal-*/* --repo "$GITHUB_REPOSITORY" --verify-tag --notes-file notes.md
