# Follows cluster.sh: heat ($HEAT) writes a checkpoint to /ssi and resumes from it with another rank count. Plate and images stay
# in /tmp, so that the counters see the checkpoint alone.
echo "[1] $nodes nodes on Soft-RoCE, security = authenticated"
for node in $(seq "$nodes"); do
    echo "    node$node $("$SSI" --dir "/tmp/n$node" fabric status | grep '^RDMA' | tail -n 1 | cut -d';' -f1)"
done

# `total KEYS COMMAND..`: the sum over all nodes of the JSON fields whose names match KEYS.
total() {
    keys=$1; shift
    for node in $(seq "$nodes"); do "$SSI" --dir "/tmp/n$node" "$@" --json; done |
        awk -v keys="^\"($keys)\":" '$1 ~ keys { sum += $2 } END { printf "%.0f", sum }'
}
between_nodes() { total 'inline_bytes|one_sided_bytes' fs stats; }
by_devices() { total 'read_bytes|write_bytes' fabric status; }
# MPI's own messages use TCP: UCX does not run reliably on Soft-RoCE.
heat() {
    ranks=$1; shift
    on 1 env UCX_TLS=tcp,self ssirun -n "$ranks" -ppn 1 "$HEAT" -s 4 -o /tmp/image "$@" /tmp/large.pgm > /tmp/printed ||
        fail "heat $*: exit code $?"
    sed -n 's/^checkpoint/    &/p' /tmp/printed
    checksum=$(grep -o 'checksum [0-9a-f]*' /tmp/printed) || fail "heat printed no checksum"
}

pixels=$((2048 * 2048))
{ printf 'P5\n2048 2048\n255\n'; head -c "$pixels" /dev/urandom; } > /tmp/large.pgm
on 1 sh -c 'mkdir /ssi/checkpoints && ssi fs setstripe -c -1 /ssi/checkpoints'
moved=$(between_nodes)
one_sided=$(by_devices)
echo "[2] MPI-IO to one shared file, and a restart from it with another rank count"
heat "$nodes" -c /ssi/checkpoints/heat -a 2
expected=$checksum
heat $((nodes - 1)) -r /ssi/checkpoints/heat
[ "$checksum" = "$expected" ] || fail "the restart reached $checksum instead of $expected"
echo "    both runs reach $checksum"

moved=$(($(between_nodes) - moved))
one_sided=$(($(by_devices) - one_sided))
# The file is written once and read once, and with three nodes or more, most of it is remote each time.
[ "$moved" -ge $((pixels * 8)) ] || fail "only $moved bytes of the checkpoint crossed between nodes"
echo "[3] transport: RDMA READ and WRITE moved $one_sided of the $moved bytes between nodes ($((one_sided * 100 / moved))%)"
[ $((one_sided * 100)) -ge $((moved * 95)) ] || fail "less than 95% moved one-sided"
