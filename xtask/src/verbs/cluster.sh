# Starts a cluster in the virtual machine as an administrator would, each node at the addresses of its own two RDMA devices.
# $SSI is set. Node K has the state directory /tmp/nK, and `on K COMMAND..` runs a command in its view.
set -eu
nodes=$SSI_VERBS_NODES
begun=$(cut -d. -f1 /proc/uptime)

fail() {
    echo "FAILED: $*"
    for log in /tmp/n*/*.log /tmp/keeper*; do echo "--- $log"; tail -n 5 "$log"; done
    exit 1
}
progress() { echo "test vm main job: $* ($(($(cut -d. -f1 /proc/uptime) - begun)) s)"; }
# `within SECONDS WHAT COMMAND..`: retries the command until it succeeds. Polling without a pause would load an emulated machine so much
# that the nodes would miss heartbeats. Only the pauses count, so a busy host gets more time.
within() {
    pauses=$1; what=$2; shift 2
    until "$@"; do
        [ $((pauses -= 1)) -ge 0 ] || fail "not in time: $what"
        sleep 1
    done
}
on() { node=$1; shift; "$SSI" --dir "/tmp/n$node" shell -- "$@"; }
up() { [ "$("$SSI" --dir "/tmp/n$1" nodes 2> /dev/null | grep -c ' UP ')" = "$2" ]; }
# `total KEYS COMMAND..`: the sum over all nodes of the JSON fields whose names match KEYS.
total() {
    keys=$1; shift
    for node in $(seq "$nodes"); do "$SSI" --dir "/tmp/n$node" "$@" --json; done |
        awk -v keys="^\"($keys)\":" '$1 ~ keys { sum += $2 } END { printf "%.0f", sum }'
}

# --- the cluster
start() {
    # Verbs or, while a device is not ready, TCP: these nodes could share memory, but machines could not.
    providers='"verbs", "tcp"'
    [ "${TRANSPORT:-verbs}" = verbs ] || providers='"tcp"'
    sed -i "s/^providers = .*/providers = [$providers]/" "/tmp/n$1/node.toml"
    grep -qxF "providers = [$providers]" "/tmp/n$1/node.toml" || fail "node.toml has no providers"
    "$SSI" --dir "/tmp/n$1" node start > "/tmp/keeper$1" 2>&1 &
    echo $! > "/tmp/pid$1"
}
# With SECURITY=default, the nodes are set up as a site would get them.
security="--security ${SECURITY:=authenticated}"
[ "$SECURITY" != default ] || security=
place() { echo "--address 10.77.0.$1 --rail 10.78.0.$1 --name node$1 --cpus 1 $security"; }
# Emulated processors are slow, hence the long timeouts.
# shellcheck disable=SC2046 # these are several words
"$SSI" --dir /tmp/n1 cluster init $(place 1) --lease 10s --failure-timeout 60s > /dev/null
start 1
within 60 "node 1 is UP" up 1 1
for node in $(seq 2 "$nodes"); do
    # shellcheck disable=SC2046
    "$SSI" --dir "/tmp/n$node" node join 10.77.0.1:7100 --key /tmp/n1/key $(place "$node") > /dev/null
    start "$node"
done
for node in $(seq "$nodes"); do within 90 "node $node sees all UP" up "$node" "$nodes"; done
