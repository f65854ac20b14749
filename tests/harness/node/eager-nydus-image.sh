#!/bin/sh
# Runs nydus-image without `--idle`, with which it gets almost no CPU beside other tests.
for argument; do
    shift
    [ "$argument" = --idle ] || set -- "$@" "$argument"
done
exec "$SHOAL_NYDUS_IMAGE" "$@"
