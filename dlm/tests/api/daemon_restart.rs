//! Tests of socket clients across a restart of the daemon.

use dlm::client::Connection;
use dlm::client::status;
use dlm::client::wire::{Completion, Convert, Lock, Notice, NoticeKind, Open, Operation, Unlock};
use dlm::server::{self, OPEN_SPACE, Persistence, RecoveryStore};
use dlm::{Error, Flags, Handle, Mode};
use std::path::{Path, PathBuf};
use tokio::runtime::Runtime;

/// A standalone lock manager that can be stopped as if it were killed.
struct TestServer {
    dir: tempfile::TempDir,
    run: Option<Runtime>,
    runs: u32,
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        match entry.path().is_dir() {
            true => copy(&entry.path(), &to.join(entry.file_name())),
            false => drop(std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap()),
        }
    }
}

impl TestServer {
    fn start() -> TestServer {
        let mut node = TestServer { dir: tempfile::tempdir().unwrap(), run: None, runs: 0 };
        node.start_daemon();
        node
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("dlm.sock")
    }

    fn folder(&self) -> PathBuf {
        self.dir.path().join(format!("book-{}", self.runs))
    }

    fn start_daemon(&mut self) {
        let run = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let (mut store, left) = RecoveryStore::open(&self.folder(), 1).unwrap();
        let (socket, seed) = (self.socket(), u64::from(self.runs) + 1);
        run.block_on(async {
            let locks = Handle::alone(seed, Some((&mut store, &left))).await.unwrap();
            let _ = std::fs::remove_file(&socket);
            let listener = tokio::net::UnixListener::bind(&socket).unwrap();
            tokio::spawn(server::run_persistent(listener, locks, Persistence { book: store, left, seed }));
        });
        self.run = Some(run);
    }

    /// Stops the daemon, keeping a copy of its recovery store as of this moment.
    fn kill(&mut self) {
        let before = self.folder();
        self.runs += 1;
        copy(&before, &self.folder());
        drop(self.run.take());
    }

    fn open(&self, space: &str) -> TestClient {
        TestClient::of(Connection::keep(&self.socket()).unwrap(), space)
    }
}

struct TestClient(Connection);

impl TestClient {
    fn of(connection: Connection, space: &str) -> TestClient {
        let mut program = TestClient(connection);
        let open = Open { name: space.into(), create: space != OPEN_SPACE, mode: 0o600, ..Open::default() };
        program.call(Operation::Open(open)).unwrap();
        program
    }

    fn call(&mut self, what: Operation) -> Result<(u64, u32), u32> {
        let tag = self.0.calls.next_tag();
        match self.0.calls.call(tag, what) {
            Ok(reply) => Ok((tag, reply.lkid)),
            Err(Error::Refused { status }) => Err(status),
            Err(error) => panic!("{error}"),
        }
    }

    fn start_lock(&mut self, name: &str, mode: Mode, parent: u32, flags: Flags) -> (u64, u32) {
        let (name, mode, flags) = (name.into(), mode as u32, flags.0);
        self.call(Operation::Lock(Lock { name, mode, flags, parent, ..Lock::default() })).unwrap()
    }

    fn lock(&mut self, name: &str, mode: Mode, flags: Flags) -> Completion {
        let (tag, _) = self.start_lock(name, mode, 0, flags);
        self.await_completion(tag)
    }

    fn convert(&mut self, lkid: u32, mode: Mode, value: &[u8; 32]) -> Completion {
        let (mode, flags, value) = (mode as u32, Flags::VALBLK.0, value.to_vec());
        let (tag, _) =
            self.call(Operation::Convert(Convert { lkid, mode, flags, value, timeout_ms: 0 })).unwrap();
        self.await_completion(tag)
    }

    fn unlock(&mut self, lkid: u32) -> u32 {
        let (tag, _) = self.call(Operation::Unlock(Unlock { lkid, ..Unlock::default() })).unwrap();
        self.await_completion(tag).status
    }

    fn await_completion(&mut self, tag: u64) -> Completion {
        loop {
            let Notice { told: output } = self.0.notices.wait().unwrap().expect("the conversation goes on");
            match output {
                Some(NoticeKind::Completion(end)) if end.tag == tag => return end,
                Some(NoticeKind::Completion(end)) => panic!("{end:?} instead of the end of {tag}"),
                // After a reconnect the server sends an empty notice, as a wake-up.
                Some(NoticeKind::Blocking(_)) | None => {}
            }
        }
    }
}

#[test]
fn what_programs_hold_and_wait_for_outlives_the_daemon() {
    let mut node = TestServer::start();
    let (mut one, mut two) = (node.open("s"), node.open("s"));
    let held = one.lock("a", Mode::EX, Flags::VALBLK);
    let below = one.start_lock("below", Mode::PR, held.lkid, Flags::NONE).0;
    let below = one.await_completion(below);
    assert_eq!((held.status, below.status), (status::OK, status::OK));
    assert_eq!(one.convert(held.lkid, Mode::PW, &[7; 32]).status, status::OK);
    // Only a granted lock keeps the value block alive; a waiting one does not.
    assert_eq!(two.lock("a", Mode::NL, Flags::NONE).status, status::OK);
    let waits = two.start_lock("a", Mode::EX, 0, Flags::VALBLK);
    for _ in 0..2 {
        node.kill();
        node.start_daemon();
    }
    assert_eq!(two.lock("a", Mode::PR, Flags::NOQUEUE).status, status::AGAIN, "it is held");
    assert_eq!(two.lock("b", Mode::EX, Flags::NOQUEUE).status, status::OK);
    assert_eq!(
        one.call(Operation::Unlock(Unlock { lkid: held.lkid, ..Unlock::default() })),
        Err(status::HAS_CHILDREN)
    );
    assert_eq!(one.unlock(below.lkid), status::UNLOCKED);
    assert_eq!(one.unlock(held.lkid), status::UNLOCKED);
    let end = two.await_completion(waits.0);
    assert_eq!((end.status, end.lkid, end.flags), (status::OK, waits.1, 0));
    assert_eq!(end.value, [7; 32], "what its writer knows is the value");
    assert!(end.token > held.token, "tokens grow over runs");
}

/// The usual pattern for a counter in a value block: hold NL permanently and convert to EX briefly.
#[test]
fn a_value_that_nobody_holds_for_writing_outlives_the_daemon() {
    let mut node = TestServer::start();
    let mut one = node.open("s");
    let null = one.lock("counter", Mode::NL, Flags::NONE);
    let begun = one.lock("parent", Mode::NL, Flags::NONE);
    let (below, _) = one.start_lock("below", Mode::EX, begun.lkid, Flags::VALBLK);
    let below = one.await_completion(below);
    assert_eq!(one.convert(below.lkid, Mode::NL, &[9; 32]).status, status::OK);
    for count in 1..=3 {
        let had = one.convert(null.lkid, Mode::EX, &[0; 32]);
        assert_eq!((had.status, had.flags, had.value), (status::OK, 0, vec![count - 1; 32]));
        assert_eq!(one.convert(null.lkid, Mode::NL, &[count; 32]).status, status::OK);
        node.kill();
        node.start_daemon();
    }
    // A value block that this run of the daemon only read must survive the next restart too.
    let had = one.lock("counter", Mode::EX, Flags::VALBLK);
    assert_eq!((had.flags, had.value), (0, vec![3; 32]));
    assert_eq!(one.unlock(had.lkid), status::UNLOCKED);
    node.kill();
    node.start_daemon();
    let had = one.convert(null.lkid, Mode::PR, &[0; 32]);
    assert_eq!((had.flags, had.value), (0, vec![3; 32]));
    let read = one.convert(below.lkid, Mode::PR, &[0; 32]);
    assert_eq!((read.flags, read.value), (0, vec![9; 32]));
    // Set up a value block on which no lock is held at the restart.
    let mut two = node.open("s");
    let left = two.lock("left", Mode::EX, Flags::VALBLK);
    assert_eq!(two.convert(left.lkid, Mode::CR, &[5; 32]).status, status::OK);
    assert_eq!(two.unlock(left.lkid), status::UNLOCKED);
    node.kill();
    drop(two);
    node.start_daemon();
    let read = one.lock("left", Mode::PR, Flags::VALBLK);
    assert_eq!((read.flags, read.value), (0, vec![5; 32]));
}

#[test]
fn who_does_not_come_back_loses_what_it_had_and_nobody_waits_for_ever() {
    let mut node = TestServer::start();
    let gone = Connection::connect(&node.socket()).unwrap();
    let (mut gone, mut stays) = (TestClient::of(gone, OPEN_SPACE), node.open(OPEN_SPACE));
    assert_eq!(gone.lock("a", Mode::EX, Flags::NONE).status, status::OK);
    node.kill();
    // The client is not resumable, so the daemon does not wait for it.
    let begun = std::time::Instant::now();
    node.start_daemon();
    assert_eq!(stays.lock("a", Mode::EX, Flags::NONE).status, status::OK);
    assert!(begun.elapsed() < std::time::Duration::from_secs(4), "{:?}", begun.elapsed());
    // A resumable client that exits during the restart is awaited for the whole grace period.
    let mut other = node.open(OPEN_SPACE);
    assert_eq!(other.lock("b", Mode::EX, Flags::NONE).status, status::OK);
    node.kill();
    drop(other);
    node.start_daemon();
    assert_eq!(stays.lock("b", Mode::EX, Flags::NONE).status, status::OK);
    assert_eq!(gone.0.notices.wait().ok().flatten(), None);
}

#[test]
fn an_orphan_and_a_lockspace_outlive_the_daemon() {
    let mut node = TestServer::start();
    let mut one = node.open("s");
    let left = one.lock("left", Mode::PR, Flags::PERSISTENT);
    one.0.close();
    node.kill();
    node.start_daemon();
    // Open without `create`: the lockspace must still exist.
    let mut other = TestClient(Connection::keep(&node.socket()).unwrap());
    assert!(other.call(Operation::Open(Open { name: "s".into(), ..Open::default() })).is_ok());
    assert_eq!(other.lock("left", Mode::EX, Flags::NOQUEUE).status, status::AGAIN);
    let tag = other.0.calls.next_tag();
    let rows = other.0.calls.call(tag, Operation::List(())).unwrap().rows;
    assert!(rows.iter().any(|row| row.orphan && row.lkid == left.lkid && row.name == b"left"), "{rows:?}");
    let adopted = other.lock("left", Mode::PR, Flags::ORPHAN);
    assert_eq!(adopted.status, status::OK);
    assert_eq!(other.unlock(adopted.lkid), status::UNLOCKED);
    node.kill();
    node.start_daemon();
    assert_eq!(
        other.lock("left", Mode::EX, Flags::NOQUEUE).status,
        status::OK,
        "it was adopted, and is gone"
    );
}

/// Regression: a client whose record was not saved kept its lock, and the restarted daemon granted that lock to another client.
#[test]
fn who_cannot_be_written_down_is_not_let_in_if_its_locks_are_to_outlive_the_daemon() {
    let node = TestServer::start();
    let own = node.folder().join("1");
    let (keeps, away) =
        (|| TestClient(Connection::keep(&node.socket()).unwrap()), node.folder().join("away"));
    let open = |create| Operation::Open(Open { name: "s".into(), create, mode: 0o600, ..Open::default() });
    // Moving the directory makes writes fail as on a full disk, even for root.
    std::fs::rename(&own, &away).unwrap();
    let mut program = keeps();
    assert_eq!(program.call(open(true)), Err(status::NOT_PERSISTED));
    assert_eq!(program.call(open(false)), Err(status::NOT_FOUND), "nothing was made");
    let simple = TestClient::of(Connection::connect(&node.socket()).unwrap(), OPEN_SPACE);
    drop(simple);
    std::fs::rename(&away, &own).unwrap();
    assert!(program.call(open(true)).is_ok());
    assert_eq!(program.lock("a", Mode::EX, Flags::NONE).status, status::OK);
}

/// Regression: two locks shared an id, so releasing one removed the other from the recovery store.
#[test]
fn the_number_of_an_orphan_is_nobody_elses_in_the_next_run() {
    let mut node = TestServer::start();
    let mut one = node.open(OPEN_SPACE);
    let left = one.lock("left", Mode::EX, Flags::PERSISTENT);
    one.0.close();
    node.kill();
    node.start_daemon();
    let mut other = node.open(OPEN_SPACE);
    assert_ne!(other.lock("other", Mode::EX, Flags::PERSISTENT).lkid, left.lkid);
}

#[test]
fn a_ticket_is_good_for_nobody_else() {
    let node = TestServer::start();
    let mut one = node.open(OPEN_SPACE);
    assert_eq!(one.call(Operation::Resume(77)), Err(status::DISCONNECTED));
    assert_eq!(one.call(Operation::Resume(0)), Err(status::DISCONNECTED));
    let declare = dlm::client::wire::Reclaim { lkid: 5, granted: true, ..Default::default() };
    assert_eq!(one.call(Operation::Declare(declare)), Err(status::INVALID), "it has nothing to declare");
}
