//! The filesystem's client cache: which operations need no server, what other nodes see, and which data survives failures.

use super::python::Python;
use super::{PATIENCE, counter, is_root, keep_one_copy, restart_daemon};
use rustix::process::Signal;
use ssi_tests::faults::signal;
use ssi_tests::{Cluster, cluster, is_long, quoted, scaled, wait_until};

fn two_nodes(cluster: &Cluster, name: &str) -> [Python; 2] {
    [2, 3].map(|node| Python::on(cluster, node, name))
}

/// True if the test's disk has enough free space for clients to buffer their writes.
pub fn buffers_writes(cluster: &Cluster) -> bool {
    let free = rustix::fs::statvfs(&cluster.dir).map(|disk| disk.f_bavail * disk.f_frsize).unwrap();
    if free < 2 << 30 {
        println!("skipped: less than 2 GiB of free disk space");
    }
    free >= 2 << 30
}

/// Appends one byte, and waits until the server has it. A client buffers writes for only five seconds after sending
/// such a request, and an fsync on a busy disk may use those up.
fn renew_room(writer: &mut Python, file: &str) {
    writer.ok(&format!("os.write({file}, b'a') and os.close(os.dup({file}))"));
}

/// Pauses node 3's object server, after the writer has learnt by writing `name` that the server has free space.
pub fn pause_with_room(cluster: &Cluster, writer: &mut Python, name: &str) -> Vec<i32> {
    let server = cluster.process(3, "ssid-data");
    writer.eval(&format!("os.write(first := opened('{name}'), bytes(50000)), os.fsync(first)"));
    renew_room(writer, "first");
    signal(&server, Signal::STOP);
    server
}

#[test]
fn work_in_a_private_directory_needs_no_server_and_survives_restarts() {
    let cluster = cluster!(3, "--lease=2s", "--failure-timeout=15s");
    let work = "for i in $(seq 100); do echo $i > a$i; mv a$i f$i; echo more >> f$i; done; rm f?; mkdir sub; ln -s f10 sub/l";
    let look = "cd /ssi/d; ls | wc -l; cat f99; readlink sub/l; stat -c %h .";
    keep_one_copy(&cluster);
    cluster.ok(2, "mkdir /ssi/d; cd /ssi/d; touch first; rm first");
    let server = cluster.process(1, "ssid-data");
    signal(&server, Signal::STOP);
    assert_eq!(cluster.ok(2, &format!("cd /ssi/d; {work}; {look}")), "92\n99\nmore\nf10\n3");
    assert!(
        counter(&cluster, 2, "cache_hits") > 500
            && counter(&cluster, 2, "dirty_bytes") + counter(&cluster, 2, "flushes") > 0
    );
    [2, 1].into_iter().for_each(|node| restart_daemon(&cluster, node, "ssid-data"));
    assert_eq!(cluster.ok(3, look), "92\n99\nmore\nf10\n3");
}

#[test]
fn fsync_commits_only_if_its_file_has_changed() {
    let cluster = cluster!(1);
    cluster.ok(1, "mkdir /ssi/d; cd /ssi/d; touch {1..40}; sync .");
    let flushes = |change: &str| {
        let before = counter(&cluster, 1, "flushes");
        let each = format!("f = os.open(n, os.O_WRONLY); {change}; os.fsync(f); os.close(f)");
        cluster.ok(1, &format!("cd /ssi/d; python3 -c 'import os\nfor n in os.listdir(): {each}'"));
        counter(&cluster, 1, "flushes") - before
    };
    for change in ["os.fchmod(f, 0o600)", "os.write(f, bytes(1))", "os.rename(n, n + chr(95))"] {
        assert!(flushes(change) >= 40, "{change}");
    }
    assert!(flushes("pass") < 40);
}

#[test]
fn an_open_for_writing_is_committed_by_its_first_write() {
    let cluster = cluster!(1);
    cluster.ok(1, "seq 20000 > /ssi/f; sync /ssi/f");
    let flushes = |work: &str| {
        let before = counter(&cluster, 1, "flushes");
        let each = format!(r#"f = os.open("/ssi/f", os.O_WRONLY); {work}; os.close(f)"#);
        cluster.ok(1, &format!("python3 -c 'import os\nfor n in range(40): {each}'"));
        counter(&cluster, 1, "flushes") - before
    };
    assert!(flushes("pass") < 30);
    assert!(flushes("os.pwrite(f, bytes(1), 90000)") >= 30);
}

#[test]
fn buffered_writes_survive_a_restart_and_keep_their_time() {
    let cluster = cluster!(3, "--lease=2s", "--failure-timeout=15s");
    keep_one_copy(&cluster);
    let mut writer = Python::on(&cluster, 2, "other");
    cluster.ok(2, "mkdir /ssi/d; ssi fs setstripe -c 1 -i 3 /ssi/d");
    if !buffers_writes(&cluster) {
        return;
    }
    writer.eval("(g := opened('d/f'))");
    pause_with_room(&cluster, &mut writer, "d/first");
    writer.eval("os.write(g, b'a' * 50000)");
    writer.eval("[os.write(g, bytes([i]) * n) for i, n in enumerate([100] * 50 + [700000, 9])]");
    let seen = writer.eval("os.fstat(g).st_size, os.fstat(g).st_mtime_ns");
    assert!(seen.starts_with("(755009, "), "{seen}");
    [2, 3].into_iter().for_each(|node| restart_daemon(&cluster, node, "ssid-data"));
    let mut reader = Python::on(&cluster, 1, "d/f");
    assert_eq!(reader.eval("os.fstat(f).st_size, os.fstat(f).st_mtime_ns"), seen);
    let expected = "b'a' * 50000 + b''.join(bytes([i]) * n for i, n in enumerate([100] * 50 + [700000, 9]))";
    assert_eq!(reader.eval(&format!("os.pread(f, 1 << 20, 0) == {expected}")), "True");

    server_lost(&cluster, &mut writer);
}

#[test]
fn writes_in_flight_keep_their_lock_and_their_share_of_the_buffers() {
    let cluster = cluster!(3, "--no-shm", "--lease=2s", "--failure-timeout=15s");
    if !buffers_writes(&cluster) {
        return;
    }
    keep_one_copy(&cluster);
    cluster.ok(2, "ssi fs setstripe -c 1 -i 3 /ssi");
    let (mut writer, network) = (Python::on(&cluster, 2, "f"), cluster.network(2));
    writer.eval("os.write(f, b'a' * 49999), os.fsync(f)");
    renew_room(&mut writer, "f");

    cluster.set_deaf(&network, "10.77.0.3", true);
    let revocations = counter(&cluster, 2, "revocations");
    assert_eq!(writer.eval("os.pwrite(f, b'new', 49997)"), "3");
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| cluster.ok(1, "tail -c 3 /ssi/f"));
        wait_until("the lock is called back", PATIENCE, || counter(&cluster, 2, "revocations") > revocations);
        cluster.set_deaf(&network, "10.77.0.3", false);
        assert_eq!(reader.join().unwrap(), "new");
    });

    writer.eval("(g := opened('g'))");
    let server = pause_with_room(&cluster, &mut writer, "first");
    writer.start("sum(os.write(g, bytes(1 << 19)) for _ in range(64)) >> 20");
    // The default of `buffer_mib` allows 24 buffers.
    let buffered = || counter(&cluster, 2, "dirty_bytes") >> 19;
    wait_until("the buffers are full", PATIENCE, || buffered() >= 24);
    assert_eq!(buffered(), 24);
    signal(&server, Signal::CONT);
    assert_eq!(writer.result(), "32");
}

#[test]
fn a_node_that_is_stopped_first_sends_what_it_has_buffered() {
    let cluster = cluster!(2);
    cluster.sh(
        2,
        &format!("mkdir /ssi/d; echo late > /ssi/d/f; ssi node stop --dir {}", cluster.node_dir(2).display()),
    );
    cluster.wait_state(1, 2, "DOWN", PATIENCE);
    assert_eq!(cluster.ok(1, "cat /ssi/d/f"), "late");
}

/// Checks that close(2) reports a buffered write that can no longer be stored.
fn server_lost(cluster: &Cluster, writer: &mut Python) {
    let server = cluster.process(3, "ssid-data");
    writer.eval("os.write(g := opened('d/lost'), b'a' * 50000), os.fsync(g)");
    signal(&server, Signal::STOP);
    assert_eq!(writer.eval("os.write(g, b'b' * 10)"), "10");
    cluster.ok(1, "ssi cluster timeouts --failure-timeout 3s; ssi fs config --rebuild-delay 0");
    cluster.kill_node(3);
    assert_eq!(writer.eval("os.close(os.dup(g))"), "ENOTCONN");
}

#[test]
fn cached_names_pages_and_mappings_follow_other_nodes() {
    let cluster = cluster!(3);
    cluster.ok(
        1,
        "cd /ssi; mkdir d; printf old > d/f; cp /bin/true d/run; cp /bin/sleep d/sleep; seq 20000 > large",
    );
    let [mut here, mut there] = two_nodes(&cluster, "large");
    here.ok("os.chdir('/ssi/d')");
    there.ok("os.chdir('/ssi/d')");
    let look = "open('f').read(), os.path.exists('g'), sorted(os.listdir()), os.system('./run'), oct(os.stat('run').st_mode)";
    assert_eq!(here.eval(look), "('old', False, ['f', 'run', 'sleep'], 0, '0o100755')");
    here.eval("(sleeper := subprocess.Popen(['./sleep', '100']))");
    there.ok("os.system('mv f g; printf new > f; cp /bin/false run; chmod 700 run') or None");
    assert_eq!(here.eval(look), "('new', True, ['f', 'g', 'run', 'sleep'], 256, '0o100700')");
    // An open file still resolves to its path as long as its name has not changed.
    assert_eq!(
        here.eval("os.stat('sleep') and os.readlink(f'/proc/{sleeper.pid}/exe'), sleeper.kill()"),
        "('/ssi/d/sleep', None)"
    );

    here.eval("(r := os.open('f', 0)), (p := os.pipe()), (send := lambda: os.read(p[0], os.sendfile(p[1], r, 0, 99)))");
    assert_eq!(here.eval("send()"), "b'new'");
    there.eval("os.write(w := opened('d/f'), b'newer still'), os.fsync(w)");
    assert_eq!(here.eval("send()"), "b'newer still'");

    // Write through a mapping to the file's inline data and to an object, and also after a restart of the daemon that supplied the pages.
    here.eval("(m := mmap.mmap(f, 0))");
    for (at, restart) in [(0, false), (70_000, false), (80_000, true)] {
        here.eval(&format!("m.seek({at}), m.write(b'ab')"));
        if restart {
            restart_daemon(&cluster, 2, "ssid-data");
        }
        there.eval(&format!("os.pwrite(f, b'C', {at} + 2)"));
        here.eval("m.write(b''), m.flush()");
        assert_eq!(here.eval(&format!("m[{at}:{at} + 3]")), "b'abC'");
        assert_eq!(there.eval(&format!("os.pread(f, 3, {at})")), "b'abC'");
        assert_eq!(here.eval(&format!("os.pwrite(f, b'D', {at}), m[{at}:{at} + 3]")), "(1, b'DbC')");
    }
}

#[test]
fn a_read_does_not_wait_for_the_lock_that_its_node_wrote_under() {
    let cluster = cluster!(3);
    let [mut here, mut there] = two_nodes(&cluster, "f");
    here.eval("(r := os.open('/ssi/f', os.O_RDONLY)), os.write(f, b'here')");
    there.eval("os.pwrite(f, b'there', 4), os.close(f)");
    let revocations = counter(&cluster, 2, "revocations");
    assert_eq!(here.eval("os.close(f), [os.pread(r, 99, 0) for _ in range(50)][-1]"), "(None, b'herethere')");
    assert_eq!(counter(&cluster, 2, "revocations"), revocations);
}

#[test]
fn a_file_holds_what_a_local_one_does_across_the_inline_boundary() {
    let cluster = cluster!(3);
    let mut nodes = two_nodes(&cluster, "unused");
    let mut random = base::Prng::new(1);
    for file in 0..scaled(4, 12) {
        let mut model: Vec<u8> = Vec::new();
        for turn in 0..14 {
            // Half of the files have one writer, which gets the exclusive lock.
            let node = &mut nodes[if file % 2 == 0 { 0 } else { random.below(2) as usize }];
            let reach = if turn < 5 { 12_000 } else { 50_000 };
            let (at, length, byte) =
                (random.below(reach) as usize, 1 + random.below(reach) as usize, turn + 1);
            let (kind, size) = (random.below(5), model.len());
            let change = match kind {
                0 => format!("os.ftruncate(g, {at})"),
                1 => format!("fcntl(g, F_SETFL, os.O_APPEND), os.write(g, bytes([{byte}]) * {length})"),
                2 => format!("os.system('fallocate -p -o {at} -l {length} /ssi/f{file}')"),
                _ => format!("os.pwrite(g, bytes([{byte}]) * {length}, {at})"),
            };
            match kind {
                0 => model.resize(at, 0),
                1 => model.resize(size + length, byte),
                2 => model[at.min(size)..(at + length).min(size)].fill(0),
                _ => {
                    model.resize(size.max(at + length), 0);
                    model[at..at + length].fill(byte);
                }
            }
            node.eval(&format!("(g := opened('f{file}')), {change}, os.close(g)"));
            let weighted: usize =
                model.iter().enumerate().map(|(at, byte)| (at + 1) * usize::from(*byte)).sum();
            let sum = format!(
                "len(b := open('/ssi/f{file}', 'rb').read()), sum(i * x for i, x in enumerate(b, 1))"
            );
            let reader = if turn == 13 { 1 } else { 0 };
            assert_eq!(
                nodes[reader].eval(&sum),
                format!("({}, {weighted})", model.len()),
                "f{file} after {change}"
            );
        }
    }
}

#[test]
fn acls_and_unnamed_files_work_across_nodes() {
    let cluster = cluster!(3);
    let [mut here, mut there] = two_nodes(&cluster, "f");
    // Owner rw, user 1234 r, group none, mask r, others none.
    let acl = "struct.pack('<I' + 'HHi' * 5, 2, 1, 6, -1, 2, 4, USER, 4, 0, -1, 16, 4, -1, 32, 0, -1)";
    let acl = acl.replace("USER", if is_root() { "1234" } else { "0" });
    here.ok(&format!("os.mkdir('/ssi/d') or os.setxattr('/ssi/d', 'system.posix_acl_default', {acl})"));
    there.eval("os.umask(0o77), os.write(opened('d/f'), b'text')");
    let state = format!(
        "oct(os.stat('/ssi/d/f').st_mode), os.getxattr('/ssi/d/f', 'system.posix_acl_access') == {acl}"
    );
    assert_eq!(here.eval(&state), "('0o100640', True)");
    if is_root() {
        let read = "for u in 1234 99; do setpriv --reuid $u --regid 99 --clear-groups cat /ssi/d/f 2> /dev/null || printf ' no'; done";
        assert_eq!(cluster.ok(1, read), "text no");
        there.ok("os.chmod('/ssi/d/f', 0o600)");
        assert_eq!(cluster.ok(1, read), " no no");
    }

    here.eval("os.write(t := os.open('/ssi', os.O_TMPFILE | os.O_RDWR, 0o600), b'unnamed')");
    assert_eq!(there.eval("sorted(os.listdir('/ssi'))"), "['d', 'f']");
    assert_eq!(here.eval("os.fstat(t).st_nlink"), "0");
    here.ok("os.link(f'/proc/self/fd/{t}', '/ssi/named', src_dir_fd=t, follow_symlinks=True) or os.close(t)");
    assert_eq!(there.eval("open('/ssi/named').read(), os.stat('/ssi/named').st_nlink"), "('unnamed', 1)");
}

#[test]
fn a_small_cache_stays_within_its_bound_and_a_contended_directory_is_not_cached() {
    let cluster = cluster!(3, "--lease=2s", "--failure-timeout=15s");
    let config = cluster.node_dir(2).join("node.toml");
    std::fs::write(&config, format!("cache_mib = 1\n{}", std::fs::read_to_string(&config).unwrap())).unwrap();
    restart_daemon(&cluster, 2, "ssid-data");
    let [mut here, mut there] = two_nodes(&cluster, "f");
    here.eval("os.mkdir('/ssi/d'), [open(f'/ssi/d/{i}', 'w').write(str(i) * 1000) for i in range(350)]");
    wait_until("the cache has shrunk", PATIENCE, || counter(&cluster, 2, "cache_bytes") <= 1 << 20);
    for node in [&mut here, &mut there] {
        assert_eq!(node.eval("all(open(f'/ssi/d/{i}').read() == str(i) * 1000 for i in range(350))"), "True");
    }

    here.ok("os.mkdir('/ssi/shared')");
    let (before, count) = (counter(&cluster, 3, "revocations"), scaled(40, 300));
    for (node, name) in [(&mut here, "a"), (&mut there, "b")] {
        node.start(&format!("[os.mkdir(f'/ssi/shared/{name}{{i}}') for i in range({count})] and None"));
    }
    assert_eq!(
        [here.result(), there.result(), here.eval("len(os.listdir('/ssi/shared'))")],
        ["ok", "ok", &(2 * count).to_string()]
    );
    let revocations = counter(&cluster, 3, "revocations") - before;
    // The server detects contention by its rate, which a starved machine may not reach, so only the long run checks the count.
    assert!(revocations < 150 || !is_long(), "{revocations} revocations");
}

#[test]
fn nodes_that_fill_and_empty_one_directory_take_turns_and_each_name_has_one_winner() {
    let cluster = cluster!(3, "--lease=2s", "--failure-timeout=15s");
    cluster.ok(1, "mkdir /ssi/d");
    let count = scaled(150, 5_000);
    // Both nodes try every name, from opposite ends.
    let race = |call: &str, lost: &str| {
        let wins = |node, order| {
            let program = format!(
                "import os\nfor i in {order}(range({count})):\n try: os.{call}(str(i)); print(i)\n except {lost}: pass"
            );
            cluster.ok(node, &format!("cd /ssi/d; python3 -c '{program}'"))
        };
        let won = std::thread::scope(|scope| {
            let other = scope.spawn(|| wins(3, "reversed"));
            format!("{} {}", wins(2, "list"), other.join().unwrap())
        });
        let mut won: Vec<_> = won.split_whitespace().map(|name| name.parse::<u32>().unwrap()).collect();
        won.sort_unstable();
        assert_eq!(won, Vec::from_iter(0..count), "{call}");
    };
    let listed =
        || [1, 2, 3].map(|node| cluster.ok(node, "ls -f /ssi/d | wc -l").parse::<u32>().unwrap() - 2);
    race("mknod", "FileExistsError");
    assert_eq!(listed(), [count; 3]);
    let misses = counter(&cluster, 2, "cache_misses");
    // Contention is detected by its rate, which a starved machine may not reach.
    assert!(misses < count.into() || !is_long(), "{misses} requests went to the server");
    race("unlink", "FileNotFoundError");
    assert_eq!(listed(), [0; 3]);
}

#[test]
fn fsync_skips_unchanged_objects_until_another_node_may_have_written_them() {
    let cluster = cluster!(3, "--lease=2s", "--failure-timeout=15s");
    keep_one_copy(&cluster);
    cluster.ok(1, "mkdir /ssi/d; ssi fs setstripe -c 2 -S 64K -i 2 /ssi/d; head -c 128K /dev/zero >/ssi/d/f");
    let write =
        |stripe: u32| format!("dd if=/dev/zero of=/ssi/d/f bs=64K seek={stripe} count=1 conv=notrunc");
    let before = counter(&cluster, 3, "requests");
    cluster.ok(1, "dd if=/dev/zero of=/ssi/d/f bs=1K count=64 conv=notrunc oflag=dsync");
    let requests = counter(&cluster, 3, "requests") - before;
    assert!((1..32).contains(&requests), "64 syncs of node 2's object sent {requests} requests to node 3");

    cluster.ok(2, &write(1));
    cluster.ok(1, &write(0));
    let server = cluster.process(3, "ssid-data");
    signal(&server, Signal::STOP);
    assert_eq!(cluster.sh(1, "timeout -s KILL 1 sync /ssi/d/f").code, 137, "the sync waits for node 3");
    signal(&server, Signal::CONT);
    cluster.ok(1, "sync /ssi/d/f");
}

#[test]
fn a_host_mount_of_a_node_that_is_cut_off_serves_nothing_stale() {
    if !is_root() {
        return println!("skipped: needs root");
    }
    let cluster = cluster!(3, "--no-shm");
    let (dir, ssi) = (cluster.dir.display(), ssi_tests::ssi_binary());
    cluster.ok(1, "echo old > /ssi/f");
    cluster.inside_ok(
        None,
        &format!("cd {dir}; mkdir m; {} --dir {dir} mount --node 3 m; cat m/f", quoted(ssi)),
    );
    cluster.set_link(3, false);
    cluster.ok(1, "echo newer > /ssi/f");
    let late = cluster.inside_sh(None, &format!("timeout -s KILL 0.5 stat -c %s {dir}/m/f"));
    assert_eq!(late.out, "");
}

#[test]
fn two_nodes_buffer_interleaved_records_until_another_looks() {
    let cluster = cluster!(3, "--lease=2s", "--failure-timeout=15s");
    keep_one_copy(&cluster);
    cluster.ok(2, "ssi fs setstripe -c 1 -i 3 /ssi/f");
    if !buffers_writes(&cluster) {
        return;
    }
    let mut writers = [1, 2].map(|node| Python::on(&cluster, node, "f"));
    let mut write = |rounds: std::ops::Range<usize>| {
        for record in 2 * rounds.start..2 * rounds.end {
            let call = format!("os.pwrite(f, bytes([{record}]) * 1000, {record} * 1000)");
            assert_eq!(writers[record % 2].eval(&call), "1000");
        }
    };
    write(0..8);
    assert_eq!(cluster.ok(3, "stat -c %s /ssi/f"), "16000");
    signal(&cluster.process(3, "ssid-data"), Signal::STOP);
    write(8..12);
    [2, 3].into_iter().for_each(|node| restart_daemon(&cluster, node, "ssid-data"));
    write(12..24);
    assert_eq!(writers[0].eval("os.fstat(f).st_size"), "48000");
    // One node overwrites what the other has just buffered.
    writers[1].eval("os.pwrite(f, b'x' * 1000, 49000)");
    writers[0].eval("os.pwrite(f, bytes([48] * 1000 + [49] * 1000), 48000)");
    let is_whole = "os.pread(f, 1 << 20, 0) == b''.join(bytes([i]) * 1000 for i in range(50))";
    assert_eq!(Python::on(&cluster, 3, "f").eval(is_whole), "True");
}

#[test]
#[ignore = "long"]
fn a_run_of_large_files_shares_commits_and_leaves_no_spare_files() {
    let cluster = cluster!(3, "--lease=2s", "--failure-timeout=15s");
    let [mut writer, mut reader] = two_nodes(&cluster, "f");
    let inodes =
        || cluster.ok(1, "ssi fs sync; df --output=iused /ssi | tail -1").trim().parse::<u64>().unwrap();
    let (before, flushes, started) = (inodes(), counter(&cluster, 2, "flushes"), std::time::Instant::now());
    assert_eq!(
        writer.eval("sum(open(f'/ssi/{i}', 'wb').write(bytes([i]) * 40000) for i in range(200))"),
        "8000000"
    );
    // The timer flushes ten times a second, and the server then recalls the closed files.
    let flushes_max = 40 + started.elapsed().as_millis() / 40;
    let flushes = counter(&cluster, 2, "flushes") - flushes;
    assert!(u128::from(flushes) < flushes_max, "{flushes} flushes, limit {flushes_max}");
    restart_daemon(&cluster, 2, "ssid-data");
    wait_until("the spare files are gone", PATIENCE, || inodes() == before + 200);
    assert_eq!(
        reader.eval("all(open(f'/ssi/{i}', 'rb').read() == bytes([i]) * 40000 for i in range(200))"),
        "True"
    );
}

#[test]
fn the_size_of_a_growing_file_never_falls_beside_cached_reads() {
    let cluster = cluster!(1);
    let [mut writer, mut readers @ ..] = [(); 3].map(|()| Python::on(&cluster, 1, "f"));
    for reader in &mut readers {
        reader.eval("(sink := os.memfd_create('sink'))");
        let sizes = "iter(lambda: os.fstat(f).st_size, 300 * 777)";
        reader.start(&format!(
            "sorted(seen := [(os.sendfile(sink, f, max(0, s - 1), 1), s)[1] for s in {sizes}]) == seen"
        ));
    }
    assert_eq!(writer.eval("sum(os.write(f, bytes(777)) for _ in range(300))"), "233100");
    readers.iter_mut().for_each(|reader| assert_eq!(reader.result(), "True"));
}

#[test]
fn the_size_of_a_file_never_falls_while_a_write_extends_it() {
    // The write's last buffer is a page that userfaultfd(2) withholds, so the call stays in progress after its first
    // requests. The kernel meanwhile reports the size in a reply, but does not store it.
    const PROGRAM: &str = r#"import ctypes, fcntl, mmap, os, struct, sys, threading
UFFDIO_API, UFFDIO_REGISTER, AT_EMPTY_PATH, AT_STATX_FORCE_SYNC = 0xC018AA3F, 0xC020AA00, 0x1000, 0x2000
libc = ctypes.CDLL(None)
gate = libc.syscall(int(sys.argv[1]), 0)
if gate < 0: sys.exit(77)
page = mmap.mmap(-1, mmap.PAGESIZE, mmap.MAP_PRIVATE)
address = ctypes.addressof(ctypes.c_char.from_buffer(page))
fcntl.ioctl(gate, UFFDIO_API, struct.pack("3Q", 0xAA, 0, 0))
fcntl.ioctl(gate, UFFDIO_REGISTER, struct.pack("4Q", address, len(page), 1, 0))
f = os.open("/ssi/f", os.O_RDWR | os.O_CREAT | os.O_TRUNC)
def size(flags):
    status = ctypes.create_string_buffer(256)
    assert libc.statx(f, b"", AT_EMPTY_PATH | flags, 0x7FF, status) == 0
    return struct.unpack_from("Q", status, 40)[0]
print(size(0))
writer = threading.Thread(target=os.writev, args=(f, [bytes(4 << 20), page]))
writer.start()
os.read(gate, 32)
print(size(AT_STATX_FORCE_SYNC), size(0))
os.close(gate)
writer.join()
print(size(0) - len(page))"#;
    let ran = cluster!(1).on(1, &["python3", "-c", PROGRAM, &libc::SYS_userfaultfd.to_string()]);
    if ran.code == 77 {
        return println!("skipped: needs userfaultfd for faults in the kernel");
    }
    let sizes: Vec<u64> = ran.out.split_whitespace().map(|size| size.parse().unwrap()).collect();
    assert!(matches!(sizes[..], [0, (1..), _, 0x40_0000]) && sizes.is_sorted(), "{sizes:?} {}", ran.err);
}

#[test]
fn a_node_with_a_cached_directory_uses_a_new_number_of_copies_at_once() {
    let cluster = cluster!(3, "--lease=2s", "--failure-timeout=15s");
    cluster.ok(2, "ssi fs status --wait; mkdir /ssi/d; touch /ssi/d/first; ssi fs sync");
    let mut writer = Python::on(&cluster, 2, "d/f");
    writer.eval("os.fsync(f)");
    cluster.ok(1, "ssi fs config --copies 3");
    writer.eval("os.write(f, bytes(99999)), os.fsync(f)");
    assert_eq!(cluster.ok(2, "ssi fs getstripe /ssi/d/f | grep 'copies of' | cut -d: -f2 | wc -w"), "3");
}

#[test]
fn a_sole_appender_buffers_until_a_follower_looks() {
    let cluster = cluster!(3, "--lease=2s", "--failure-timeout=15s");
    if !buffers_writes(&cluster) {
        return;
    }
    let [mut writer, mut follower] = two_nodes(&cluster, "other");
    writer.eval("(g := os.open('/ssi/log', os.O_WRONLY | os.O_CREAT | os.O_APPEND))");
    follower.eval("(g := os.open('/ssi/log', os.O_RDONLY))");
    for round in 0..4 {
        let lines = format!("[b'%99d\\n' % n for n in range({round} * 500, {round} * 500 + 500)]");
        let hits = counter(&cluster, 2, "cache_hits");
        assert_eq!(writer.eval(&format!("sum(os.write(g, line) for line in {lines})")), "50000");
        // An append that is buffered finds the end of the file in the cache.
        assert!(counter(&cluster, 2, "cache_hits") > hits + 400, "round {round}");
        if round == 2 {
            restart_daemon(&cluster, 2, "ssid-data");
        }
        if round % 2 == 1 {
            assert_eq!(follower.eval("os.fstat(g).st_size"), (50_000 * (round + 1)).to_string());
        }
        assert_eq!(follower.eval(&format!("os.read(g, 99999) == b''.join({lines})")), "True");
    }
}

#[test]
fn a_lone_writer_keeps_its_lock_while_the_leader_confirms_its_file() {
    let cluster = cluster!(2);
    keep_one_copy(&cluster);
    cluster.ok(2, "ssi fs setstripe -c 1 -i 2 /ssi");
    let mut writer = Python::on(&cluster, 2, "f");
    let revocations = counter(&cluster, 2, "revocations");
    writer.ok("os.write(f, b'x' * 100000) and os.fsync(f)");
    // This handle keeps the lock exclusive after the writer's close.
    writer.ok("(r := os.open('/ssi/f', os.O_RDONLY)) and os.close(f)");
    super::stores::await_confirmations(&cluster);
    assert_eq!(counter(&cluster, 2, "revocations"), revocations);
    assert_eq!(cluster.ok(1, "stat -c '%s %b %y' /ssi/f"), cluster.ok(2, "stat -c '100000 %b %y' /ssi/f"));
}

#[test]
fn a_name_that_was_replaced_just_before_a_restart_leads_to_the_new_file() {
    let cluster = cluster!(2);
    cluster.ok(1, "cd /ssi; echo old > f; echo new > g; ln f kept");
    let mut reader = Python::on(&cluster, 2, "other");
    assert_eq!(reader.eval("open('/ssi/f').read() == 'old\\n'"), "True");
    cluster.ok(1, "mv /ssi/g /ssi/f");
    restart_daemon(&cluster, 2, "ssid-data");
    assert_eq!(reader.eval("open('/ssi/f').read() == 'new\\n'"), "True");
}

/// Prints the MiB that each file takes, first after an fsync and then after a close.
const BLOCKS_AFTER_WRITES: &str = r#"
import ctypes, os
MIB = 1 << 20
def allocate(mode, at, length): assert ctypes.CDLL(None).fallocate(f, mode, *map(ctypes.c_long, [at, length])) == 0
def write(*places): [os.pwrite(f, b"x" * MIB, at * MIB) for at in places]
def backwards(): write(3, 2, 0)
def into_a_punched_hole(): write(0, 1, 2); allocate(3, MIB, MIB); os.fstat(f); write(1)
def into_allocated_space(): allocate(1, 0, 3 * MIB); os.fstat(f); write(0, 1)
for end in [os.fsync, os.close]:
    for fill in [backwards, into_a_punched_hole, into_allocated_space]:
        f = os.open(path := f"/ssi/{end.__name__}-{fill.__name__}", os.O_RDWR | os.O_CREAT)
        fill(); os.fstat(f); end(f)
        print(os.stat(path).st_blocks * 512 // MIB, end="")
"#;

#[test]
fn a_writer_sees_the_blocks_that_it_has_filled_after_fsync_or_close() {
    let ran = cluster!(2).on(1, &["python3", "-c", BLOCKS_AFTER_WRITES]);
    assert_eq!(ran.out, "333333", "{ran:?}");
}
