//! Shared mappings of one file on several nodes.

use super::python::Python;
use super::{PATIENCE, keep_one_copy};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, Signal, pidfd_getfd, pidfd_open};
use ssi_tests::faults::signal;
use ssi_tests::{Cluster, cluster, run, scaled, wait_until};
use std::os::unix::fs::MetadataExt;

/// A script that writes every third kilobyte of a shared mapping, and keeps calling ftruncate, which makes the kernel suspend write-back.
const STORES: &str = r#"
import mmap, os, sys, time
own, size = int(sys.argv[1]), int(sys.argv[2])
file = os.open("/ssi/f", os.O_RDWR)
mapping = mmap.mmap(file, size)
open(f"/ssi/ready{own}", "w").close()
while not all(os.path.exists(f"/ssi/ready{node}") for node in (1, 2, 3)):
    time.sleep(0.01)
for count, at in enumerate(range(1000 * own - 1000, size, 3000)):
    mapping[at : at + 1000] = bytes([own]) * 1000
    if count % 7 == own:
        os.ftruncate(file, size)
    time.sleep(0.001)
mapping.flush()
"#;

#[test]
fn stores_and_truncations_of_three_nodes_into_the_same_pages_all_end() {
    let (cluster, size) = (cluster!(3), scaled(300_000, 6_000_000).to_string());
    cluster.ok(1, &format!("truncate -s {size} /ssi/f"));
    std::thread::scope(|scope| {
        let store = |node: u32| {
            let (cluster, size) = (&cluster, &size);
            scope.spawn(move || cluster.on(node, &["python3", "-c", STORES, &node.to_string(), size]))
        };
        for ran in [1, 2, 3].map(store).map(|thread| thread.join().unwrap()) {
            assert_eq!(ran.code, 0, "{ran:?}");
        }
    });
    let expected = format!("(bytes([1]) * 1000 + bytes([2]) * 1000 + bytes([3]) * 1000) * ({size} // 3000)");
    assert_eq!(
        Python::on(&cluster, 2, "f").eval(&format!("open('/ssi/f', 'rb').read() == {expected}")),
        "True"
    );
}

/// For an inline file and one with an object, prints whether stores were lost, and how many of 100 writes are there.
const STORES_BESIDE_WRITES: &str = r#"
import mmap, os
for size in 4096, 1 << 20:
    file = os.open(f"/ssi/race{size}", os.O_RDWR | os.O_CREAT)
    os.ftruncate(file, size)
    pages, stop = mmap.mmap(file, size), mmap.mmap(-1, 1)
    if os.fork() == 0:
        words, stores = memoryview(pages).cast("Q"), 0
        while not stop[0]:
            words[0] += 1
            stores += 1
        os._exit(words[0] != stores)
    while pages[:8] == bytes(8):
        pass
    for offset in range(1024, 1124):
        os.pwrite(file, b"x", offset)
    stop[0] = 1
    print(os.wait()[1], os.pread(file, 100, 1024).count(b"x"))
"#;

#[test]
fn writes_to_a_page_that_a_mapping_keeps_dirtying_are_not_lost() {
    let ran = cluster!(2).on(1, &["python3", "-c", STORES_BESIDE_WRITES]);
    assert_eq!(ran.out, "0 100\n0 100\n", "{ran:?}");
}

/// A child keeps storing into the last finished record and has its page written back. For each way to add records,
/// prints how many bytes of the file are zero.
const STORES_BESIDE_GROWTH: &str = r#"
import ctypes, mmap, os, time
for flags, size in (os.O_APPEND, 100), (os.O_APPEND | os.O_SYNC, 5000), (os.O_SYNC, 100), (None, 70000):
    path = f"/ssi/growing{flags}"
    with open(path, "wb") as new:
        new.write(b"x" * size)
    file = os.open(path, os.O_RDWR)
    writer = file if flags is None else os.open(path, os.O_WRONLY | flags)
    os.lseek(writer, size, os.SEEK_SET)
    shared = memoryview(mmap.mmap(-1, 16)).cast("Q")
    shared[0] = size
    if os.fork() == 0:
        libc = ctypes.CDLL(None)
        libc.mmap.restype = ctypes.c_void_p
        address = libc.mmap(None, ctypes.c_size_t(1 << 20), 3, mmap.MAP_SHARED, file, ctypes.c_long(0))
        while end := shared[0]:
            ctypes.memset(address + end - 1, ord("s"), 1)
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
            shared[1] += 1
            time.sleep(0.0002)
        os._exit(0)
    while shared[1] < 2:
        time.sleep(0.001)
    for _ in range(150):
        shared[0] += os.write(writer, b"x" * 100)
    shared[0] = 0
    assert os.wait()[1] == 0
    os.fsync(file)
    print(os.pread(file, 1 << 20, 0).count(0), end=" ")
"#;

#[test]
fn records_that_extend_a_page_stay_although_a_mapping_keeps_dirtying_it() {
    let cluster = cluster!(2);
    let ran = cluster.on(1, &["python3", "-c", STORES_BESIDE_GROWTH]);
    assert_eq!(ran.out, "0 0 0 0 ", "{ran:?}");
    assert_eq!(cluster.ok(2, "cat /ssi/growing* | tr -cd xs | wc -c"), (75_200 + 4 * 150 * 100).to_string());
}

/// From a file's first fault on, one thread has its page written back while another adds records and zeroes a byte of
/// each through the mapping. Prints how many files are wrong.
const ZEROS_INTO_NEW_RECORDS: &str = r#"
import ctypes, mmap, os, threading
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
wrong = 0
for number in range(40):
    path, start = f"/ssi/records{number}", 100 + number % 2 * mmap.PAGESIZE
    with open(path, "wb") as new:
        new.write(b"x" * start)
    file = os.open(path, os.O_RDWR)
    os.lseek(file, start, os.SEEK_SET)
    address = libc.mmap(None, ctypes.c_size_t(1 << 20), 3, mmap.MAP_SHARED, file, ctypes.c_long(0))
    done = threading.Event()
    def write_back():
        while not done.wait(0.0001):
            ctypes.memset(address + start - 1, ord("x"), 1)
            libc.sync_file_range(file, ctypes.c_long(0), ctypes.c_long(0), 2)
    ctypes.memset(address + start - 1, ord("x"), 1)
    thread = threading.Thread(target=write_back)
    thread.start()
    for at in range(start, start + 500, 100):
        os.write(file, b"x" * 100)
        ctypes.memset(address + at + 1, 0, 1)
    done.set()
    thread.join()
    libc.munmap(ctypes.c_void_p(address), ctypes.c_size_t(1 << 20))
    os.fsync(file)
    os.close(file)
    wrong += open(path, "rb").read() != b"x" * start + (b"x\0" + b"x" * 98) * 5
print(wrong)
"#;

#[test]
fn a_zero_that_is_stored_into_a_new_record_stays_from_the_first_write_back_on() {
    let ran = cluster!(2).on(1, &["python3", "-c", ZEROS_INTO_NEW_RECORDS]);
    assert_eq!(ran.out, "0\n", "{ran:?}");
}

/// One step after the other: node 2 shortens a mapped file, and this node extends it again and stores a zero into the
/// new bytes. Every second mapping has stored before. Prints the different ends that node 2 then reads.
const ZERO_AFTER_A_TRUNCATION: &str = r#"
import mmap, os, subprocess
ends = set()
for number in range(8):
    name = f"/ssi/f{number}"
    file = os.open(name, os.O_RDWR | os.O_CREAT | os.O_TRUNC)
    os.write(file, b"a" * 50_100)
    pages = mmap.mmap(file, 0)
    if number % 2:
        pages[49_990] = 1
    subprocess.run(["onnode", "2", "truncate", "-s", "50000", name], check=True)
    os.fstat(file)
    os.pwrite(file, b"xxxx", 50_000)
    pages[50_003] = 0
    os.fsync(file)
    ends.add(subprocess.check_output(["onnode", "2", "tail", "-c5", name]).hex())
print(*ends)
"#;

#[test]
fn a_zero_stays_that_is_stored_just_after_another_nodes_truncation() {
    let ran = cluster!(2).on(1, &["python3", "-c", ZERO_AFTER_A_TRUNCATION]);
    assert_eq!((ran.code, &*ran.out), (0, "6178787800\n"), "{ran:?}");
}

/// Each kind of call adds records on the mapped descriptor, while a thread has the last page written back. Some records
/// are zeros, and some take several requests; only such an append may fail. Prints the calls whose file is wrong.
const RECORDS_OF_EACH_CALL: &str = r#"
import ctypes, errno, fcntl, mmap, os, threading
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
parts = lambda record: [record[:7], b"", record[7:30], record[30:]]
def copy(record, call):
    with open("/ssi/source", "wb") as source:
        source.write(record)
    with open(source.name, "rb") as source:
        while call(source.fileno()):
            pass
def splice(source):
    rest = moved = os.splice(source, pipe[1], 1 << 16)
    while rest:
        rest -= os.splice(pipe[0], file, rest)
    return moved
pipe = os.pipe()
calls = {
    "sendfile": lambda record: copy(record, lambda source: os.sendfile(file, source, None, 1 << 30)),
    "copy_file_range": lambda record: copy(record, lambda source: os.copy_file_range(source, file, 1 << 30)),
    "splice": lambda record: copy(record, splice),
    "write": lambda record: os.write(file, record),
    "writev": lambda record: os.writev(file, parts(record)),
    "pwrite": lambda record: os.pwrite(file, wanted[-9:] + record, len(wanted) - 9),
    "pwritev": lambda record: os.pwritev(file, parts(record), len(wanted)),
    "rwf_append": lambda record: os.pwritev(file, parts(record), 0, os.RWF_APPEND),
    "o_append": lambda record: fcntl.fcntl(file, fcntl.F_SETFL, os.O_APPEND) or os.write(file, record),
}
for name, call in calls.items():
    wanted = b"x" * (mmap.PAGESIZE + 100)
    with open(f"/ssi/{name}", "wb") as new:
        new.write(wanted)
    file, done = os.open(new.name, os.O_RDWR), threading.Event()
    os.lseek(file, 0, os.SEEK_END)
    address = libc.mmap(None, ctypes.c_size_t(64 << 20), 3, mmap.MAP_SHARED, file, ctypes.c_long(0))
    dirty = lambda: ctypes.memset(address + len(wanted) - 1, ord("x"), 1)
    def write_back():
        while not done.wait(0.0001):
            dirty()
            libc.sync_file_range(file, ctypes.c_long(0), ctypes.c_long(0), 2)
    dirty()
    (thread := threading.Thread(target=write_back)).start()
    for number in range(24):
        record = [bytes(range(1, 200)), bytes(99), b"a\0b" * 30][number % 3]
        record = record * (25_000 if number % 12 == 9 else 1) + b"x"
        try:
            call(record)
            wanted += record
        except OSError as error:
            assert error.errno == errno.EIO and "append" in name and len(record) > 1 << 20
    done.set()
    thread.join()
    os.fsync(file)
    if open(new.name, "rb").read() != wanted:
        print(name)
"#;

#[test]
fn records_of_every_kind_of_write_stay_while_their_page_is_written_back() {
    let ran = cluster!(2).on(1, &["python3", "-c", RECORDS_OF_EACH_CALL]);
    assert_eq!((ran.code, &*ran.out), (0, ""), "{ran:?}");
}

#[test]
fn a_sendfile_of_zeros_is_interrupted_only_once_and_only_after_a_store_into_its_page() {
    let cluster = cluster!(1);
    cluster.ok(1, "printf xxxx > /ssi/f");
    let mut python = Python::on(&cluster, 1, "f");
    python.eval("(ctypes := __import__('ctypes')), (libc := ctypes.CDLL(None, use_errno=True))");
    python.eval("os.write(zeros := os.memfd_create('zeros'), bytes(99)), os.lseek(zeros, 0, os.SEEK_SET)");
    python.eval("os.lseek(f, 0, os.SEEK_END), (m := mmap.mmap(f, 0))");
    let send = "libc.sendfile(f, zeros, None, ctypes.c_size_t(2))";
    assert_eq!(python.eval(&format!("m[0], {send}")), "(120, 2)");
    python.ok("m.__setitem__(0, 97)");
    let calls = python.eval(&format!("{send}, errno.errorcode.get(ctypes.get_errno()), {send}"));
    assert_eq!(calls, "(-1, 'EINTR', 2)");
    assert_eq!(python.eval(&format!("m.__setitem__(0, 98), m.flush(), {send}")), "(None, None, 2)");
    assert_eq!(python.eval("os.pread(f, 99, 0).hex()"), "62787878000000000000");
    python.eval("m.__setitem__(0, 99), m.close(), os.ftruncate(f, 99_999), os.lseek(f, 0, os.SEEK_END)");
    assert_eq!(python.eval(send), "2");
}

#[test]
fn after_a_restart_such_a_call_is_interrupted_only_if_a_mapping_has_stored_into_its_file() {
    let cluster = cluster!(1);
    cluster.ok(1, "printf xxxx | tee /ssi/f /ssi/read /ssi/closed");
    let mut python = Python::on(&cluster, 1, "f");
    python.eval("(ctypes := __import__('ctypes')), (libc := ctypes.CDLL(None))");
    python.eval("os.write(zeros := os.memfd_create('zeros'), bytes(99)), os.lseek(zeros, 0, os.SEEK_SET)");
    python.eval("os.read(read := os.open('/ssi/read', os.O_RDWR), 9)");
    python.eval("os.read(closed := os.open('/ssi/closed', os.O_RDWR), 9), os.close(closed)");
    python.eval("os.read(f, 9), (m := mmap.mmap(f, 0)).__setitem__(0, 97), m.flush()");
    super::restart_daemon(&cluster, 1, "ssid-data");
    python.eval("os.read(closed := os.open('/ssi/closed', os.O_RDWR), 9)");
    let sent = "[libc.sendfile(file, zeros, None, ctypes.c_size_t(2)) for file in (read, closed, f, f)]";
    assert_eq!(python.eval(sent), "[2, 2, -1, 2]");
    assert_eq!(python.eval("os.pread(f, 99, 0).hex()"), "617878780000");
}

/// Adds records with the flags `argv[1]` until /dev/shm/stop exists, while a thread has the last page written back.
/// Prints the number of wrong bytes.
const RECORDS_UNTIL_STOPPED: &str = r#"
import ctypes, mmap, os, sys, threading
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
with open("/ssi/records", "wb") as new:
    end = new.write(b"x" * (mmap.PAGESIZE + 100))
file = os.open(new.name, int(sys.argv[1]))
os.lseek(file, 0, os.SEEK_END)
address = libc.mmap(None, ctypes.c_size_t(64 << 20), 3, mmap.MAP_SHARED, file, ctypes.c_long(0))
done = threading.Event()
def write_back():
    while not done.wait(0.0001):
        ctypes.memset(address + end - 1, ord("x"), 1)
        libc.sync_file_range(file, ctypes.c_long(0), ctypes.c_long(0), 2)
ctypes.memset(address + end - 1, ord("x"), 1)
(thread := threading.Thread(target=write_back)).start()
while not os.path.exists("/dev/shm/stop"):
    end += os.write(file, b"x" * 100)
    with open("/dev/shm/progress", "a") as progress:
        print(end, file=progress)
done.set()
thread.join()
os.fsync(file)
print(end - open(new.name, "rb").read().count(b"x"))
"#;

#[test]
fn records_that_extend_a_mapped_page_stay_through_restarts_of_the_daemon() {
    let cluster = cluster!(2);
    let records = || cluster.ok(1, "wc -l < /dev/shm/progress").parse::<u32>().unwrap();
    for flags in [libc::O_RDWR, libc::O_RDWR | libc::O_APPEND] {
        cluster.ok(1, "rm -f /dev/shm/stop /ssi/records; : > /dev/shm/progress");
        let ran = std::thread::scope(|scope| {
            let writer =
                scope.spawn(|| cluster.on(1, &["python3", "-c", RECORDS_UNTIL_STOPPED, &flags.to_string()]));
            let await_records = || {
                let before = records();
                wait_until("records are added", PATIENCE, || writer.is_finished() || records() > before + 3);
            };
            for _ in 0..scaled(3, 30) {
                await_records();
                super::restart_daemon(&cluster, 1, "ssid-data");
            }
            await_records();
            cluster.ok(1, "touch /dev/shm/stop");
            writer.join().unwrap()
        });
        assert_eq!((ran.code, &*ran.out), (0, "0\n"), "flags {flags}: {ran:?}");
    }
}

#[test]
fn a_write_from_the_page_that_it_changes_keeps_its_zeros() {
    let cluster = cluster!(1);
    let mut python = Python::on(&cluster, 1, "f");
    python.eval("os.write(f, b'x' * 100), os.ftruncate(f, 200), len(m := memoryview(mmap.mmap(f, 0)))");
    python.eval("os.ftruncate(f, 100), m.__setitem__(0, 97), m.obj.flush()");
    assert_eq!(python.eval("os.pwritev(f, [m[104:108], b'abcd'], 100)"), "8");
    assert_eq!(python.eval("os.pread(f, 99, 100).hex()"), "0000000061626364");
}

/// A file grows in each of four ways, while threads ask for its size and have it written back. Each new record is
/// stored into, written back and zeroed at once. Prints how many bytes are wrong.
const ZEROS_BESIDE_OTHER_REQUESTS: &str = r#"
import ctypes, mmap, os, sys, threading
records = int(sys.argv[1])
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
start = mmap.PAGESIZE + 100
with open("/ssi/mixed", "wb") as new:
    new.write(b"x" * start)
file, appender = os.open("/ssi/mixed", os.O_RDWR), os.open("/ssi/mixed", os.O_WRONLY | os.O_APPEND)
address = libc.mmap(None, ctypes.c_size_t(1 << 20), 3, mmap.MAP_SHARED, file, ctypes.c_long(0))
write_back = lambda: libc.sync_file_range(file, ctypes.c_long(0), ctypes.c_long(0), 2)
done = threading.Event()
def repeat(work):
    while not done.wait(0.0001):
        work()
dirty = lambda: ctypes.memset(address + end - 1, ord("x"), 1)
end = start
dirty()
works = lambda: (dirty(), write_back()), lambda: os.fstat(file)
threads = [threading.Thread(target=repeat, args=[work]) for work in works]
[thread.start() for thread in threads]
ways = [
    lambda: os.pwrite(file, b"x" * 100, end),
    lambda: os.write(appender, b"x" * 100),
    lambda: os.posix_fallocate(file, end, 100),
    lambda: os.ftruncate(file, end + 100),
]
for number in range(records):
    ways[number % 4]()
    ctypes.memset(address + end, ord("x"), 100)
    write_back()
    ctypes.memset(address + end, 0, 1)
    end += 100
done.set()
[thread.join() for thread in threads]
os.fsync(file)
wanted = b"x" * start + (b"\0" + b"x" * 99) * records
print(sum(a != b for a, b in zip(os.pread(file, 1 << 20, 0), wanted, strict=True)))
"#;

#[test]
fn a_zero_stays_however_its_file_has_grown_beside_requests_for_the_size() {
    let ran =
        cluster!(2).on(1, &["python3", "-c", ZEROS_BESIDE_OTHER_REQUESTS, ssi_tests::scaled("200", "400")]);
    assert_eq!(ran.out, "0\n", "{ran:?}");
}

#[test]
fn another_nodes_append_stays_however_a_mapped_file_then_grows() {
    let cluster = cluster!(2);
    let ways = [
        "os.ftruncate(f, end + 3000)",
        "os.ftruncate(f, end + 100)",
        "os.ftruncate(f, end + 90000)",
        "os.posix_fallocate(f, end + 200, 100)",
        "os.posix_fallocate(f, 0, end + 90000)",
        "os.pwrite(f, b'c', end + 200)",
        "os.fchmod(f, 0o600)",
    ];
    for (name, end) in [("first", "100"), ("later", "mmap.PAGESIZE + 100")] {
        let [mut here, mut there] = [1, 2].map(|node| Python::on(&cluster, node, name));
        for (way, sync) in ways.iter().flat_map(|way| [(way, "0"), (way, "m.flush()")]) {
            here.eval(&format!("os.ftruncate(f, 0), (end := os.pwrite(f, b'a' * ({end}), 0))"));
            here.eval("len(m := mmap.mmap(f, end)), (store := lambda: m.__setitem__(-1, 97))()");
            // No call tells the first node's kernel the new size.
            there.eval(&format!("os.pwrite(f, b'b' * 100, {end}), os.fsync(f)"));
            let seen =
                here.eval(&format!("(store(), {sync}, store(), {way}, store(), os.pread(f, 100, end))[-1]"));
            let wanted = format!("b'{}'", "b".repeat(100));
            assert_eq!(seen, wanted, "{name}: {way} after {sync}");
            assert_eq!(here.eval("m.flush(), os.fsync(f), m.close()"), "(None, None, None)");
            assert_eq!(there.eval(&format!("os.pread(f, 100, {end})")), wanted, "{name}: {way} after {sync}");
        }
    }
}

/// Node 2 appends, while threads on node 1 store into the first byte, ask for the size and change attributes.
const APPENDS_BESIDE_CHANGES: &str = r#"
import ctypes, mmap, os, subprocess, threading
append = "import os\nfor _ in range(60): os.write(1, b'b' * 96); os.fsync(1)"
for number, change in enumerate([lambda: os.fchmod(file, 0o600), lambda: os.utime(file)]):
    path = f"/ssi/changed{number}"
    with open(path, "wb") as new:
        new.write(b"a" * 96)
    file, log = os.open(path, os.O_RDWR), os.open(path, os.O_WRONLY | os.O_APPEND)
    header = ctypes.byref(ctypes.c_char.from_buffer(mmap.mmap(file, 0)))
    os.fchmod(file, 0o600)
    other = subprocess.Popen(["onnode", "2", "sh", "-c", 'python3 -c "$0" >> $1', append, path])
    def repeat(work):
        while other.poll() is None:
            work()
    threads = [threading.Thread(target=repeat, args=[work]) for work in (change, lambda: os.fstat(file))]
    [thread.start() for thread in threads]
    own = 96
    while other.poll() is None:
        own += os.write(log, b"a" * 96)
        ctypes.memset(header, ord("a"), 1)
    [thread.join() for thread in threads]
    os.fsync(file)
    data = subprocess.check_output(["onnode", "2", "cat", path])
    print(data.count(b"a") - own, data.count(b"b"))
"#;

#[test]
fn appends_stay_while_a_mapped_files_attributes_change() {
    let ran = cluster!(2).on(1, &["python3", "-c", APPENDS_BESIDE_CHANGES]);
    assert_eq!(ran.out, "0 5760\n0 5760\n", "{ran:?}");
}

/// Node 2 keeps cutting four files back and adding records, while node 1 stores into them and changes attributes.
/// Prints the number of wrong rounds for each file.
const CUTS_BESIDE_CHANGES: &str = r#"
import mmap, os, subprocess, time
rounds = """
import os, sys, time
file, wrong = os.open(sys.argv[1], os.O_RDWR | os.O_APPEND), 0
for _ in range(25):
    os.ftruncate(file, 96)
    for _ in range(5): os.write(file, b"b" * 96); time.sleep(0.002)
    os.fsync(file)
    wrong += os.pread(file, 4096, 0) != b"a" * 96 + b"b" * 480
os.write(1, b"%d" % wrong)
"""
for number, change in enumerate([lambda file: os.fchmod(file, 0o644), os.utime] * 2):
    path = f"/ssi/cut{number}"
    with open(path, "wb") as new:
        new.write(b"a" * 96)
    header = mmap.mmap(file := os.open(path, os.O_RDWR), 0)
    if os.fork() == 0:
        other = subprocess.Popen(["onnode", "2", "python3", "-c", rounds, path])
        if (changer := os.fork()) == 0:
            while True: change(file); time.sleep(0.002)
        while other.poll() is None: header[0] = ord("a"); time.sleep(0.001)
        os.kill(changer, 9); os.wait(); os._exit(0)
assert [os.wait()[1] for _ in range(4)] == [0] * 4
"#;

#[test]
fn records_after_another_nodes_truncation_stay_while_a_mapped_files_attributes_change() {
    let ran = cluster!(2).on(1, &["python3", "-c", CUTS_BESIDE_CHANGES]);
    assert_eq!((ran.code, &*ran.out), (0, "0000"), "{ran:?}");
}

/// Bytes are stored and zeroed again, while a child stores into their page and has it written back.
const HOLES_BESIDE_STORES: &str = r#"
import ctypes, mmap, os, time
with open("/ssi/holes", "wb") as new:
    new.write(b"x" * 4096)
pages = mmap.mmap(file := os.open("/ssi/holes", os.O_RDWR), 0)
if (child := os.fork()) == 0:
    while True: pages[4095] = ord("x"); pages.flush(); time.sleep(0.0002)
for number in range(300):
    pages[number * 4 : number * 4 + 4] = b"ssss"
    mode = [3, 16][number % 2]
    assert ctypes.CDLL(None).fallocate(file, mode, ctypes.c_long(number * 4), ctypes.c_long(4)) == 0
os.kill(child, 9); os.wait(); os.fsync(file)
"#;

#[test]
fn a_hole_stays_although_a_mapping_keeps_dirtying_its_page() {
    let cluster = cluster!(2);
    let ran = cluster.on(1, &["python3", "-c", HOLES_BESIDE_STORES]);
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(cluster.ok(2, "tr -d '\\0' < /ssi/holes | wc -c"), (4096 - 300 * 4).to_string());
}

#[test]
#[ignore = "long"]
fn two_nodes_that_take_turns_at_the_end_of_a_mapped_file_match_a_model() {
    let cluster = cluster!(3);
    for first in (0..60).step_by(3) {
        let ran = cluster.on(1, &["python3", "-c", include_str!("mapped_turns.py"), &first.to_string(), "3"]);
        assert_eq!((ran.code, &*ran.out), (0, ""), "{ran:?}");
    }
}

#[test]
fn a_mapping_reaches_the_size_that_fstat_shows_after_a_change_of_mode() {
    let cluster = cluster!(2);
    let [mut here, mut there] = [1, 2].map(|node| Python::on(&cluster, node, "f"));
    here.eval("os.write(f, b'x' * 100), (first := mmap.mmap(f, 0)).write(b'a')");
    for size in [100_000, 200_000, 300_000] {
        there.eval(&format!("os.fchmod(f, 0o600 + {size} // 100000), os.pwrite(f, b'z', {size} - 1)"));
        assert_eq!(here.eval("len(m := mmap.mmap(f, 0)), m[-1], m.write(b'a')"), format!("({size}, 122, 1)"));
    }
}

#[test]
fn a_node_that_keeps_dirtying_pages_gives_the_file_up() {
    let cluster = cluster!(2);
    cluster.ok(1, "truncate -s 4M /ssi/f");
    let [mut busy, mut other] = [1, 2].map(|node| Python::on(&cluster, node, "f"));
    busy.eval("len(m := mmap.mmap(f, 0)), m.write(bytes([1]) * len(m))");
    busy.start("any(m.__setitem__(i % 1024 * 4096 + 1, 2) or __import__('time').sleep(0.001) or m[0] == 9 for i in range(60000))");
    other.eval("mmap.mmap(f, 0).write_byte(9)");
    assert_eq!(busy.result(), "True");
}

#[test]
fn mapping_a_file_leaves_the_pages_of_other_processes() {
    let cluster = cluster!(1);
    let program = r#"
import mmap, os, resource, sys
def mapped():
    return mmap.mmap(os.open(sys.argv[1], int(sys.argv[2])), 0, prot=mmap.PROT_READ)
first = mapped()
# Until the servers have recorded the new file, they may still revoke its lock.
for _ in range(50):
    first[::4096]
    second, before = mapped(), resource.getrusage(0).ru_majflt
    first[::4096]
    if resource.getrusage(0).ru_majflt == before:
        sys.exit(0)
sys.exit("the pages were dropped every time")
"#;
    cluster.ok(1, "head -c 17M /dev/zero > /ssi/large; head -c 1M /dev/zero > /ssi/written; ssi fs sync");
    for (path, flags) in [("/ssi/large", libc::O_RDONLY), ("/ssi/written", libc::O_RDWR)] {
        let ran = cluster.on(1, &["python3", "-c", program, path, &flags.to_string()]);
        assert_eq!(ran.code, 0, "{path}: {ran:?}");
    }
}

#[test]
fn a_node_stops_although_a_page_can_never_be_written_back() {
    let cluster = cluster!(2, "--lease=2s", "--failure-timeout=60s");
    if !super::is_root() {
        return println!("skipped: aborting a FUSE connection needs root here");
    }
    keep_one_copy(&cluster);
    cluster.ok(2, "ssi fs setstripe -c 1 -i 1 /ssi/f; head -c 1M /dev/zero > /ssi/f; sync /ssi/f");
    let mut python = Python::on(&cluster, 2, "f");
    python.eval("(m := __import__('mmap').mmap(f, 0)).write(b'x' * (1 << 20))");
    let store = cluster.process(1, "ssid-data");
    signal(&store, Signal::STOP);
    let keeper = cluster.process(2, "ssi-keeper");
    signal(&keeper, Signal::TERM);
    wait_until("no process of the node is left", PATIENCE, || cluster.pids(2).is_empty());
    signal(&store, Signal::CONT);
    let mut down = cluster.ssi();
    down.args(["cluster", "down"]);
    assert_eq!(run(down).code, 0);
}

/// The test holds the device open, as does a child of the daemon whose invalidation waits for a page.
#[test]
fn a_foreground_cluster_leaves_no_process_although_the_fuse_device_stays_open() {
    let cluster = cluster!(1);
    if !super::is_root() {
        return println!("skipped: aborting a FUSE connection needs root here");
    }
    let mut python = Python::on(&cluster, 1, "f");
    python.eval("os.write(f, b'x')");
    let (daemon, writer) = (cluster.process(1, "ssid-data")[0], cluster.process(1, "python3")[0]);
    let descriptors = std::fs::read_dir(format!("/proc/{daemon}/fd")).unwrap().flatten();
    // The link does not show the device's name if that is a bind mount, as in a container.
    let fuse = std::fs::metadata("/dev/fuse").unwrap().rdev();
    let mut devices = descriptors.filter(|fd| fd.path().metadata().is_ok_and(|file| file.rdev() == fuse));
    let number = devices.next().unwrap().file_name().to_str().unwrap().parse().unwrap();
    let process = pidfd_open(Pid::from_raw(daemon).unwrap(), PidfdFlags::empty()).unwrap();
    let _device = pidfd_getfd(process, number, PidfdGetfdFlags::empty()).unwrap();
    drop(cluster);
    let status = std::fs::read_to_string(format!("/proc/{writer}/status")).unwrap_or_default();
    assert!(!status.contains("State:\tD"), "an unkillable process is left: {status}");
}

#[test]
fn reads_into_a_mapping_arrive_while_another_node_stores_to_it() {
    check_reads_into_a_mapping(&cluster!(2, "--lease=2s", "--failure-timeout=15s"));
}

pub fn check_reads_into_a_mapping(cluster: &Cluster) {
    cluster.ok(1, "truncate -s 16K /ssi/f; yes | head -c 8192 > /ssi/source");
    let [mut storer, mut reader] = [1, 2].map(|node| Python::on(cluster, node, "f"));
    for python in [&mut storer, &mut reader] {
        python.eval("(m := memoryview(mmap.mmap(f, 16384))), (g := opened('source'))");
    }
    storer.start(
        "any(m.__setitem__(9000, 1) or __import__('time').sleep(0.002) for _ in iter(lambda: m[9001], 1))",
    );
    reader.eval("(direct := os.open('/ssi/source', os.O_DIRECT))");
    for read in [
        "preadv(g, [m[:4096]], 4096)",
        "lseek(g, 2, 0) and os.readv(g, [m[9:11], m[:2]])",
        "preadv(direct, [m[:4096]], 0)",
    ] {
        let found = format!("{{m.__setitem__(0, 0) or os.{read} and chr(m[0]) for _ in range(40)}}");
        assert_eq!(reader.eval(&found), "{'y'}", "{read}");
    }
    reader.ok("m.__setitem__(9001, 1)");
    assert_eq!(storer.result(), "False");
}

#[test]
fn sendfile_and_mappings_reach_what_another_node_has_appended_and_closed() {
    check_appends_are_seen(&cluster!(2));
}

pub fn check_appends_are_seen(cluster: &Cluster) {
    let [mut reader, mut writer] = [1, 2].map(|node| Python::on(cluster, node, "unused"));
    reader.eval("(libc := __import__('ctypes').CDLL(None)), setattr(libc.mmap, 'restype', __import__('ctypes').c_void_p)");
    reader.eval("(sink := os.open('/dev/null', os.O_WRONLY)), (peek := __import__('ctypes').string_at)");
    for flags in ["O_RDONLY", "O_RDWR"] {
        let path = format!("'/ssi/{flags}'");
        // The descriptor that stays open keeps the kernel from releasing the file, so only the close can announce the size.
        writer.eval(&format!("(w := os.open({path}, os.O_WRONLY | os.O_CREAT | os.O_APPEND))"));
        reader.eval(&format!(
            "(r := os.open({path}, os.{flags})), (at := libc.mmap(None, 1 << 20, 1, 1, r, 0))"
        ));
        for round in 1..=10 {
            writer.eval(&format!("os.write(w, bytes([{round}]) * 5000), os.close(os.dup(w))"));
            let end = 5000 * round;
            let seen = reader.eval(&format!(
                "os.sendfile(sink, r, 0, 1 << 20), peek(at + {end} - 5000, 5000).count({round})"
            ));
            assert_eq!(seen, format!("({end}, 5000)"), "{flags}");
        }
    }
}

#[test]
fn the_announcement_of_a_size_overwrites_no_store_into_the_last_byte() {
    let cluster = cluster!(2);
    cluster.ok(1, "head -c 4097 /dev/zero > /ssi/f");
    let [mut counter, mut writer] = [1, 2].map(|node| Python::on(&cluster, node, "f"));
    counter.eval("len(m := mmap.mmap(f, 0))");
    counter.start("all(m.__setitem__(4096, i % 256) or __import__('time').sleep(0.0002) or m[4096] == i % 256 for i, _ in enumerate(iter(lambda: m[0], 20)))");
    writer.eval("[(os.pwrite(f, bytes([i]), 0), os.close(os.dup(f))) for i in range(1, 21)]");
    assert_eq!(counter.result(), "True");
}

#[test]
fn programs_that_skip_holes_find_data_that_is_still_in_a_buffer_or_a_mapping() {
    let cluster = cluster!(2);
    for (name, store) in [
        ("written", "os.pwrite(f, b'data', 2 << 20)"),
        ("mapped", "(m := mmap.mmap(f, 0)).__setitem__(slice(2 << 20, (2 << 20) + 4), b'data')"),
    ] {
        let mut python = Python::on(&cluster, 1, name);
        assert_eq!(python.eval("os.ftruncate(f, 3 << 20) or os.fstat(f).st_blocks"), "0");
        python.eval(store);
        assert_eq!(
            python.eval("os.fstat(f).st_blocks > 0, os.lseek(f, 0, os.SEEK_DATA) <= 2 << 20"),
            "(True, True)"
        );
        for node in [1, 2] {
            assert_eq!(
                cluster.ok(node, &format!("tar -C /ssi -Scf - {name} | tar -xOf - | tr -d '\\0'")),
                "data"
            );
        }
    }
}

/// Stores a byte every `argv[3]` bytes into a new mapped file, and ends without a call that could report an error.
const FILL: &str = r#"
import mmap, os, sys
size, step = int(sys.argv[2]), int(sys.argv[3])
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.ftruncate(file, size)
mapping = mmap.mmap(file, size)
for at in range(0, size, step):
    mapping[at] = 120
os._exit(0)
"#;

/// Runs that script on node 1. Returns its exit code, and how many of its stores node 2 finds.
pub fn fill_mapping(cluster: &Cluster, path: &str, size: u64, step: u64) -> (i32, u64) {
    let code = cluster.on(1, &["python3", "-c", FILL, path, &size.to_string(), &step.to_string()]).code;
    (code, cluster.ok(2, &format!("tr -dc x < {path} | wc -c")).parse().unwrap())
}

#[test]
fn a_time_that_is_set_after_stores_into_a_mapping_stays() {
    let cluster = cluster!(2);
    let mut python = Python::on(&cluster, 2, "f");
    python.ok("os.ftruncate(f, 200000)");
    assert_eq!(python.eval("(m := mmap.mmap(f, 0)).write(b'x' * 200000)"), "200000");
    python.ok("os.utime('/ssi/f', (5, 5)) or m.close() or os.close(f)");
    for node in [2, 1] {
        assert_eq!(cluster.ok(node, "stat -c %Y /ssi/f; tr -dc x < /ssi/f | wc -c"), "5\n200000");
    }
}
