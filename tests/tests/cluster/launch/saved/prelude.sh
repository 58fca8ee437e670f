# Helpers of the scenarios, which run on node 1 in an empty directory on /ssi.

fail() {
    echo "FAILED: $*"
    tail -n 8 out err 2>/dev/null
    exit 1
}

# Waits until a command succeeds.
await() {
    local end=$((SECONDS + 240))
    until eval "$1"; do
        [ $SECONDS -lt $end ] || fail "timeout: $1"
        sleep 0.05
    done
}

# Starts `ssirun --checkpoint saved ARGUMENTS` in the background, as $launcher.
start() {
    $as touch out
    lines=$(wc -l <out)
    $as ssirun --checkpoint saved "$@" >>out 2>>err <"${input:-/dev/null}" &
    launcher=$!
}

# Waits until the job has printed so many lines since its start.
progress() {
    await "[ \$(wc -l <out) -ge $((lines + $1)) ] || ! kill -0 $launcher 2>/dev/null"
    kill -0 $launcher 2>/dev/null || fail "the job has ended"
}

ends_with() {
    wait $launcher
    local code=$?
    [ $code = "$1" ] || fail "exit code $code instead of $1"
}

save() {
    local earlier=$(cat err 2>/dev/null | wc -l)
    kill -TERM $launcher
    [ -z "$1" ] || { await "ls saved/ssi-image-* >/dev/null 2>&1"; kill -$1 $launcher; }
    await "! kill -0 $launcher 2>/dev/null || tail -n +$((earlier + 1)) err | grep -q 'cannot be saved'"
    kill -0 $launcher 2>/dev/null && fail "the save was refused"
    ends_with 75
}

job_id() {
    ssi jobs | awk 'NR == 2 { print $1 }'
}

# refused CODE TEXT COMMAND: the command must exit with the code, and print the text.
refused() {
    local said
    said=$(eval "$3" 2>&1)
    local code=$?
    [ $code = "$1" ] && [[ $said == *"$2"* ]] || fail "$3: exit code $code: $said"
}

# The output of traffic.c must have every round once.
check_rounds() {
    local rounds=$(sed -n 's/^done after \(.*\) rounds/\1/p' out)
    [ -n "$rounds" ] && seq -f 'round %.0f' 0 $((rounds - 1)) | cmp - <(grep ^round out) ||
        fail "lines are lost or repeated"
}
