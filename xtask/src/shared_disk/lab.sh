# The functions of a scenario, which runs on the host. $LAB is /tmp/lab in the machines 1 to 3, and their shared disk is /dev/vda.

# The seconds that one step may take.
LIMIT=${LIMIT:-300}
# With 3 voters, machine 1 may fail too. Emulated machines on a busy host are too slow to keep a leader among them.
VOTERS=${VOTERS:-1}

fail() { echo "FAILED: $*" >&2; exit 1; }
passed() { echo "test vm shared disk: $* ($SECONDS s)"; }

# await COMMAND..: the command succeeds in time.
await() {
    local deadline=$((SECONDS + LIMIT))
    until "$@"; do
        [ $SECONDS -lt $deadline ] || fail "timed out: $*"
        sleep 0.2
    done
}

# on K SCRIPT: runs a bash script, with -e, on a machine. Passes on its output and exit code.
on() {
    local job
    job=$(mktemp -d "$LAB/job.XXXXXX")
    printf '%s\n' "$2" > "$job/script"
    echo "${job##*/}" 1<> "$LAB/$1.jobs.in"
    (await test -s "$job/code") || fail "machine $1 hangs in: $2: $(cat "$job/output")"
    cat "$job/output"
    return "$(< "$job/code")"
}

# must 'K..' SCRIPT: the script succeeds on all these machines at once.
must() {
    local machine job jobs=()
    for machine in $1; do
        { output=$(on "$machine" "$2") || fail "machine $machine: $2: $output"; } &
        jobs+=($!)
    done
    for job in "${jobs[@]}"; do wait "$job" || exit 1; done
}

# eventually 'K..' COMMAND: the command succeeds in time.
eventually() { must "$1" "until $2; do sleep 2; done"; }

# expect K SCRIPT OUTPUT
expect() {
    local output
    output=$(on "$1" "$2") && [ "$output" = "$3" ] || fail "machine $1: $2 printed '$output' instead of '$3'"
}

# refused K SCRIPT TEXT: the script fails, and prints that text.
refused() {
    local output
    ! output=$(on "$1" "$2") && [[ $output = *"$3"* ]] || fail "machine $1: $2 was not refused with '$3': $output"
}

# power_on K..: boots machines. They keep only the shared disk, and their node's state in /tmp/node.
power_on() {
    local machine
    for machine; do rm -f "$LAB/$machine.ready"; : > "$LAB/$machine.power"; done
    for machine; do await test -e "$LAB/$machine.ready"; done
}

power_off() { rm -f "$LAB/$1.power"; await test ! -e "$LAB/$1.running"; }

# set_up_node K: founds or joins the cluster. The node's fencing agent fails while $LAB/no-fencing exists.
set_up_node() {
    local place="--address 10.79.0.$1 --name node$1 --cpus 1"
    if [ "$1" = 1 ]; then
        cp "${BASH_SOURCE[0]%/*}/fence.sh" "$LAB/fence"
        # Emulated processors are slow, hence the long timeouts.
        must 1 "ssi cluster init $place --lease 20s --failure-timeout 40s; cp /tmp/node/key /tmp/lab"
    else
        must "$1" "ssi node join 10.79.0.1:7100 --key /tmp/lab/key $place"
    fi
    must "$1" 'printf "[[fence]]\nnode = \"*\"\nagent = \"/tmp/lab/fence\"\naction = \"off\"\n" >> /tmp/node/node.toml; sync'
}

# start_node 'K..'
start_node() {
    must "$1" 'ssi node start >> /tmp/keeper.log 2>&1 &'
    eventually "$1" 'ssi shell -- true && ssi nodes | grep "node$NUMBER .* UP "'
}

# kill_ssid 'K..': the supervisor starts another.
kill_ssid() { must "$1" 'kill -KILL $(pgrep -x -P "$(< /tmp/node/lock)" ssid)'; }

# cluster K..: boots machines, beginning with 1, and makes them the cluster `ssi`.
cluster() {
    local machine
    power_on "$@"
    set_up_node 1
    start_node 1
    must 1 "ssi cluster voters $VOTERS"
    for machine in "${@:2}"; do set_up_node "$machine"; done
    start_node "${*:2}"
}

# Prints the state and the logs of the running machines.
diagnose() {
    local machine LIMIT=30
    for machine in 1 2 3; do
        [ -e "$LAB/$machine.running" ] || continue
        echo "--- machine $machine"
        (on $machine 'tail -n 15 /tmp/node/ssid.log; dmesg | tail -n 15; ssi lvm status; ssi gfs2 status') || true
    done
}
trap '[ $? = 0 ] || diagnose' EXIT
