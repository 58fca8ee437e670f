//! Large sequential transfers, which go in gathered and sealed requests, and past the stores' page cache.

use super::disks::{create_on, object};
use super::stores::{is_confirmed, on_host};
use super::{PATIENCE, counter, data_log, restart_daemon};
use ssi_tests::{cluster, wait_until};

/// Writes the same 21 MiB to each file, in records of the size that is its name. Python's buffers are not aligned.
const WRITE: &str = "import os, random, sys, threading
data = random.Random(1).randbytes((21 << 20) + 99)
def write(name):
    file, size = os.open(name, os.O_WRONLY | os.O_CREAT), int(name)
    for at in range(0, len(data), size): os.write(file, data[at:at + size])
    os.fsync(file)
for name in sys.argv[1:]: threading.Thread(target=write, args=[name]).start()
sys.stdout.buffer.write(data)";

#[test]
fn streams_of_any_record_size_are_stored_whole() {
    let cluster = cluster!(3, "--no-shm");
    let sizes = "47008 300001 1048576 1048500 16777216";
    let sum =
        cluster.ok(1, &format!("cd /ssi; ssi fs status --wait >&2; python3 -c '{WRITE}' {sizes} | cksum"));
    restart_daemon(&cluster, 2, "ssid-data");
    for node in [2, 3] {
        assert_eq!(
            cluster.ok(node, &format!("for size in {sizes}; do cksum < /ssi/$size; done")),
            [&sum[..]; 5].join("\n")
        );
    }
    cluster.ok(1, "ssi fs check");
    for log in [1, 2, 3].map(|node| data_log(&cluster, node)) {
        assert!(!log.contains("damaged copy") && !log.contains("does not open"), "{log}");
    }
}

#[test]
fn a_stream_is_read_in_whole_stripes_and_around_a_rotten_block() {
    let cluster = cluster!(3, "--no-shm");
    create_on(&cluster, [1, 2]);
    let fill = "head -c 48M /dev/urandom | dd of=/ssi/f bs=1M iflag=fullblock conv=notrunc,fsync status=none";
    let sum = cluster.ok(1, &format!("{fill}; ssi fs sync; cksum < /ssi/f"));
    wait_until("the file is confirmed", PATIENCE, || is_confirmed(&cluster, 1));
    let read = "dd if=/ssi/f bs=1M iflag=direct status=none | cksum";
    let before = counter(&cluster, 1, "requests");
    assert_eq!(cluster.ok(3, read), sum);
    let requests = counter(&cluster, 1, "requests") - before;
    assert!((12..40).contains(&requests), "{requests} requests for 48 MiB");
    let copy = object(&cluster, 1, "f");
    on_host(&cluster, &format!("printf rottenness | dd of=$(echo {copy}) bs=1 seek=27000000 conv=notrunc"));
    assert_eq!(cluster.ok(3, read), sum);
}
