#!/bin/sh
# Runs nydus-image without `--idle`, with which it gets almost no CPU beside other tests.
# The whole command line is parsed first, so that a flag which nydus-image lacks still fails.
"$SHOAL_NYDUS_IMAGE" "$@" --help >/dev/null </dev/null || exit
for argument; do
    shift
    [ "$argument" = --idle ] || set -- "$@" "$argument"
done
exec "$SHOAL_NYDUS_IMAGE" "$@"
