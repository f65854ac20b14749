# The assertions of the scenes. None of them is true merely because a command has failed, or has printed nothing.
#
# bash ignores `set -e` within a condition, after `!`, and in a substitution that is an argument. So a command runs through `capture`.
shopt -s inherit_errexit

fail() { echo "$*" >&2; exit 1; }
same() {
  [ -n "$1" ] || fail "the expected value is empty: its command may have failed"
  [ "$1" = "$2" ] || fail "expected: $1"$'\n'"found:    $2"
}

# capture CMD...: runs the command up to its first failure, and sets the caller's `output` and `status`.
capture() {
  local -
  set +e
  output=$(trap - ERR; set -e; "$@" 2>&1)
  status=$?
}
matches() {
  [ -n "$1" ] || fail "the pattern is empty"
  grep -qE -- "$1" <<<"$output" || { [ $? = 1 ] || fail "not a pattern: $1"; return 1; }
}
unmet() { fail "not true: ${FUNCNAME[1]} $*"$'\n'"status $status: $(tail -n 20 <<<"$output")"; }

# says PATTERN CMD...: the command succeeds, and its output matches.
says() { local output status; capture "${@:2}"; { [ $status = 0 ] && matches "$1"; } || unmet "$@"; }
# lacks PATTERN CMD...: it succeeds, and its output does not match.
lacks() { local output status; capture "${@:2}"; { [ $status = 0 ] && ! matches "$1"; } || unmet "$@"; }
# fails PATTERN CMD...: it fails, for the reason that the pattern names.
fails() { local output status; capture "${@:2}"; { [ $status != 0 ] && matches "$1"; } || unmet "$@"; }

# await CMD...: the limit only keeps a broken run from hanging.
await() {
  local end=$((SECONDS + ${PATIENCE:-300})) output status
  while true; do
    capture "$@"
    [ $status != 0 ] || return 0
    [ $SECONDS -lt $end ] || unmet "$@"
    sleep 1
  done
}
