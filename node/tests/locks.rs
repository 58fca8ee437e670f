//! `ssi lock` and `ssi locks` against a standalone lock manager. Exit codes must match flock(1).

use dlm::client::wire::{Completion, Convert, Lock, NoticeKind, Open, Operation};
use dlm::client::{Connection, status};
use dlm::server;
use dlm::{Flags, Handle};
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};

/// A fake state directory, with a lock manager on a thread that ends with the test process.
struct FakeNode(tempfile::TempDir);

impl FakeNode {
    fn start() -> FakeNode {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("node.toml"), "").unwrap();
        std::fs::create_dir(dir.path().join("run")).unwrap();
        let socket = dir.path().join("run/dlm.sock");
        let (ready, is_ready) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let locks = Handle::alone(1, None).await.unwrap();
                let listener = tokio::net::UnixListener::bind(&socket).unwrap();
                ready.send(()).unwrap();
                server::run(listener, locks).await;
            });
        });
        is_ready.recv().unwrap();
        FakeNode(dir)
    }

    fn socket(&self) -> PathBuf {
        self.0.path().join("run/dlm.sock")
    }

    fn ssi(&self, line: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ssi"));
        command.env_remove("SSI_LOCK_TRANSACTION").arg("--dir").arg(self.0.path()).args(line);
        command
    }

    fn code(&self, line: &[&str]) -> i32 {
        self.ssi(line).stderr(Stdio::null()).stdout(Stdio::null()).status().unwrap().code().unwrap()
    }

    /// The exit code and standard error of a failing command.
    fn failure(&self, line: &[&str]) -> (i32, String) {
        let output = self.ssi(line).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
    }

    fn rows(&self) -> Vec<serde_json::Value> {
        let listed: serde_json::Value = serde_json::from_str(&self.said(&["locks", "--json"])).unwrap();
        listed.as_array().unwrap().clone()
    }

    fn said(&self, line: &[&str]) -> String {
        String::from_utf8(self.ssi(line).output().unwrap().stdout).unwrap()
    }

    /// A command that holds a lock until its input ends.
    fn hold(&self, line: &[&str]) -> LockHolder {
        let script = ["sh", "-c", "echo held; read line"];
        let mut command = self.ssi(&[line, &script[..]].concat());
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut said = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut said).unwrap();
        assert_eq!(said, "held\n");
        LockHolder { input: child.stdin.take(), child }
    }
}

struct LockHolder {
    child: Child,
    input: Option<ChildStdin>,
}

impl LockHolder {
    fn end(mut self) {
        self.input.take().unwrap().write_all(b"\n").unwrap();
        assert!(self.child.wait().unwrap().success());
    }
}

impl Drop for LockHolder {
    fn drop(&mut self) {
        // The command reads the end of its input, and ends.
        drop(self.input.take());
        let _ = self.child.wait();
    }
}

#[test]
fn the_exit_code_is_the_commands() {
    let node = FakeNode::start();
    assert_eq!(node.code(&["lock", "a", "sh", "-c", "exit 7"]), 7);
    assert_eq!(node.code(&["lock", "a", "-c", "kill -TERM $$"]), 128 + 15);
    assert_eq!(node.code(&["lock", "a", "/no/such/program"]), 69);
    assert_eq!(node.said(&["lock", "a", "echo", "-n", "done"]), "done");
}

#[test]
fn who_cannot_or_will_not_wait_is_told_by_the_exit_code() {
    let node = FakeNode::start();
    let holder = node.hold(&["lock", "-s", "a"]);
    assert_eq!(node.code(&["lock", "-s", "-n", "a", "true"]), 0);
    assert_eq!(node.code(&["lock", "-n", "a", "true"]), 1);
    assert_eq!(node.code(&["lock", "-w", "0.02", "-E", "75", "a", "true"]), 75);
    assert_eq!(node.code(&["lock", "-n", "--mode", "cr", "a", "true"]), 0);
    holder.end();
    assert_eq!(node.code(&["lock", "-n", "a", "true"]), 0);
}

#[test]
fn a_lock_without_a_command_stays_until_it_is_dropped() {
    let node = FakeNode::start();
    assert_eq!(node.code(&["lock", "a"]), 0);
    assert_eq!(node.code(&["lock", "-n", "a", "true"]), 1);
    let listed: serde_json::Value = serde_json::from_str(&node.said(&["locks", "--json"])).unwrap();
    assert_eq!((&listed[0]["state"], &listed[0]["name"]), (&"orphan".into(), &"a".into()));
    assert_eq!(node.code(&["lock", "-u", "a"]), 0);
    assert_eq!(node.code(&["lock", "-n", "a", "true"]), 0);
    assert_eq!(node.code(&["lock", "-u", "a"]), 66);
}

#[test]
fn a_lock_that_is_busy_is_no_failure_and_no_failure_looks_like_one() {
    let node = FakeNode::start();
    for (name, length) in [(String::new(), "0"), ("x".repeat(65), "65")] {
        let (code, said) = node.failure(&["lock", &name, "true"]);
        assert_eq!(code, 64);
        assert!(said.contains("a lock's name has 1 to 64 bytes") && said.contains(length), "{said}");
    }
    assert_eq!(node.code(&["lock", &"x".repeat(64), "true"]), 0);
    assert_eq!(node.failure(&["lock", "a", "-c", "true", "extra"]).0, 64);
    assert_eq!(node.failure(&["lock", "-c", "true", "a", "extra"]).0, 64);
    for line in [&["lock"][..], &["lock", "-s", "-x", "a", "true"], &["lock", "--no-such-flag", "a"]] {
        assert_eq!(node.code(line), 64, "{line:?}");
    }
    assert_eq!(node.code(&["lock", "--help"]), 0);
    assert_eq!(node.failure(&["lock", "-u", "nobody's"]).0, 66);
    let (code, said) = node.failure(&["lock", "--space", "a/b", "a", "true"]);
    assert!(code == 70 && said.contains("lockspace a/b on node 1"), "{code}: {said}");
    let (code, said) = node.failure(&["lock", "a", "/no/such/program"]);
    assert!(code == 69 && said.contains("/no/such/program"), "{code}: {said}");
    // Without a lock manager the exit code is EX_UNAVAILABLE.
    std::fs::remove_file(node.socket()).unwrap();
    assert_eq!(node.failure(&["lock", "a", "true"]).0, 69);
    assert_eq!(node.failure(&["lock", "-n", "-E", "7", "a", "true"]).0, 69);
}

/// Connects as a program and opens an existing lockspace.
fn enter(node: &FakeNode, space: &str) -> Connection {
    let mut connection = Connection::connect(&node.socket()).unwrap();
    let open = Open { name: space.into(), ..Open::default() };
    connection.calls.call(1, Operation::Open(open)).unwrap();
    connection
}

fn end_of(connection: &mut Connection, tag: u64, what: Operation) -> Completion {
    connection.calls.call(tag, what).unwrap();
    loop {
        let notice = connection.notices.wait().unwrap().unwrap();
        if let Some(NoticeKind::Completion(end)) = notice.told
            && end.tag == tag
        {
            return end;
        }
    }
}

#[test]
fn a_lockspace_is_made_by_who_needs_it_and_the_end_of_a_command_is_no_writers_death() {
    let node = FakeNode::start();
    assert_eq!(node.code(&["lock", "--space", "own", "res", "true"]), 0);
    let mut program = enter(&node, "own");
    let null = Lock { name: b"res".to_vec(), mode: 0, ..Lock::default() };
    let held = end_of(&mut program, 2, Operation::Lock(null));
    assert_eq!(held.status, status::OK);
    for command in [&["true"][..], &["sh", "-c", "exit 3"], &["/no/such/program"]] {
        node.code(&[&["lock", "--space", "own", "res"], command].concat());
        let read = Convert { lkid: held.lkid, mode: 3, flags: Flags::VALBLK.0, ..Convert::default() };
        let read = end_of(&mut program, 3, Operation::Convert(read));
        assert_eq!((read.status, read.flags), (status::OK, 0), "{command:?}");
        let null = Convert { lkid: held.lkid, mode: 0, ..Convert::default() };
        assert_eq!(end_of(&mut program, 4, Operation::Convert(null)).status, status::OK);
    }
}

#[test]
fn a_list_names_the_process_that_has_the_lock() {
    let node = FakeNode::start();
    let mut command = node.ssi(&["lock", "a", "sh", "-c", "echo $$; read line"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut pid = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut pid).unwrap();
    let pid: u64 = pid.trim().parse().unwrap();
    // The command may start before its pid is registered with the lock manager.
    while node.rows()[0]["pid"] != pid {
        assert!(child.try_wait().unwrap().is_none());
    }
    // Kill `ssi lock` itself: the command still holds the lock.
    child.kill().unwrap();
    let input = child.stdin.take();
    child.wait().unwrap();
    let rows = node.rows();
    assert_eq!((&rows[0]["pid"], &rows[0]["state"], rows.len()), (&pid.into(), &"granted".into(), 1));
    assert_eq!(rows[0]["on_host"], true);
    assert!(node.said(&["locks"]).contains(&format!("{pid} (host)")));
    drop(input);
}

#[test]
fn of_two_commands_that_wait_for_each_other_one_gives_up() {
    let node = FakeNode::start();
    let ssi = shlex::try_quote(env!("CARGO_BIN_EXE_ssi")).unwrap();
    let dir = node.0.path().to_str().unwrap();
    let inner = |name: &'static str| format!("echo held; read line; {ssi} --dir {dir} lock {name} true");
    let mut commands = [("a", "b"), ("b", "a")].map(|(outer, second)| {
        let mut command = node.ssi(&["lock", outer, "-c", &inner(second)]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap()
    });
    for command in &mut commands {
        let mut said = String::new();
        BufReader::new(command.stdout.take().unwrap()).read_line(&mut said).unwrap();
    }
    for command in &mut commands {
        command.stdin.take().unwrap().write_all(b"\n").unwrap();
    }
    let mut codes = commands.map(|mut command| command.wait().unwrap().code().unwrap());
    codes.sort_unstable();
    assert_eq!(codes, [0, 1]);
}
