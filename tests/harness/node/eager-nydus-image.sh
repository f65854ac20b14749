#!/bin/sh
# Runs nydus-image without `--idle`, with which it gets almost no CPU beside other tests.
# It is called through a link, and the real program lies beside that.
real=${0%/*}/nydus-image
# The whole command line is parsed first, so that a flag which nydus-image lacks still fails.
"$real" "$@" --help >/dev/null </dev/null || exit
for argument; do
    shift
    [ "$argument" = --idle ] || set -- "$@" "$argument"
done
exec "$real" "$@"
