//! A fake daemon that serves admin requests from a fixed node table and a list of transitions that the test controls.

use admin::wire::{
    ApiNodeState, Change, ChangeCause, ChangeRequest, ErrorKind, Node, NodeState, Request, RequestKind,
    Response, TRANSITIONS_MAX, TableChange, Transition, TransitionsRequest, View,
};
use base::codec::ServiceHello;
use base::{FrameReader, encode_frame};
use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

/// The oldest retained transition.
const OLDEST: u64 = 3;

/// The daemon's transitions, and the requests that it has received.
#[derive(Default)]
struct DaemonState {
    steps: Vec<Transition>,
    change_requests: Vec<String>,
    /// Open connections, kept so that the test can cut them.
    open: Vec<UnixStream>,
    waiters: usize,
}

/// A node's state directory, served by the fake daemon.
pub struct FakeDaemon {
    dir: tempfile::TempDir,
    state: Arc<(Mutex<DaemonState>, Condvar)>,
}

impl FakeDaemon {
    /// A state directory whose daemon is not running.
    pub fn stopped() -> FakeDaemon {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("node.toml"), "").unwrap();
        std::fs::create_dir(dir.path().join("run")).unwrap();
        let known = DaemonState { steps: first_steps(), ..DaemonState::default() };
        FakeDaemon { dir, state: Arc::new((Mutex::new(known), Condvar::new())) }
    }

    /// A running daemon.
    pub fn start() -> FakeDaemon {
        let daemon = FakeDaemon::stopped();
        daemon.listen();
        daemon
    }

    /// Starts serving the admin socket.
    pub fn listen(&self) {
        let listener = UnixListener::bind(self.dir.path().join("run/admin.sock")).unwrap();
        let known = Arc::clone(&self.state);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                known.0.lock().unwrap().open.push(stream.try_clone().unwrap());
                let known = Arc::clone(&known);
                std::thread::spawn(move || serve(stream, &known));
            }
        });
    }

    /// Removes the socket and cuts every connection.
    pub fn disconnect_all(&self) {
        std::fs::remove_file(self.dir.path().join("run/admin.sock")).unwrap();
        for stream in self.state.0.lock().unwrap().open.drain(..) {
            let _ = stream.shutdown(std::net::Shutdown::Both);
        }
    }

    /// The value for `SSI_DIR`.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Appends a transition and wakes the waiters.
    pub fn push(&self, changes: Vec<Change>) {
        let mut known = self.state.0.lock().unwrap();
        let number = known.steps.last().unwrap().number + 1;
        known.steps.push(Transition { number, at_ms: number * 1_000, changes });
        self.state.1.notify_all();
    }

    /// Blocks until a client is waiting for a transition.
    pub fn wait_for_a_waiter(&self) {
        let limit = Duration::from_secs(20);
        let known = self.state.0.lock().unwrap();
        let (known, ended) =
            self.state.1.wait_timeout_while(known, limit, |known| known.waiters == 0).unwrap();
        assert!(!ended.timed_out(), "nobody waits");
        drop(known);
    }

    /// The change and stop requests received, as debug text.
    pub fn change_requests(&self) -> Vec<String> {
        self.state.0.lock().unwrap().change_requests.clone()
    }
}

/// A change of a node's state.
pub fn change(node: u32, from: ApiNodeState, to: ApiNodeState, cause: ChangeCause) -> Change {
    Change {
        node,
        from: from as i32,
        to: to as i32,
        cause: cause as i32,
        text: format!("text {node}"),
        name: format!("node{node}"),
    }
}

fn first_steps() -> Vec<Transition> {
    let one = |number, changes| Transition { number, at_ms: number * 1_000, changes };
    vec![
        one(3, vec![change(3, ApiNodeState::NeverUp, ApiNodeState::Up, ChangeCause::Started)]),
        one(4, vec![change(3, ApiNodeState::Up, ApiNodeState::Stalled, ChangeCause::Stalled)]),
        one(5, vec![change(0, ApiNodeState::None, ApiNodeState::None, ChangeCause::Voters)]),
        one(
            6,
            vec![
                change(3, ApiNodeState::Stalled, ApiNodeState::Down, ChangeCause::Failed),
                change(5, ApiNodeState::Down, ApiNodeState::Up, ChangeCause::Started),
            ],
        ),
        one(7, vec![change(5, ApiNodeState::Up, ApiNodeState::Shutdown, ChangeCause::Drained)]),
    ]
}

fn view(epoch: u64) -> View {
    let node = |id: u32, name: &str, state: NodeState, incarnation: u64| Node {
        id,
        name: name.into(),
        control_address: format!("10.0.0.{id}:7100"),
        cpus: 8,
        memory_bytes: 1 << 34,
        speed: 100,
        state: state as i32,
        incarnation,
        voter: id <= 2,
        draining: id == 5,
        ..Node::default()
    };
    let nodes = vec![
        node(1, "one", NodeState::Up, 3),
        node(2, "two", NodeState::Up, 5),
        node(3, "three", NodeState::Down, 4),
        node(4, "four", NodeState::Down, 0),
        node(5, "five", NodeState::Up, 9),
    ];
    View { epoch, cluster: "blue".into(), master: 1, nodes, pid_region: 16_384, ..View::default() }
}

fn serve(mut stream: UnixStream, known: &(Mutex<DaemonState>, Condvar)) {
    let mut reader = FrameReader::default();
    let Some(hello) = next::<ServiceHello>(&mut stream, &mut reader) else { return };
    assert_eq!(hello.service, "admin");
    while let Some(request) = next::<Request>(&mut stream, &mut reader) {
        let answer = reply_to(request.ask.unwrap(), known);
        if stream.write_all(&encode_frame(&answer)).is_err() {
            return;
        }
    }
}

fn next<M: prost::Message + Default>(stream: &mut impl Read, reader: &mut FrameReader) -> Option<M> {
    loop {
        if let Some(message) = reader.next().unwrap() {
            return Some(message);
        }
        let mut buffer = [0; 4096];
        match stream.read(&mut buffer) {
            Ok(0) => return None,
            Ok(n) => reader.push(&buffer[..n]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(_) => return None,
        }
    }
}

fn reply_to(ask: RequestKind, known: &(Mutex<DaemonState>, Condvar)) -> Response {
    match ask {
        RequestKind::Nodes(()) => {
            let epoch = known.0.lock().unwrap().steps.last().unwrap().number;
            Response { view: Some(view(epoch)), local: 2, quorum: true, ..Response::default() }
        }
        RequestKind::Transitions(wanted) => transitions(wanted, known),
        RequestKind::Change(ChangeRequest { wish: Some(TableChange::Drain(wish)) }) if wish.node == 2 => {
            Response { error: "not yours".into(), why: ErrorKind::NotPermitted as i32, ..Response::default() }
        }
        RequestKind::Change(_) | RequestKind::Stop(()) => {
            known.0.lock().unwrap().change_requests.push(format!("{ask:?}"));
            Response::default()
        }
        other => panic!("nobody asks {other:?}"),
    }
}

fn transitions(wanted: TransitionsRequest, known: &(Mutex<DaemonState>, Condvar)) -> Response {
    if wanted.after > 0 && wanted.after + 1 < OLDEST {
        return Response { error: "gone".into(), why: ErrorKind::TooOld as i32, ..Response::default() };
    }
    let until = Instant::now() + Duration::from_millis(wanted.wait_ms.into());
    let mut inner = known.0.lock().unwrap();
    inner.waiters += usize::from(wanted.wait_ms > 100);
    known.1.notify_all();
    // Return two at a time, so that the client has to paginate.
    let steps: Vec<Transition> = loop {
        let all = inner.steps.iter();
        let steps: Vec<Transition> = match wanted.before {
            0 => all.filter(|step| step.number > wanted.after).take(2).cloned().collect(),
            before => {
                let all: Vec<&Transition> = all.filter(|step| step.number < before).collect();
                all[all.len().saturating_sub(2)..].iter().map(|step| (*step).clone()).collect()
            }
        };
        let left = until.saturating_duration_since(Instant::now());
        if !steps.is_empty() || left.is_zero() {
            break steps;
        }
        inner = known.1.wait_timeout(inner, left).unwrap().0;
    };
    inner.waiters -= usize::from(wanted.wait_ms > 100);
    assert!(steps.len() <= TRANSITIONS_MAX as usize);
    Response { transitions: steps, ..Response::default() }
}
