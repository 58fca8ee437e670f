# Founds the cluster and runs the checks.
connect $FIRST
# Emulated processors are slow, hence the long timeouts.
"$SSI" cluster init --address $FIRST --name x86 --cpus 2 --lease 20s --failure-timeout 120s > /dev/null
"$SSI" node start > /tmp/keeper 2>&1 &
within 120 up 1
exec 5> >(exec busybox nc -l -p $CONTROL_PORT)
"$SSI" addnode | grep -o 'ssi1[^ ]*' >&5
within 400 up 2
x86() { "$SSI" shell -- "$@" 5>&-; }
arm() { x86 onnode 2 "$@"; }
sorted() { "$@" > /tmp/output && sort /tmp/output; }
expect aarch64 arm uname -m
within 120 arm test -d /ssi
passed "an aarch64 node has joined"

x86 sh -c 'mkdir /ssi/job && cp "$1"/* /ssi/job' sh "$PROGRAMS"
x86 ssirun -n 4 -ppn 2 /ssi/job/exchange /ssi/job/shared || fail "exchange: exit code $?"
records=$(printf '%-31s\n' '0 x86_64 after aarch64' '1 x86_64 after x86_64' '2 aarch64 after x86_64' '3 aarch64 after aarch64')
expect "$records" x86 cat /ssi/job/shared
expect "$records" arm cat /ssi/job/shared
passed "four ranks exchanged PMI data and wrote one file"

expect $'0 of 2 on x86_64: sum 3\n1 of 2 on aarch64: sum 3' sorted x86 ssirun --timeout 200 -n 2 -ppn 1 /ssi/job/hello
passed "MPICH ran hello and a reduction across both"

x86 sh -c 'head -c 262144 /dev/urandom > /ssi/job/bytes'
arm dd if=/ssi/job/bytes of=/ssi/job/copy bs=64k iflag=direct oflag=direct status=none
x86 cmp /ssi/job/bytes /ssi/job/copy || fail "the copy differs"
expect 73 x86 sh -c 'flock /ssi/job/shared onnode 2 flock -n -E 73 /ssi/job/shared true; echo $?'
arm flock -n /ssi/job/shared true || fail "the lock was not released"
passed "direct I/O and file locks work across the nodes"

# kills WHERE FROM NODE: a process started on WHERE, which is node NODE, is listed and killed on FROM.
kills() {
    $1 sleep 7654 &
    local client=$! pid status=0
    listed() { pid=$($2 ps -e -o pid=,args= | sed -n 's/^ *\([0-9]*\) sleep 7654$/\1/p' | sort -n | tail -n 1); [ -n "$pid" ] && [ "$($2 where_pid "$pid")" = "$3" ]; }
    within 120 listed "$@"
    $2 /bin/kill -TERM "$pid"
    wait $client || status=$?
    [ $status = 143 ] || fail "process $pid ended with $status, not by SIGTERM"
}
kills arm x86 2
kills x86 arm 1
passed "ps and kill work in both directions"

expect $'aarch64\naarch64' x86 ssirun -n 2 --arch aarch64 uname -m
expect $'x86_64\nx86_64' arm ssirun -n 2 --arch x86_64 uname -m
x86 ssirun -n 2 /ssi/job/exchange.aarch64 /ssi/job/only
expect 2 x86 grep -c 'aarch64 after aarch64' /ssi/job/only
expect aarch64 x86 fast /ssi/job/exchange.aarch64
expect x86_64 arm fast /ssi/job/exchange.x86_64
expect aarch64 arm /ssi/job/exchange
passed "ssirun, fast and onnode choose nodes and programs by architecture"

# refuses FROM NODE: a process on FROM cannot move to NODE, and lives on.
refuses() {
    $1 sh -c 'sleep 7655 < /dev/null > /dev/null 2>&1 &
        until grep -q "^[0-9]* (sleep) S" /proc/$!/stat; do sleep 1; done
        ! migrate $! "$0" && kill $!' "$2" > /tmp/migrate 2>&1 && grep 'only x86-64 processes' /tmp/migrate ||
        fail "migrate: $(cat /tmp/migrate)"
}
refuses x86 2
refuses arm 1
passed "migration between the architectures is refused"

echo passed >&5
within 120 up 1
"$SSI" node stop
