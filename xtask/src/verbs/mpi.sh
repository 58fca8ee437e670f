# Follows cluster.sh. `mpi_over_rdma` runs heat under Open MPI ($OPEN_MPI_HEAT) with its own messages on the RDMA
# devices, while it writes its restart file to /ssi. $HEAT over TCP must reach the same result from that file.

counted() { cat "$@" | awk '{ sum += $1 } END { printf "%.0f", sum }'; }
port_packets() { counted /sys/class/infiniband/rxe?a/ports/1/hw_counters/sent_pkts; }
# Only RDMA crosses the cables. TCP between the nodes stays on the loopback interface.
port_bytes() { counted /sys/class/net/e?a/statistics/tx_bytes; }
tcp_bytes() { counted /sys/class/net/lo/statistics/tx_bytes; }

mpi_over_rdma() (
    # On a wide and flat plate, the rows that neighbours exchange far outweigh the file.
    width=16384 height=$((nodes * 2)) steps=50
    to_neighbour=$((steps * width * 8))
    payload=$((2 * (nodes - 1) * to_neighbour))
    { printf 'P5\n%d %d\n255\n' "$width" "$height"; head -c $((width * height)) /dev/urandom; } > /tmp/wide.pgm
    packets=$(port_packets) bytes=$(port_bytes) tcp=$(tcp_bytes)
    # Soft-RoCE cannot create a completion queue for libfabric's default queue sizes. All nodes share one kernel, so
    # each rank is told the device of its own.
    # shellcheck disable=SC2016 # the rank's shell expands it
    on 1 env OMPI_MCA_pml=cm OMPI_MCA_mtl=ofi OMPI_MCA_btl=self OMPI_MCA_osc=^ucx FI_PROVIDER=verbs,ofi_rxm \
        FI_UNIVERSE_SIZE="$nodes" FI_OFI_RXM_USE_SRX=0 FI_OFI_RXM_RX_SIZE=128 FI_OFI_RXM_TX_SIZE=128 \
        FI_OFI_RXM_MSG_RX_SIZE=32 FI_OFI_RXM_MSG_TX_SIZE=32 OMPI_MCA_mpi_yield_when_idle=1 \
        ssirun -n "$nodes" -ppn 1 sh -c 'FI_VERBS_DEVICE_NAME=rxe$(hostname | tr -dc 0-9)a exec "$@"' sh \
        "$OPEN_MPI_HEAT" -s "$steps" -o /tmp/wide-result -c /ssi/wide -a $((steps / 2)) /tmp/wide.pgm \
        > /tmp/printed 2> /tmp/warned || fail "Open MPI over RDMA: exit code $?: $(cat /tmp/warned)"
    packets=$(($(port_packets) - packets)) bytes=$(($(port_bytes) - bytes)) tcp=$(($(tcp_bytes) - tcp))
    [ ! -s /tmp/warned ] || fail "Open MPI warns: $(cat /tmp/warned)"
    sed -n 's/^checkpoint/    &/p' /tmp/printed
    echo "    the ranks sent $payload bytes; RDMA ports counted $bytes in $packets packets, and TCP $tcp"
    [ "$bytes" -ge "$payload" ] && [ $((packets * 4096)) -ge "$payload" ] && [ "$tcp" -lt "$to_neighbour" ] ||
        fail "the ranks' messages did not travel by RDMA"

    expected=$(grep -o 'checksum [0-9a-f]*' /tmp/printed) || fail "heat printed no checksum"
    on 2 env UCX_TLS=tcp,self ssirun -n 1 "$HEAT" -s "$steps" -o /tmp/wide-result -r /ssi/wide /tmp/wide.pgm \
        > /tmp/printed || fail "the restart: exit code $?"
    grep -q "$expected" /tmp/printed || fail "the restart did not reach $expected: $(cat /tmp/printed)"
    echo "    a restart from the file also reaches $expected"
)
