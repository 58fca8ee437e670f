//! A single-node fixture: a supervisor, its `ssi-init`, and the test in the role of `ssid`.

use base::{FrameReader, Incarnation, NodeId, PidRegions, encode_frame};
use pm::init::InitConfig;
use pm::wire::init::{FromInit, Hello, HelloReply, InitReport, Request, ToInit, VERSION};
use pm::wire::{Credentials, Signal, StartedTask, StatusChange, StreamOffset, TaskFailure, TaskId, TaskSpec};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use std::collections::VecDeque;
use std::io::{IoSliceMut, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// No wait in these tests lasts longer.
pub const DEADLINE: Duration = Duration::from_secs(20);
pub const KEY: [u8; 32] = [9; 32];

pub struct Node {
    keeper: Child,
    pub config: InitConfig,
    _directory: tempfile::TempDir,
}

/// The options of a test node; the default is a small one without FUSE.
pub struct NodeOptions {
    pub region: u32,
    pub fuse: bool,
    pub user_namespace: bool,
}

impl Default for NodeOptions {
    fn default() -> NodeOptions {
        NodeOptions { region: 16_384, fuse: false, user_namespace: false }
    }
}

pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

impl Node {
    /// `None`, with a message on stderr, if this machine lacks a prerequisite.
    pub fn start(request: NodeOptions) -> Option<Node> {
        if let Some(missing) = missing_prerequisite(&request) {
            eprintln!("skipped: {missing}");
            return None;
        }
        let directory = tempfile::tempdir().unwrap();
        let dir = directory.path();
        std::fs::create_dir(dir.join("admin")).unwrap();
        let config = InitConfig {
            node: NodeId(1),
            hostname: "testnode".into(),
            state_dir: dir.into(),
            init_socket: dir.join("init.sock"),
            admin_socket: dir.join("admin/admin.sock"),
            binary: PathBuf::from(env!("CARGO_BIN_EXE_pm-test-init")),
            quick: Some(PathBuf::from(env!("CARGO_BIN_EXE_pm-test-init"))),
            commands: vec!["onnode".into()],
            regions: PidRegions::new(request.region).unwrap(),
            fs_mount: request.fuse.then(|| "/ssi".into()),
            cluster_proc: request.fuse,
            setuid_stub: true,
            cluster: "test".into(),
            key: KEY,
            incarnation: Incarnation(5),
        };
        std::fs::write(dir.join("config"), config.encode()).unwrap();
        let mut command = if is_root() && !request.user_namespace {
            Command::new(&config.binary)
        } else {
            let mut unshare = Command::new("unshare");
            unshare.args(["--user", "--map-root-user", "--"]).arg(&config.binary);
            unshare
        };
        let keeper = command.arg(dir.join("config")).stdin(Stdio::piped()).spawn();
        let mut node = Node { keeper: keeper.unwrap(), config, _directory: directory };
        let deadline = Instant::now() + DEADLINE;
        while UnixStream::connect(&node.config.init_socket).is_err() {
            if let Some(status) = node.keeper.try_wait().unwrap() {
                panic!("ssi-init exited before it listened: {status}");
            }
            assert!(Instant::now() < deadline, "ssi-init does not listen");
            pause();
        }
        Some(node)
    }

    pub fn daemon(&self) -> Daemon {
        Daemon::connect(&self.config.init_socket, false)
    }

    /// Waits for the supervisor to exit, and returns the exit code of `ssi-init`.
    pub fn ended(&mut self) -> Option<i32> {
        // wait() would close stdin, which makes the supervisor kill `ssi-init`.
        let held = self.keeper.stdin.take();
        let code = self.keeper.wait().unwrap().code();
        drop(held);
        code
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        drop(self.keeper.stdin.take());
        let _ = self.keeper.wait();
    }
}

/// The delay between two polls of a condition that raises no event.
pub fn pause() {
    let _ = rustix::event::poll(&mut [], Some(&rustix::event::Timespec { tv_sec: 0, tv_nsec: 2_000_000 }));
}

/// The test's connection to `ssi-init`, in the role of `ssid`.
pub struct Daemon {
    stream: UnixStream,
    reader: FrameReader,
    backlog: VecDeque<FromInit>,
    pub welcome: HelloReply,
    pub descriptors: Vec<OwnedFd>,
}

impl Daemon {
    pub fn connect(path: &std::path::Path, data: bool) -> Daemon {
        let stream = UnixStream::connect(path).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        let mut daemon = Daemon {
            stream,
            reader: FrameReader::default(),
            backlog: VecDeque::new(),
            welcome: HelloReply::default(),
            descriptors: Vec::new(),
        };
        daemon.send_request(None, Request::Hello(Hello { version: VERSION, data }));
        daemon.receive_descriptors();
        let Some(InitReport::Welcome(welcome)) = daemon.next().report else { panic!("no welcome") };
        daemon.welcome = welcome;
        assert_eq!(daemon.welcome.descriptors as usize, daemon.descriptors.len());
        daemon
    }

    fn receive_descriptors(&mut self) {
        let mut bytes = [0; 4096];
        let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(8))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut slices = [IoSliceMut::new(&mut bytes)];
        let got =
            rustix::net::recvmsg(&self.stream, &mut slices, &mut control, RecvFlags::CMSG_CLOEXEC).unwrap();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(fds) = message {
                self.descriptors.extend(fds);
            }
        }
        self.reader.push(&bytes[..got.bytes]);
    }

    pub fn send_request(&mut self, task: Option<TaskId>, request: Request) {
        self.send(task, Some(request));
    }

    /// Sends a message. One without a request stands for a request of a newer version.
    pub fn send(&mut self, task: Option<TaskId>, request: Option<Request>) {
        self.stream.write_all(&encode_frame(&ToInit { task, request_id: 7, request })).unwrap();
    }

    fn next(&mut self) -> FromInit {
        if let Some(message) = self.backlog.pop_front() {
            return message;
        }
        self.receive()
    }

    fn receive(&mut self) -> FromInit {
        loop {
            if let Some(message) = self.reader.next().unwrap() {
                return message;
            }
            let mut bytes = [0; 65_536];
            let n = self.stream.read(&mut bytes).expect("ssi-init says something in time");
            assert!(n > 0, "ssi-init hung up");
            self.reader.push(&bytes[..n]);
        }
    }

    /// Waits for the next report that `wanted` accepts. Other reports stay queued.
    pub fn wait_for<T>(&mut self, mut wanted: impl FnMut(&FromInit) -> Option<T>) -> T {
        for n in 0..self.backlog.len() {
            if let Some(found) = wanted(&self.backlog[n]) {
                self.backlog.remove(n);
                return found;
            }
        }
        loop {
            let message = self.receive();
            if let Some(found) = wanted(&message) {
                return found;
            }
            self.backlog.push_back(message);
        }
    }

    /// Spawns a task, and waits for its start or failure.
    pub fn spawn(&mut self, index: u32, spec: TaskSpec) -> Result<StartedTask, TaskFailure> {
        let id = task(index);
        self.send_request(Some(id), Request::Spawn(Box::new(spec)));
        self.wait_for(|message| match (&message.report, message.task) {
            (Some(InitReport::Started(started)), Some(of)) if of == id => Some(Ok(started.clone())),
            (Some(InitReport::Failed(failed)), Some(of)) if of == id => Some(Err(failed.clone())),
            _ => None,
        })
    }

    pub fn change(&mut self, index: u32) -> StatusChange {
        let id = task(index);
        self.wait_for(|message| match (&message.report, message.task) {
            (Some(InitReport::Changed(change)), Some(of)) if of == id => Some(change.clone()),
            _ => None,
        })
    }

    /// Reads a task's output stream from offset `from` to its end, acknowledging each chunk.
    pub fn output(&mut self, index: u32, stream: u32, from: u64) -> Vec<u8> {
        let (id, mut all, mut ended) = (task(index), Vec::new(), false);
        while !ended {
            let chunk = self.chunk(index, stream);
            let expected = from + all.len() as u64;
            assert!(chunk.offset <= expected, "a gap before {}", chunk.offset);
            let known = (expected - chunk.offset) as usize;
            all.extend_from_slice(chunk.data.get(known..).unwrap_or_default());
            ended = chunk.end;
            let offset = from + all.len() as u64 + u64::from(ended);
            self.send_request(Some(id), Request::Acknowledge(StreamOffset { stream, offset }));
        }
        all
    }

    pub fn chunk(&mut self, index: u32, stream: u32) -> pm::wire::Chunk {
        let id = task(index);
        self.wait_for(|message| match (&message.report, message.task) {
            (Some(InitReport::Output(chunk)), Some(of)) if of == id && chunk.stream == stream => {
                Some(chunk.clone())
            }
            _ => None,
        })
    }

    /// Output up to the end of a line.
    pub fn line(&mut self, index: u32, stream: u32) -> String {
        let mut line = Vec::new();
        while line.last() != Some(&b'\n') {
            line.extend(self.chunk(index, stream).data);
        }
        String::from_utf8(line).unwrap()
    }

    pub fn run(&mut self, index: u32, spec: TaskSpec) -> (u32, String) {
        self.spawn(index, spec).unwrap();
        let output = self.output(index, pm::wire::STDOUT, 0);
        (self.change(index).wait_status, String::from_utf8_lossy(&output).into_owned())
    }

    pub fn signal(&mut self, signal: Signal) -> u32 {
        self.send_request(None, Request::Signal(signal));
        self.wait_for(|message| match message.report {
            Some(InitReport::Errno(errno)) if message.request_id == 7 => Some(errno),
            _ => None,
        })
    }
}

pub fn task(index: u32) -> TaskId {
    // The test is always root in the node's namespace.
    TaskId { home: 1, session: 42, index, uid: 0 }
}

pub fn spec(argv: &[&str]) -> TaskSpec {
    TaskSpec {
        argv: argv.iter().map(|arg| arg.as_bytes().to_vec().into()).collect(),
        env: vec!["PATH=/usr/bin:/bin:/usr/sbin:/sbin".into(), "LC_ALL=C".into()],
        cwd: b"/tmp".to_vec(),
        umask: 0o22,
        credentials: Some(Credentials::default()),
        limits: vec![pm::wire::ResourceLimit { resource: 4, soft: 0, hard: u64::MAX }],
        ..TaskSpec::default()
    }
}

pub fn shell(script: &str) -> TaskSpec {
    spec(&["sh", "-c", script])
}

/// What an ordinary user may lack to run ssi-init.
fn missing_prerequisite(request: &NodeOptions) -> Option<&'static str> {
    if is_root() && !request.user_namespace {
        return None;
    }
    let program = std::env::current_exe().unwrap();
    let probe = Command::new("unshare").args(["-Urmpf", "--mount-proc", "test", "-x"]).arg(program).output();
    if !probe.is_ok_and(|probe| probe.status.success()) {
        return Some("needs a user namespace that can reach this program");
    }
    let fuse = std::fs::File::options().read(true).write(true).open("/dev/fuse");
    (request.fuse && fuse.is_err()).then_some("needs access to /dev/fuse")
}
