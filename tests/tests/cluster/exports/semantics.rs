//! An export behaves like one local disk.

use super::{Disk, Program, export_directory, refused};
use crate::files::{append_flags, async_writes, history, restart_daemon};
use ssi_tests::scaled;

#[test]
fn a_failed_asynchronous_write_keeps_the_size_that_the_owner_has_set() {
    let cluster = root_cluster!(2);
    // Unlike a tmpfs, ext4 has a largest file.
    let _disk = Disk::export(&cluster, "2");
    async_writes::check(&cluster, "failures", "/exported/f");
}

#[test]
fn a_write_that_declines_to_append_lands_at_its_offset() {
    let cluster = root_cluster!(2);
    export_directory(&cluster);
    append_flags::check(&cluster, "/exported/f");
}

#[test]
fn callers_have_their_own_rights_and_stay_inside() {
    let cluster = root_cluster!(2);
    cluster.ok(
        2,
        "cd /dev/shm; echo secret > outside; mount -m -t tmpfs none own/below; touch own/below/hidden",
    );
    cluster.ok(2, "ln -s /dev/shm/outside /dev/shm/own/link; ssi export add 2:/dev/shm/own /exported");
    refused(&cluster, "cat /exported/link", "No such file");
    assert_eq!(cluster.ok(1, "ls /exported/below"), "");
    cluster.ok(1, "cd /exported; install -d -m 2770 -g 77 team; install -m 711 /bin/echo .; install -m 4777 /dev/null setuid");
    let user = |groups, script| {
        format!("cd /exported; setpriv --reuid 1234 --regid 1234 --groups {groups} sh -c '{script}'")
    };
    assert_eq!(
        cluster.ok(1, &user(77, "umask 27; ./echo hi > team/file; stat -c %u:%g:%a:%s team/file")),
        "1234:77:640:3"
    );
    assert_eq!(cluster.ok(1, &user(78, "echo >> setuid; stat -c %a setuid")), "777");
    refused(&cluster, &user(78, "cat team/file"), "Permission denied");
    refused(&cluster, &user(77, "chown 0 team/file"), "not permitted");
    // u::rwx, u:1234:r-x, g::rwx, m::rwx, o::---
    let acl = "02000000 01000700ffffffff 02000500d2040000 04000700ffffffff 10000700ffffffff 20000000ffffffff";
    let mut program = Program::on(&cluster, 2);
    program.run(&format!("setxattr('/exported/team', 'system.posix_acl_access', bytes.fromhex('{acl}'))"));
    assert_eq!(cluster.ok(1, &user(78, "cat team/file")), "hi");
    cluster.ok(1, "cp -a /exported/team /exported/copy");
    assert_eq!(cluster.ok(1, &user(78, "cat copy/file")), "hi");
    program.expect("mmap.mmap(f := open('/exported/team/file', O_RDWR), 2)", "ENODEV");
    program.expect("mmap.mmap(f, 2, mmap.MAP_PRIVATE)[:]", "b'hi'");
    let sent = "sendfile((p := pipe())[1], f, 0, 2) and read(p[0], 2)";
    program.expect(sent, "b'hi'");
    cluster.ok(1, "echo ho 1<> /exported/team/file");
    program.expect(sent, "b'ho'");
}

#[test]
fn locks_exclude_nodes_and_the_host_through_daemon_restarts() {
    let cluster = root_cluster!(2);
    export_directory(&cluster);
    let [mut one, mut two, mut host] = [1, 2, 2].map(|node| Program::on(&cluster, node));
    one.run("f := open('/exported/f', O_RDWR | O_CREAT), flock(f, LOCK_EX), lockf(f, LOCK_EX, 10)");
    two.run("f := open('/exported/f', O_RDWR)");
    host.run("f := open('/dev/shm/own/f', O_RDWR)");
    for (node, daemon) in [(1, "ssid"), (2, "ssid"), (2, "ssid-data")] {
        restart_daemon(&cluster, node, daemon);
    }
    for other in [&mut two, &mut host] {
        other.expect("flock(f, LOCK_SH | LOCK_NB)", "EAGAIN");
        other.expect("lockf(f, LOCK_SH | LOCK_NB, 1, 9)", "EAGAIN");
        other.run("lockf(f, LOCK_SH | LOCK_NB, 1, 10)");
    }
    one.expect("system('timeout 0.3 flock /exported/f true') >> 8", "124");
    two.begin("lockf(f, LOCK_EX, 10), flock(f, LOCK_EX), read(f, 9)");
    one.run("write(f, b'last'), close(f)");
    assert_eq!(two.result(), "(None, None, b'last')");
}

#[test]
fn sqlite_counts_exactly_from_two_nodes_while_the_export_moves() {
    let cluster = root_cluster!(2);
    let _disk = Disk::export(&cluster, "1,2");
    let mut programs = [1, 2].map(|node| Program::on(&cluster, node));
    for program in &mut programs {
        program
            .run("sql := __import__('sqlite3').connect('/exported/db', 100, isolation_level=None).execute");
        program.run("sql('create table if not exists t (n unique)')");
    }
    programs
        .iter_mut()
        .for_each(|each| each.begin("len([sql('insert into t select count(*) from t') for _ in range(20)])"));
    cluster.ok(1, "ssi export move /exported 2");
    assert_eq!(programs.each_mut().map(Program::result), ["20", "20"]);
    programs[0]
        .expect("next(sql('select max(n) from t')), next(sql('pragma integrity_check'))", "((39,), ('ok',))");
}

#[test]
#[ignore = "long"]
fn nodes_that_race_get_only_results_of_a_local_disk_through_moves() {
    let (cluster, seed) = (root_cluster!(3, "--no-shm"), history::first_seed());
    let _disk = Disk::export(&cluster, "1,2,3");
    cluster.ok(1, "touch /exported/is-export");
    let (lines, ended_well) = history::record(&cluster, 1, "/exported/history", seed, |progress| {
        for turn in 1..=scaled(2, 30) {
            cluster.ok(1, &format!("ssi export move /exported {}", turn % 3 + 1));
            progress();
        }
    });
    assert!(ended_well, "seed {seed}: a program failed");
    history::check(&cluster, seed, &lines, 300);
}

#[test]
#[cfg(target_arch = "x86_64")]
fn a_process_migrates_with_its_working_directory_but_not_away_from_a_lock() {
    let cluster = root_cluster!(2);
    export_directory(&cluster);
    let migrate = |prepare| {
        format!(
            "cd /exported; touch f; ({prepare}; exec sleep 99) > /dev/null 2>&1 & trap \"kill $!\" EXIT
            until grep -qx sleep /proc/$!/comm && grep -q ') S' /proc/$!/stat && grep -q libc /proc/$!/maps; do :; done
            migrate $! 2"
        )
    };
    refused(&cluster, &migrate("exec 3< f; flock 3"), "a file of an export");
    let moved = cluster.sh(1, &migrate(":"));
    // A move that takes over a second reports its progress.
    let warnings =
        moved.err.lines().filter(|line| !(line.starts_with("process ") && line.ends_with(" sent")));
    assert_eq!((moved.code, Vec::from_iter(warnings)), (0, vec![]));
}

#[test]
fn of_two_nodes_that_rename_a_file_one_succeeds() {
    const CLAIM: &str = "sum(c.rename(b'%d' % n, b'%d.taken' % n) == 0 for n in range(400))";
    let cluster = root_cluster!(2);
    export_directory(&cluster);
    cluster.ok(2, "cd /dev/shm/own; touch $(seq 0 399) a; ln a b");
    let mut programs = [1, 2].map(|node| Program::on(&cluster, node));
    programs.iter_mut().for_each(|each| each.run("chdir('/exported'), c := __import__('ctypes').CDLL(None)"));
    programs.iter_mut().for_each(|each| each.begin(CLAIM));
    assert_eq!(programs.iter_mut().map(|each| each.result().parse::<u32>().unwrap()).sum::<u32>(), 400);
    programs[0].expect("rename('a', 'b') or stat('a').st_nlink", "2");
}

#[test]
fn calls_that_use_the_cached_size_see_another_nodes_changes() {
    let cluster = root_cluster!(2);
    export_directory(&cluster);
    let [mut one, mut two] = [1, 2].map(|node| Program::on(&cluster, node));
    for program in [&mut one, &mut two] {
        program.run(
            "f := open('/exported/f', O_RDWR | O_CREAT), log := open('/exported/f', O_WRONLY | O_APPEND)",
        );
    }
    for (change, contents) in [
        ("write(log, b'ab')", "b'ab'"),
        ("pwrite(f, b'c', 2)", "b'abc'"),
        ("ftruncate(f, 1)", "b'a'"),
        ("ftruncate(f, 2)", r"b'a\x00'"),
        ("posix_fallocate(f, 0, 3)", r"b'a\x00\x00'"),
    ] {
        two.run(change);
        one.expect("sendfile((p := pipe())[1], f, 0, 99) and read(p[0], 99)", contents);
    }
    for (call, result) in [
        ("copy_file_range(f, open('/exported/copy', O_WRONLY | O_CREAT), 99)", "4"),
        ("write(log, b'1') and lseek(log, 0, SEEK_CUR)", "6"),
        ("pwritev(f, [b'1'], 0, RWF_APPEND) and pread(f, 99, 3)", "b'22121'"),
    ] {
        two.run("write(log, b'2')");
        one.expect(call, result);
    }
}

#[test]
fn sendfile_and_mappings_reach_the_size_from_fstat_while_two_nodes_append() {
    let cluster = root_cluster!(2);
    export_directory(&cluster);
    cluster.ok(1, "printf x > /exported/f");
    let mut writers = [1, 2].map(|node| Program::on(&cluster, node));
    let mut readers = [1, 1].map(|node| Program::on(&cluster, node));
    let last_bytes = [
        "sendfile(p[1], f, size - 1, 1) and read(p[0], 1)",
        "mmap.mmap(f, size, mmap.MAP_PRIVATE)[size - 1:]",
    ];
    for (reader, last_byte) in readers.iter_mut().zip(last_bytes) {
        reader.run("f := open('/exported/f', O_RDONLY), p := pipe()");
        reader.begin(&format!(
            "{{b'x'}} | {{{last_byte} for size in iter(lambda: fstat(f).st_size, 450_001)}}"
        ));
    }
    for writer in &mut writers {
        writer.begin("sum(write(open('/exported/f', O_WRONLY | O_APPEND), b'x' * 3000) for _ in range(50))");
    }
    writers.iter_mut().for_each(|writer| assert_eq!(writer.result(), "150000"));
    writers[0].run("lseek(f := open('/exported/f', O_WRONLY), 0, SEEK_END)");
    writers[0].expect("sum(write(f, b'x' * 3000) for _ in range(50))", "150000");
    readers.iter_mut().for_each(|reader| assert_eq!(reader.result(), "{b'x'}"));
}
