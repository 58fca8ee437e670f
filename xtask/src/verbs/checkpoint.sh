# Follows cluster.sh: heat ($HEAT) writes a checkpoint to /ssi and resumes from it with another rank count. Plate and images stay
# in /tmp, so that the counters see the checkpoint alone.
stage() { echo "$*" | tee /tmp/stage; }
stage "[1] $nodes nodes on Soft-RoCE, security: $SECURITY"
for node in $(seq "$nodes"); do
    echo "    node$node $("$SSI" --dir "/tmp/n$node" fabric status | grep '^RDMA' | tail -n 1 | cut -d';' -f1)"
done

between_nodes() { total 'inline_bytes|one_sided_bytes' fs stats; }
by_devices() { total 'read_bytes|write_bytes' fabric status; }
# The work requests of the data daemons, which include their calls for metadata and locks.
posted() {
    for node in $(seq "$nodes"); do "$SSI" --dir "/tmp/n$node" fabric status --json; done | awk '
        $1 == "\"daemon\":" { is_data = $2 ~ /ssid-data/ }
        is_data && $1 == "\"work_requests\":" { sum += $2 }
        END { printf "%.0f", sum }'
}
# `per_mib REQUESTS BYTES`. The server that a hop ends or begins at counts its bytes, so they count once for each hop.
per_mib() { awk "BEGIN { printf \"%.1f work requests for each MiB and hop\", $1 * 1048576 / $2 }"; }
# A busy host may take any time, so the demo fails only if no stage begins and no byte of /ssi moves for 15 minutes.
watch_progress() {
    last= still=0
    while [ "$still" -lt 15 ]; do
        sleep 60
        now="$(cat /tmp/stage) $(between_nodes 2> /dev/null)"
        if [ "$now" = "$last" ]; then still=$((still + 1)); else last=$now still=0; fi
    done
    (fail "no progress for $still minutes") || kill $$
}
watch_progress &
# MPICH's own messages use TCP: UCX does not run reliably on Soft-RoCE.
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
requests=$(posted)
# RDMA packets cross the two switches. TCP between the nodes stays on the loopback interface.
captures=
for interface in swa swb lo; do
    tcpdump -Z root -B 65536 -i $interface -w /tmp/$interface.pcap 'udp port 4791 or tcp portrange 7100-7102' \
        2> /tmp/$interface.err &
    captures="$captures $!"
    within 60 "the capture of $interface starts" grep -qs listening /tmp/$interface.err
done
stage "[2] MPI-IO to one shared file, and a restart from it with another rank count"
heat "$nodes" -c /ssi/checkpoints/heat -a 2
expected=$checksum
heat $((nodes - 1)) -r /ssi/checkpoints/heat
[ "$checksum" = "$expected" ] || fail "the restart reached $checksum instead of $expected"
echo "    both runs reach $checksum"

moved=$(($(between_nodes) - moved))
one_sided=$(($(by_devices) - one_sided))
requests=$(($(posted) - requests))
# The file is written once and read once, and with three nodes or more, most of it is remote each time.
[ "$moved" -ge $((pixels * 8)) ] || fail "only $moved bytes of the checkpoint crossed between nodes"
# shellcheck disable=SC2086 # these are several pids
{ kill -TERM $captures; wait $captures; }
! grep '^[1-9][0-9]* packets\? dropped' /tmp/*.err || fail "the capture is incomplete"
over_rdma=$(($(stat -c %s /tmp/swa.pcap) + $(stat -c %s /tmp/swb.pcap)))
over_tcp=$(stat -c %s /tmp/lo.pcap)
percent=$((one_sided * 100 / moved))
stage "[3] transport: RDMA READ and WRITE moved $one_sided of the $moved bytes between nodes ($percent%)"
echo "    $(per_mib "$requests" "$moved") ($requests in all, with every call and heartbeat)"
if [ "$SECURITY" = authenticated ]; then
    [ "$percent" -ge 95 ] || fail "less than 95% moved one-sided"
else
    [ "$percent" -ge 90 ] || fail "less than 90% moved one-sided"
    echo "    $over_rdma bytes of RDMA packets and $over_tcp of TCP carried them"
    [ "$over_rdma" -ge "$moved" ] && [ $((over_tcp * 20)) -le "$moved" ] || fail "less than 95% moved over RDMA"
fi
moved=$(between_nodes)
requests=$(posted)
on 1 dd if=/dev/zero of=/ssi/stream bs=1M count=96 conv=fsync status=none
requests=$(($(posted) - requests))
echo "    a stream of 96 MiB takes $(per_mib "$requests" $(($(between_nodes) - moved))), counted in the same way"
on 1 rm /ssi/stream

# One sample of 32 bytes from each page of the file, unless it has a newline or is too plain to prove anything.
on 1 cat /ssi/checkpoints/heat | perl -e '$/ = \4096;
    while (<STDIN>) { $_ = substr $_, 1000, 32; my %seen; @seen{split //} = (); print "$_\n" if keys %seen > 8 && !/\n/ }' \
    > /tmp/samples
samples=$(wc -l < /tmp/samples)
found=$(LC_ALL=C grep -ahoF -f /tmp/samples /tmp/*.pcap | LC_ALL=C sort -u | wc -l)
stage "[4] a capture of all packets contains $found of $samples samples of the file"
[ "$samples" -ge 1000 ] || fail "the file has too few samples"
if [ "$SECURITY" = authenticated ]; then
    # This shows that the search would find plaintext.
    [ $((found * 2)) -ge "$samples" ] || fail "the capture lacks the file, although it is not encrypted"
    stage "[5] Open MPI sends its own messages by RDMA, and writes its restart file over the same devices"
    mpi_over_rdma
else
    [ "$found" = 0 ] || fail "the file's bytes were on the wire"
    stage "[5] ssi fabric test node1 node2"
    "$SSI" --dir /tmp/n1 fabric test node1 node2 > /tmp/printed || fail "$(cat /tmp/printed)"
    sed 's/^/    /' /tmp/printed
    [ "$(grep -c ' verbs  *ok ' /tmp/printed)" = 4 ] || fail "not both rails work in both directions"
fi
