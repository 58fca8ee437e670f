# Follows cluster.sh: files, processes and an MPI job across the nodes. At the end, `ssi fabric status` must show that verbs carried
# the traffic. $HEAT, $HISTORY and $LATE_WRITE_BACK are set.
progress "$nodes nodes are UP"

# --- one file system
on 1 mkdir /ssi/job
# shellcheck disable=SC2016 # the view's shell expands it
on 1 sh -c 'head -c 4194304 /dev/urandom > /ssi/job/bytes; cp "$1" /ssi/job/heat' sh "$HEAT"
sum=$(on 1 sha256sum /ssi/job/bytes)
for node in $(seq 2 "$nodes"); do
    [ "$(on "$node" sha256sum /ssi/job/bytes)" = "$sum" ] || fail "node $node reads other bytes than node 1 wrote"
done
on "$nodes" cmp /ssi/job/heat "$HEAT" || fail "the program was copied wrongly"
progress "4 MiB that node 1 wrote are read on every node"

# --- the cache on this kernel: random operations on all nodes, shared mappings among them, while a daemon is killed
on 1 mkdir /ssi/history
programs=
for node in $(seq "$nodes"); do
    on "$node" /usr/bin/python3 "$HISTORY" run /ssi/history $((node - 1)) "$nodes" 1 > "/tmp/history$node" &
    programs="$programs $!"
done
operations() { [ "$(cat /tmp/history? | wc -l)" -ge "$1" ]; }
# An emulated machine may manage only five operations a second, so the limit is on each hundred.
hundreds() {
    before=$(cat /tmp/history? | wc -l)
    for k in $(seq "$1"); do within 240 "$2" operations $((before + 100 * k)); done
}
hundreds 5 "the history test runs"
kill -KILL "$(pgrep -P "$(cat /tmp/pid2)" -x ssid-data)"
hundreds 10 "the history test goes on"
on 1 touch /ssi/history/stop
for program in $programs; do wait "$program" || fail "the history test: exit code $?"; done
reads=$(cat /tmp/history? | /usr/bin/python3 "$HISTORY" check) || fail "a result was stale"
progress "none of $reads reads was stale"

# --- one pid space
[ "$(on 1 onnode 2 hostname)" = node2 ] || fail "onnode 2 hostname"
on 1 onnode 2 sh -c 'exec sleep 7654' > /tmp/slept 2>&1 &
sleeper=$!
sleeps() { pid=$(on "$nodes" pgrep -f '^sleep 7654$' | head -n 1); [ -n "$pid" ]; }
within 30 "node $nodes sees a process of node 2" sleeps
[ "$(on "$nodes" where_pid "$pid")" = 2 ] || fail "where_pid $pid: $(on "$nodes" where_pid "$pid")"
on "$nodes" ps -ef | grep -q '[s]leep 7654' || fail "ps -ef on node $nodes does not show it"
on "$nodes" kill -TERM "$pid"
code=0; wait "$sleeper" || code=$?
[ "$code" = 143 ] || fail "its onnode on node 1 ended with $code, not by SIGTERM"
progress "process $pid of node 2: seen and killed from node $nodes, its end told on node 1"

# --- a pipe, which uses the I/O threads; the devices themselves have moved the files
send='cd /ssi/job; cat bytes bytes bytes bytes'
[ "$(on 1 sh -c "$send | onnode 2 cat | cksum")" = "$(on 1 sh -c "$send | cksum")" ] || fail "a pipe changed its bytes"
grep -qs '^ssi-io-' /proc/"$(pgrep -P "$(cat /tmp/pid2)" -x ssid)"/task/*/comm || fail "node 2 started no I/O thread"
progress "16 MiB went through node 2 and back, on I/O threads"

# --- an MPI job with one rank on each node. UCX must not use the RDMA devices for MPI's own messages: Soft-RoCE's datagrams are too
# unreliable for it.
plate() { printf 'P5\n48 32\n255\n'; head -c 768 /dev/zero | tr '\0' '\377'; head -c 768 /dev/zero | tr '\0' '\200'; }
plate > /tmp/plate.pgm
on 1 cp /tmp/plate.pgm /ssi/job/plate.pgm
on 1 env UCX_TLS=tcp,self ssirun -n "$nodes" -ppn 1 /ssi/job/heat -s 40 -k 20 -o /ssi/job/result /ssi/job/plate.pgm ||
    fail "ssirun: exit code $?"
results=$(on "$nodes" sh -c 'ls /ssi/job/result*') || fail "the job left no result"
progress "an MPI job of $nodes ranks, one a node:" $results

# --- jobs whose own messages use RDMA
mpi_over_rdma
progress "Open MPI's own messages went by RDMA, beside its restart file"
pingpong='ibv_rc_pingpong -g 1 -n 20 -e -c -d'
on 1 ssirun --timeout 120 -host node1 sh -c "$pingpong rxe1a" \
    : -host node2 sh -c "until $pingpong rxe2a node1 2> /dev/null; do sleep 1; done" > /tmp/pingpong || fail "ibv_rc_pingpong: exit code $?"
[ "$(grep -c '^20 iters' /tmp/pingpong)" = 2 ] || fail "ibv_rc_pingpong: $(cat /tmp/pingpong)"
progress "two ranks of ibv_rc_pingpong exchanged messages over RDMA"

# --- which provider carried the traffic: one line for each rail to another node, with node, provider, state and bytes
rails() {
    for node in $(seq "$nodes"); do
        "$SSI" --dir "/tmp/n$node" fabric status --json | awk -v node="$node" '
            { key = $1; gsub(/[":]/, "", key); value = $2; gsub(/[",]/, "", value) }
            /^ *}/ {
                if (rail["provider"] && rail["place"] !~ "^10[.]7[78][.]0[.]" node ":")
                    print node, rail["provider"], rail["state"], rail["sent"] + rail["received"]
                split("", rail)
            }
            NF == 2 { rail[key] = value }'
    done
}
rails > /tmp/rails
awk '
    $3 == "calls" { carried[$1 " " $2]++ }
    { bytes[$2] += $4 }
    END {
        for (who in carried) print "calls: node " who ", " carried[who] " lanes"
        for (by in bytes) print "bytes: " by ", " bytes[by]
    }' /tmp/rails | sort
for node in $(seq "$nodes"); do
    grep -q "^$node verbs calls" /tmp/rails || fail "no calls of node $node go over verbs"
done
if grep ' calls ' /tmp/rails | grep -v ' verbs '; then fail "calls between nodes go another way"; fi
# TCP carried only the traffic before the devices were ready. Verbs must have carried the 4 MiB file at least twice.
awk '{ bytes[$2] += $4 } END { exit !(bytes["verbs"] > 8388608 && bytes["tcp"] < bytes["verbs"] / 20) }' /tmp/rails ||
    fail "verbs did not carry nearly all bytes"

[ "$(total work_requests fabric status)" -gt 0 ] || fail "no work request was counted"
"$SSI" --dir /tmp/n1 doctor | grep -q '^WARNING .*rxe1a:1 .* lossy' || fail "the doctor accepts traffic class 0"

# --- `ssi fabric test` names a switch port that drops full packets; it comes last, because links break
ip link set p2b mtu 1500
if "$SSI" --dir /tmp/n1 fabric test node1 node2 > /tmp/paths; then fail "no path failed: $(cat /tmp/paths)"; fi
ip link set p2b mtu 4200
[ "$(grep -c ' verbs  *ok .*10.77.0' /tmp/paths)" = 2 ] && [ "$(grep -c 'verbs 10.78.0.*MTU of 4096' /tmp/paths)" = 2 ] ||
    fail "the wrong paths or causes: $(cat /tmp/paths)"
progress "ssi fabric test found the rail with the small MTU"

# --- This kernel calls a page clean as soon as its write-back has begun.
if [ "$nodes" = 3 ]; then
    # shellcheck disable=SC2046 # one pid for each node
    /usr/bin/python3 "$LATE_WRITE_BACK" $(for k in 1 2 3; do pgrep -P "$(cat /tmp/pid$k)" -x ssid-data; done) \
        "$SSI --dir /tmp/n1 shell --" "$SSI --dir /tmp/n2 shell --" "$SSI --dir /tmp/n3 shell --" ||
        fail "a write-back came after its lock was given up"
    progress "a write-back that had begun was not late"
fi

# --- shutdown
for node in $(seq "$nodes"); do "$SSI" --dir "/tmp/n$node" node stop; done
wait
progress "verbs carried all of it; the nodes have ended"
