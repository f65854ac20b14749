#!/usr/bin/env bash
# python.sh FILE: writes a minimal Debian 12 with Python and numpy as a tar, unless the file is there. Needs root.
set -euo pipefail
[ ! -e "$1" ] || exit 0
echo "making a Debian system with Python in $1; nothing of it is installed here"
mkdir -p "$(dirname "$1")"
# Without an answer, mmdebstrap takes Debian's own.
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
SOURCE_DATE_EPOCH=1735689600 mmdebstrap --quiet --mode=root --variant=minbase --dpkgopt=force-unsafe-io \
  --include=python3,python3-numpy,ca-certificates --format=tar bookworm "$1.part" ${mirror:+"$mirror"}
mv "$1.part" "$1"
