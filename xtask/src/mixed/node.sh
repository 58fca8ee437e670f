# Shared by both machines. $SSI is the program, and $PROGRAMS the x86-64 machine's directory of test programs.
set -eu
export SSI_DIR=/tmp/node
FIRST=10.79.0.1
# The x86-64 machine sends the join token on this port, and closes the connection when the test is over.
CONTROL_PORT=7000

trap 'if [ $? != 0 ]; then tail -n 25 /tmp/keeper $SSI_DIR/*.log; fi' EXIT
fail() { echo "FAILED: $*"; exit 1; }
passed() { echo "test vm mixed: $* ($SECONDS s)"; }
# expect WANTED COMMAND..: the command succeeds and prints that.
expect() {
    local got
    got=$("${@:2}") || fail "${*:2}: exit code $?"
    [ "$got" = "$1" ] || fail "${*:2} printed '$got' instead of '$1'"
}
# within SECONDS COMMAND..: the command succeeds in time.
within() {
    local deadline=$((SECONDS + $1))
    until "${@:2}"; do
        [ $SECONDS -lt $deadline ] || fail "timed out: ${*:2}"
        sleep 1
    done
}
up() { [ "$("$SSI" nodes 2> /dev/null | grep -c ' UP ')" = "$1" ]; }

# connect ADDRESS: brings the link up.
connect() {
    ip address add "$1/24" dev eth0
    ip link set eth0 up
}
