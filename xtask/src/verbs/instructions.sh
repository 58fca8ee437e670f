# Follows cluster.sh, on a processor that takes 1 ns an instruction: node 1 writes and reads a file whose one copy is on node 2.
# perf samples the user-space time of both data daemons, and so counts their instructions.
mib=32
period=20000
on 1 sh -c 'ssi fs status --wait > /dev/null && mkdir /ssi/d && ssi fs setstripe -c 1 -i 2 --copies 1 /ssi/d'
write() { echo "dd if=/dev/zero of=/ssi/d/$1 bs=1M count=$mib conv=fsync status=none"; }
# The first transfers set up links and register buffers.
on 1 sh -c "$(write first) && dd if=/ssi/d/first of=/dev/null bs=1M count=4 status=none"
daemons=$(pgrep -d, -x ssid-data)
measure() {
    perf record -q -B -N -e cpu-clock:u -c $period -p "$daemons" -o /tmp/samples -- "$SSI" --dir /tmp/n1 shell -- sh -c "$2"
    samples=$(perf script -i /tmp/samples -F pid | wc -l)
    echo "fs.instructions.$1.$TRANSPORT: $((samples * period / mib / 1000)) thousand per MiB in user space ($samples samples)"
    perf report -i /tmp/samples --sort symbol --stdio -q 2> /dev/null | head -n 5 | cut -c -110 | sed 's/^/#/'
}
measure write "$(write file)"
measure read 'dd if=/ssi/d/file of=/dev/null bs=1M status=none'
