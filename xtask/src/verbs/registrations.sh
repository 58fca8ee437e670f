# Follows cluster.sh: node 1 writes two GiB to node 2 in bursts of 64 MiB, and both count their registrations of memory.
on 1 sh -c 'ssi fs status --wait > /dev/null && mkdir /ssi/d && ssi fs setstripe -c 1 -i 2 --copies 1 /ssi/d'
write_gib() {
    on 1 sh -ec 'for _ in $(seq 16); do dd if=/dev/zero of=/ssi/d/file bs=1M count=64 conv=fsync status=none; sleep 1; done'
}
write_gib
first=$(total registrations fabric status)
write_gib
second=$(($(total registrations fabric status) - first))
[ "$(total read_bytes fabric status)" -ge $((1 << 30)) ] || fail "the data did not move one-sided"
echo "fabric.verbs.registrations   first GiB $first   second GiB $second   target 0   $([ $second = 0 ] && echo ok || echo short)"
