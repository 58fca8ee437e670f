//! Memory and registers that a plain copy would get wrong.

use super::{SLOW_DETECTION, Script, WAIT_LIMIT, can_move, compile_source, start_state};
use crate::launch::file;
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::{cluster, wait_until};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

#[test]
fn a_read_that_is_under_way_during_precopy_is_not_lost() {
    let Some(dir) = compile_source("reader", &[]) else { return };
    let cluster = cluster!(2, SLOW_DETECTION[0], SLOW_DETECTION[1]);
    let (mut reader, pid) = start_state(&cluster, &dir, "", "/ssi/data");
    let mut migrate = Script::start(&cluster, 2, &format!("migrate --step {pid} 2"));
    while !["precopy", "freeze"].contains(&&*migrate.line()) {
        migrate.send("");
    }
    let server = cluster.process(1, "ssid-data");
    let host_pid = cluster.process(1, "state")[0];
    signal(&server, Signal::STOP);
    wait_until("the reader waits for its server", WAIT_LIMIT, || {
        let mut threads = std::fs::read_dir(format!("/proc/{host_pid}/task")).unwrap().flatten();
        let call =
            |thread: std::fs::DirEntry| std::fs::read_to_string(thread.path().join("syscall")).unwrap();
        threads.any(|thread| call(thread).starts_with(&format!("{} ", libc::SYS_pread64)))
    });
    migrate.send("");
    // Give pre-copy time to reach the next phase, which it does only if it does not wait for the blocked read.
    let _ = migrate.lines.recv_timeout(Duration::from_millis(700));
    signal(&server, Signal::CONT);
    drop(migrate.child.stdin.take());
    assert!(migrate.child.wait().unwrap().success());
    assert_eq!(reader.node(), 2);
}

#[test]
#[ignore = "long"]
fn a_reader_moves_200_times_while_its_server_pauses_at_random() {
    let Some(dir) = compile_source("reader", &[]) else { return };
    let cluster = cluster!(3, SLOW_DETECTION[0], SLOW_DETECTION[1]);
    let (mut reader, pid) = start_state(&cluster, &dir, "", "/ssi/data");
    let servers: Vec<i32> = (1..=3).flat_map(|node| cluster.process(node, "ssid-data")).collect();
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut prng = base::Prng::new(36);
            while !is_over.load(Ordering::Relaxed) {
                for (what, most_ms) in [(Signal::STOP, 150), (Signal::CONT, 60)] {
                    signal(&servers, what);
                    ssi_tests::sleep_for(Duration::from_millis(prng.below(most_ms)));
                }
            }
        });
        let moves = scope.spawn(|| {
            for node in [2, 3, 2, 1].into_iter().cycle().take(200) {
                cluster.ok(1, &format!("migrate {pid} {node}"));
                assert_eq!(reader.node(), node);
            }
        });
        let outcome = moves.join();
        is_over.store(true, Ordering::Relaxed);
        outcome.unwrap();
    });
    assert_eq!(reader.finish(), "status 7");
}

/// Moves a self-checking program from node 1 to nodes 2, 3, 1 and 2. Skips if the program reports that the machine lacks `feature`.
fn tour(source: &str, feature: &str) {
    let Some(dir) = compile_source(source, &[]) else { return };
    let cluster = cluster!(3);
    let mut script = Script::start(&cluster, 1, &format!("cd /; {}/state; true", dir.path().display()));
    let pid = script.line();
    if pid == "unsupported" {
        return println!("skipped: this machine has no {feature}");
    }
    for node in [2, 3, 1, 2] {
        cluster.ok(1, &format!("migrate {pid} {node}"));
        assert_eq!(script.node(), node);
    }
}

#[test]
fn memory_can_be_remapped_and_forked_while_it_returns_home() {
    tour("remap", "mremap");
}

#[test]
fn guard_pages_stay_guard_pages() {
    tour("guards", "MADV_GUARD_INSTALL");
}

#[test]
fn amx_tiles_keep_their_content() {
    tour("tiles", "AMX");
}

#[test]
fn a_process_returns_home_with_more_mapped_files_than_it_may_open() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let program = "import ctypes, os, resource, sys
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
resource.setrlimit(resource.RLIMIT_NOFILE, (16, 16))
pages = []
for number in range(40):
    with open(f'/ssi/{number}', 'w+') as file:
        print(number, file=file, flush=True)
        pages.append(libc.mmap(None, 4096, 1, 1 + number % 2, file.fileno(), 0))
print(os.getpid(), flush=True)
sys.stdin.read()
print(sum(int(ctypes.string_at(page)) for page in pages))";
    let program = file(&cluster, "many.py", program);
    let mut script = Script::start(&cluster, 1, &format!("cd /; /usr/bin/python3 {program}; echo status $?"));
    let pid = script.line();
    cluster.ok(1, &format!("migrate {pid} 2 && migrate {pid} 1"));
    assert_eq!([script.finish(), script.line()], ["780", "status 0"]);
}

/// With AMX, all registers of so many threads would exceed the size of an image.
#[test]
fn a_process_moves_with_two_threads_for_each_of_128_cores() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let program = "import os, sys, threading
threading.stack_size(65536)
go, results = threading.Event(), []
def work(number):
    go.wait()
    results.append(number / 2)
threads = [threading.Thread(target=work, args=[number]) for number in range(256)]
[thread.start() for thread in threads]
print(os.getpid(), flush=True)
sys.stdin.read()
go.set()
[thread.join() for thread in threads]
print(sum(results))";
    let program = file(&cluster, "threads.py", program);
    let mut script = Script::start(&cluster, 1, &format!("cd /; /usr/bin/python3 {program}; echo status $?"));
    let pid = script.line();
    cluster.ok(1, &format!("migrate {pid} 2 && migrate {pid} 1"));
    assert_eq!([script.finish(), script.line()], ["16320.0", "status 0"]);
}

#[test]
fn discarded_pages_of_a_copied_file_come_back_with_their_content() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(3);
    let program = file(&cluster, "copies.py", include_str!("copies.py"));
    let mut script = Script::start(&cluster, 1, &format!("cd /; /usr/bin/python3 {program} /dev/shm"));
    let pid = script.line().replace("ready ", "");
    for (order, node) in (1..).zip([2, 3, 1]) {
        cluster.ok(1, &format!("migrate {pid} {node} && touch /ssi/order{order}"));
        assert_eq!(script.line(), "'abXdecf'", "on node {node}");
    }
    // A process that runs on has its own pages, and no further mapping.
    let copies = || cluster.ok(1, &format!("grep memfd /proc/{pid}/maps"));
    let before = copies();
    cluster.ok(1, &format!("ssi checkpoint {pid} /ssi/earlier && touch /ssi/order4"));
    assert_eq!([script.line(), copies()], ["'abXdecf'".into(), before], "after a checkpoint");
    cluster.ok(1, &format!("ssi checkpoint {pid} /ssi/image --kill && touch /ssi/order5"));
    let refused = cluster.sh(2, "cd /; ulimit -f 1; ssi restart /ssi/image");
    assert!(refused.code != 0 && refused.err.contains("raise `ulimit -f`"), "{refused:?}");
    script = Script::start(&cluster, 2, "cd /; ssi restart /ssi/image");
    assert_eq!(script.line(), "'abXdecf'", "after a restart");
}

#[test]
fn a_copied_mapping_that_grows_shows_no_other_part_of_its_file() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let program = "import ctypes, mmap, os
libc, page = ctypes.CDLL(None), 4096
libc.mmap.restype = libc.mremap.restype = ctypes.c_void_p
with open('/dev/shm/f', 'w+b', buffering=0) as file:
    file.write(b''.join(bytes([letter]) * page for letter in b'abcdef'))
    parts = [libc.mmap(None, page, 1, mmap.MAP_PRIVATE, file.fileno(), n * page) for n in (0, 1, 3, 5)]
os.unlink(file.name); print(os.getpid()); input()
for part in parts:
    grown = libc.mremap(ctypes.c_void_p(part), page, 2 * page, 1)
    for address in (grown, grown + page):
        if libc.write(1, ctypes.c_void_p(address), 1) != 1: print(end='-')
print()";
    let mut script = Script::start(&cluster, 1, &format!("cd /; /usr/bin/python3 -uc \"{program}\""));
    cluster.ok(1, &format!("migrate {} 2", script.line()));
    script.send("");
    assert_eq!(script.line(), "abb-d-f-");
}

#[test]
fn private_mappings_keep_their_originals_under_a_lock_and_follow_their_own_memfd() {
    if !can_move() {
        return;
    }
    let cluster = cluster!(2);
    let program = "import ctypes, mmap, os, sys
libc, page = ctypes.CDLL(None), 4096
libc.mmap.restype = ctypes.c_void_p
def map_new(letter):
    file = os.memfd_create('own')
    os.write(file, letter * 2 * page)
    address = libc.mmap(None, 2 * page, 3, mmap.MAP_PRIVATE, file, 0)
    ctypes.memset(address, ord('X'), 1)
    return file, ctypes.c_void_p(address)
(kept, follower), (closed, locked) = map_new(b'a'), map_new(b'b')
os.close(closed)
assert libc.mlock(locked, 2 * page) == 0
print(os.getpid(), flush=True)
sys.stdin.read()
os.pwrite(kept, b'c', page)
first_bytes = lambda: ''.join(ctypes.string_at(each, 2 * page)[::page].decode() for each in (follower, locked))
before = first_bytes()
is_locked = libc.madvise(locked, page, mmap.MADV_DONTNEED) != 0
libc.munlock(locked, 2 * page)
[libc.madvise(each, 2 * page, mmap.MADV_DONTNEED) for each in (follower, locked)]
print(before, is_locked, first_bytes())";
    let program = file(&cluster, "locked.py", program);
    let mut script = Script::start(&cluster, 1, &format!("cd /; /usr/bin/python3 {program}; :"));
    let pid = script.line();
    cluster.ok(1, &format!("ssi checkpoint {pid} /ssi/image && migrate {pid} 2 && migrate {pid} 1"));
    assert_eq!(script.finish(), "XcXb True acbb");
}
