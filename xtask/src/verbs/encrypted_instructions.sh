# On a processor that takes 1 ns an instruction: one endpoint writes to another, over encrypted RDMA and over encrypted TCP.
# perf samples the user-space time of both, and so counts their instructions. $BENCHES is ssi-benches.
# shellcheck disable=SC2016 # the inner shell expands these
set -eu
cd /tmp
period=20000
# The writer warms up with 32 MiB before those that it is asked for. Both programs' start-up counts too.
mib=40
thousands_per_mib() {
    mkfifo address alive
    perf record -q -B -N -e cpu-clock:u -c $period -o samples -- sh -ec '
        "$0" fabric-worker "$1@10.77.0.1" encrypted sleep serve < alive > address &
        exec 3> alive; read -r address < address
        "$0" fabric-worker "$1@10.77.0.2" encrypted sleep write1m "$2" $address > /dev/null
        exec 3>&-; wait' "$BENCHES" "$1" $((mib - 32))
    rm address alive
    echo $(($(perf script -i samples -F pid | wc -l) * period / mib / 1000))
}
ours=$(thousands_per_mib verbs)
peer=$(thousands_per_mib tcp)
awk -v ours="$ours" -v peer="$peer" 'BEGIN {
    printf "fabric.verbs.encrypted.instructions   ours %dk/MiB   peer encrypted-tcp %dk/MiB   ratio %.2f   target <=1.10   %s\n",
        ours, peer, ours / peer, (ours <= 1.1 * peer ? "ok" : "short") }'
