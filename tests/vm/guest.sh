# What the scripts of the guests share, for any shell.

registry=127.0.0.1:5000

note() { echo "note: $*"; }
same() { [ "$1" = "$2" ] || { printf 'expected: %s\nfound:    %s\n' "$1" "$2"; return 1; }; }
# await CMD...: the limit only keeps a broken run from hanging.
await() {
  local tries=300
  until "$@" >/dev/null 2>&1; do
    [ $((tries -= 1)) -gt 0 ] || { echo "never true: $*"; return 1; }
    sleep 1
  done
}
