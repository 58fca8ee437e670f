//! Tests of socket clients on several nodes in one process.

use crate::cluster::nodes;

use base::Epoch;
use dlm::client::wire::{NoticeKind, Open, Operation, Release};
use dlm::client::{status, wire};
use dlm::node::MemberState;
use dlm::{Flags, Handle, Mode, Refusal};
use nodes::{TestCluster, member};

/// A client of one node, whose server runs as a task of the runtime.
struct TestClient(dlm::client::Connection);

impl TestClient {
    fn start(runtime: &tokio::runtime::Runtime, node: &Handle, dir: &std::path::Path) -> TestClient {
        let mut program = TestClient::connect(runtime, node, dir);
        assert_eq!(program.open("s", true, false), status::OK);
        program
    }

    fn connect(runtime: &tokio::runtime::Runtime, node: &Handle, dir: &std::path::Path) -> TestClient {
        let socket = dir.join(format!("{}.sock", node.node().0));
        if !socket.exists() {
            let _guard = runtime.enter();
            let listener = tokio::net::UnixListener::bind(&socket).unwrap();
            runtime.spawn(dlm::server::run(listener, node.clone()));
        }
        TestClient(dlm::client::Connection::connect(&socket).unwrap())
    }

    /// Opens a lockspace and returns the status.
    fn open(&mut self, name: &str, create: bool, exclusive: bool) -> u32 {
        let open = Open { name: name.into(), create, exclusive, mode: 0o600, ..Open::default() };
        self.status(Operation::Open(open))
    }

    /// Makes a call and returns its reply's status.
    fn status(&mut self, what: Operation) -> u32 {
        let tag = self.0.calls.next_tag();
        match self.0.calls.call(tag, what) {
            Ok(_) => status::OK,
            Err(dlm::Error::Refused { status }) => status,
            Err(error) => panic!("{error}"),
        }
    }

    fn call(&mut self, what: Operation) -> (u64, u32) {
        let tag = self.0.calls.next_tag();
        (tag, self.0.calls.call(tag, what).unwrap().lkid)
    }

    fn request(&mut self, name: &str, mode: Mode, flags: Flags, parent: u32, transaction: u64) -> (u64, u32) {
        let (mode, flags) = (mode as u32, flags.0);
        let lock =
            wire::Lock { name: name.into(), mode, flags, parent, transaction, ..wire::Lock::default() };
        self.call(Operation::Lock(lock))
    }

    /// Waits for a blocking callback and returns its lock id.
    fn wait_for_blocking(&mut self) -> u32 {
        loop {
            let notice = self.0.notices.wait().unwrap().expect("the server lives");
            if let Some(NoticeKind::Blocking(blocking)) = notice.told {
                return blocking.lkid;
            }
        }
    }

    /// Waits for a call's completion and returns its status.
    fn completion_status(&mut self, tag: u64) -> u32 {
        loop {
            let notice = self.0.notices.wait().unwrap().expect("the server lives");
            if let Some(NoticeKind::Completion(end)) = notice.told
                && end.tag == tag
            {
                return end.status;
            }
        }
    }
}

#[test]
fn resources_below_others_are_shared_between_nodes() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (nodes, dir) = (runtime.block_on(TestCluster::start(2)), tempfile::tempdir().unwrap());
    let [mut ann, mut bob] = [0, 1].map(|at| TestClient::start(&runtime, &nodes.handles[at], dir.path()));
    let parents = [&mut ann, &mut bob].map(|program| {
        let (tag, lkid) = program.request("volume", Mode::CR, Flags::NONE, 0, 0);
        assert_eq!(program.completion_status(tag), status::OK);
        lkid
    });
    let (tag, _) = ann.request("file", Mode::EX, Flags::NONE, parents[0], 0);
    assert_eq!(ann.completion_status(tag), status::OK);
    // A lock on the same child resource conflicts. One on a root resource of the same name, or on a sibling, does not.
    let (taken, _) = bob.request("file", Mode::EX, Flags::NOQUEUE, parents[1], 0);
    assert_eq!(bob.completion_status(taken), status::from_refusal(Refusal::Again));
    for (name, parent) in [("file", 0), ("other", parents[1])] {
        let (tag, _) = bob.request(name, Mode::EX, Flags::NOQUEUE, parent, 0);
        assert_eq!(bob.completion_status(tag), status::OK);
    }
}

#[test]
fn what_was_left_behind_on_a_node_is_taken_away_from_another() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (nodes, dir) = (runtime.block_on(TestCluster::start(2)), tempfile::tempdir().unwrap());
    let [ann, mut bob] = [0, 1].map(|at| TestClient::connect(&runtime, &nodes.handles[at], dir.path()));
    let leaves = |mut program: TestClient, pid| {
        let open = Open { name: "ssi".into(), pid, ..Open::default() };
        assert_eq!(program.status(Operation::Open(open)), status::OK);
        let (tag, _) = program.request(&format!("left by {pid}"), Mode::EX, Flags::PERSISTENT, 0, 0);
        assert_eq!(program.completion_status(tag), status::OK);
        program.0.close();
    };
    leaves(ann, 77);
    leaves(TestClient::connect(&runtime, &nodes.handles[0], dir.path()), 78);
    assert_eq!(bob.open("ssi", false, false), status::OK);
    let purge = |node, pid| Operation::Purge(wire::Purge { node, pid });
    assert_eq!(bob.status(purge(9, 77)), status::NOT_FOUND, "there is no such node");
    assert_eq!(bob.status(purge(1, 77)), status::OK);
    let (gone, _) = bob.request("left by 77", Mode::EX, Flags::NONE, 0, 0);
    assert_eq!(bob.completion_status(gone), status::OK);
    let (stays, _) = bob.request("left by 78", Mode::EX, Flags::NOQUEUE, 0, 0);
    assert_eq!(bob.completion_status(stays), status::AGAIN);
}

#[test]
fn a_lockspace_is_on_all_nodes_until_the_last_one_has_left_it() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (nodes, dir) = (runtime.block_on(TestCluster::start(3)), tempfile::tempdir().unwrap());
    let connect = |at: usize| TestClient::connect(&runtime, &nodes.handles[at], dir.path());
    let release = |program: &mut TestClient| {
        program.status(Operation::Release(Release { name: "x".into(), force: false }))
    };
    let mut ann = connect(0);
    assert_eq!(connect(1).open("x", false, false), status::NOT_FOUND);
    assert_eq!(ann.open("x", true, true), status::OK);
    assert_eq!(connect(0).open("x", true, true), status::EXISTS);
    // A client keeps the lockspace alive after its creator has released it.
    let mut bob = connect(1);
    assert_eq!(bob.open("x", false, false), status::OK);
    assert_eq!(release(&mut ann), status::OK);
    assert_eq!(connect(2).open("x", false, false), status::OK);
    bob.0.close();
    // The last node leaves the lockspace asynchronously, so poll until the lockspace is gone.
    while connect(2).open("x", false, false) != status::NOT_FOUND {
        std::thread::yield_now();
    }
    // All nodes can recreate the lockspace concurrently, since the lock on its record serializes them.
    let mut makers = [0, 1, 2].map(connect);
    std::thread::scope(|scope| {
        let made = makers.each_mut().map(|maker| scope.spawn(|| maker.open("x", true, true)));
        assert_eq!(made.map(|made| made.join().unwrap()), [status::OK; 3]);
    });
    for maker in &mut makers {
        assert_eq!(connect(1).open("x", false, false), status::OK);
        assert_eq!(release(maker), status::OK);
    }
    while connect(0).open("x", false, false) != status::NOT_FOUND {
        std::thread::yield_now();
    }
}

#[test]
fn a_lockspace_is_known_after_the_death_of_its_master_and_gone_after_that_of_who_made_it() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (nodes, dir) = (runtime.block_on(TestCluster::start(3)), tempfile::tempdir().unwrap());
    let connect = |at: usize| TestClient::connect(&runtime, &nodes.handles[at], dir.path());
    // Node 3 opens the lockspaces first, so it masters their records. It is the only member of the lockspace "own".
    assert_eq!(connect(2).open("shared", true, false), status::OK);
    assert_eq!(connect(2).open("own", true, false), status::OK);
    assert_eq!(connect(0).open("shared", true, false), status::OK);
    runtime.block_on(nodes.endpoints[2].close());
    let members =
        [member(1, 1, MemberState::Alive), member(2, 1, MemberState::Alive), member(3, 1, MemberState::Down)];
    nodes.handles[..2].iter().for_each(|handle| handle.view(Epoch(2), members.to_vec()));
    assert_eq!(connect(1).open("shared", false, false), status::OK);
    assert_eq!(connect(1).open("own", false, false), status::NOT_FOUND);
}

#[test]
fn a_circle_over_two_nodes_that_nobody_breaks_is_seen_from_each_of_three() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (nodes, dir) = (runtime.block_on(TestCluster::start(3)), tempfile::tempdir().unwrap());
    let [mut ann, mut bob, mut eve] =
        [0, 1, 2].map(|at| TestClient::start(&runtime, &nodes.handles[at], dir.path()));
    // Without transactions the detector sees no deadlock, since each lock could belong to another thread.
    let hold = |program: &mut TestClient, name| {
        let (tag, lkid) = program.request(name, Mode::EX, Flags::NONE, 0, 0);
        assert_eq!(program.completion_status(tag), status::OK);
        lkid
    };
    let [held, other] = [hold(&mut ann, "a"), hold(&mut bob, "b")];
    let found_cycles = |program: &mut TestClient| {
        let tag = program.0.calls.next_tag();
        let reply = program.0.calls.call(tag, Operation::Waits(())).unwrap();
        assert_eq!(reply.silent, Vec::<u32>::new());
        let output = reply.waits.into_iter().map(|wait| (wait.waiter.unwrap(), wait.blocker.unwrap()));
        let mut output: Vec<_> = output.map(|(w, b)| (w.node, w.name, b.node, b.granted)).collect();
        output.sort();
        output
    };
    let (waits, _) = ann.request("b", Mode::EX, Flags::NONE, 0, 0);
    // The blocking callback comes from the master, so once it arrives the request is queued there.
    assert_eq!(bob.wait_for_blocking(), other);
    assert_eq!(found_cycles(&mut eve), []);
    bob.request("a", Mode::PR, Flags::NONE, 0, 0);
    assert_eq!(ann.wait_for_blocking(), held);
    let ex = Some(Mode::EX as u32);
    let expected = [(1, b"b".to_vec(), 2, ex), (2, b"a".to_vec(), 1, ex)];
    for program in [&mut ann, &mut bob, &mut eve] {
        assert_eq!(found_cycles(program), expected);
    }
    bob.call(Operation::Unlock(wire::Unlock { lkid: other, ..wire::Unlock::default() }));
    assert_eq!(ann.completion_status(waits), status::OK);
    assert_eq!(found_cycles(&mut eve), []);
}

#[test]
fn transactions_that_wait_in_a_circle_within_a_node_and_over_two_are_told() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (nodes, dir) = (runtime.block_on(TestCluster::start(2)), tempfile::tempdir().unwrap());
    std::thread::scope(|scope| {
        for (round, places) in [[0, 0], [0, 1]].into_iter().enumerate() {
            let [mut ann, mut bob] =
                places.map(|at: usize| TestClient::start(&runtime, &nodes.handles[at], dir.path()));
            scope.spawn(move || {
                let [first, second] = [format!("a{round}"), format!("b{round}")];
                let old = 2 * round as u64 + 1;
                for (program, name, who) in [(&mut ann, &first, old), (&mut bob, &second, old + 1)] {
                    let (tag, _) = program.request(name, Mode::EX, Flags::NONE, 0, who);
                    assert_eq!(program.completion_status(tag), status::OK);
                }
                ann.request(&second, Mode::EX, Flags::NONE, 0, old);
                let (tag, _) = bob.request(&first, Mode::EX, Flags::NONE, 0, old + 1);
                assert_eq!(bob.completion_status(tag), status::DEADLOCK);
            });
        }
    });
}
