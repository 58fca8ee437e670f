//! The bare physical path of a figure: what is left when nobody authenticates, numbers or repeats anything.

use super::{of_process, read_whole};
use crate::Error;
use crate::areas::own_path;
use base::{NodeId, PidRegions};
use fuse::{
    Attr, EntryOut, Errno, Filesystem, MountOptions, Operation, ROOT_ID, Request, Session, open_flags,
};
use pm::sys::notify::{Listener, Response};
use rustix::process::test_kill_process;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Puts this process under the least of all filters: one instruction, "allow".
pub(super) fn allow_all() -> Result<(), Error> {
    let (code, operand) = (libc::BPF_RET as u16, libc::SECCOMP_RET_ALLOW);
    rustix::thread::set_no_new_privs(true)?;
    pm::sys::seccomp::install(&[pm::filter::Instruction { code, when_true: 0, when_false: 0, operand }])?;
    Ok(())
}

/// Median time of kill(pid, 0) for a foreign pid that a thread of this process answers at once, microseconds: what it takes to trap a call.
pub(super) fn trap() -> Result<f64, Error> {
    let (listener, given) = std::sync::mpsc::channel::<Listener>();
    std::thread::spawn(move || {
        let Ok(listener) = given.recv() else { return };
        listener.wake_up_synchronously();
        while let Ok(taken) = listener.receive() {
            let _ = taken.map(|call| listener.respond(call.id, Response::Value(0)));
        }
    });
    let regions = PidRegions::new(16_384).ok_or("no regions")?;
    let program = pm::filter::program(regions, NodeId(1));
    listener.send(pm::sys::seccomp::install(&program)?.into())?;
    of_process(&regions.home(NodeId(2)).start.to_string(), test_kill_process)
}

/// A directory with one file, whatever its name.
struct OneFile {
    /// Whoever knows what is in it.
    elsewhere: Option<Mutex<TcpStream>>,
}

/// What a question and its answer take on the way.
const QUESTION_BYTES: usize = 64;
const ANSWER_BYTES: usize = 300;

impl OneFile {
    fn ask(&self) -> io::Result<()> {
        let Some(elsewhere) = &self.elsewhere else { return Ok(()) };
        let mut elsewhere = elsewhere.lock().map_err(|_| io::ErrorKind::BrokenPipe)?;
        elsewhere.write_all(&[b'?'; QUESTION_BYTES])?;
        elsewhere.read_exact(&mut [0; ANSWER_BYTES])
    }
}

/// Reads a process's `stat` for each question that comes from `address`, until nobody asks any more.
pub(super) fn tell(address: &str) -> Result<f64, Error> {
    let (mut asking, mut told) = (TcpStream::connect(address)?, 0.0);
    asking.set_nodelay(true)?;
    while asking.read_exact(&mut [0; QUESTION_BYTES]).is_ok() {
        let mut answer = [b' '; ANSWER_BYTES];
        if File::open("/proc/self/stat")?.read(&mut answer)? == 0 {
            return Err("stat is empty".into());
        }
        asking.write_all(&answer)?;
        told += 1.0;
    }
    Ok(told)
}

const FILE: u64 = 2;
const CONTENT: [u8; 300] = [b'1'; 300];
const LONG: Duration = Duration::from_secs(3_600);

fn attr(ino: u64) -> Attr {
    let mode = if ino == ROOT_ID { 0o040_755 } else { 0o100_444 };
    Attr { ino, mode, nlink: 1, ..Attr::default() }
}

impl Filesystem for OneFile {
    fn handle(&self, Request { header, operation, reply }: Request) {
        match operation {
            Operation::Lookup { .. } => {
                let (nodeid, attr) = (FILE, attr(FILE));
                let valid = EntryOut { entry_valid: LONG, attr_valid: LONG, ..EntryOut::default() };
                reply.entry(&EntryOut { nodeid, attr, ..valid });
            }
            Operation::GetAttr { .. } => reply.attr(&attr(header.nodeid), LONG),
            Operation::Open { .. } => match self.ask() {
                Ok(()) => reply.opened(1, open_flags::DIRECT_IO),
                Err(_) => reply.error(Errno::IO),
            },
            Operation::Read { size, .. } => reply.data(&CONTENT[..CONTENT.len().min(size as usize)]),
            Operation::Release { .. } => reply.empty(),
            Operation::Forget { .. } | Operation::Interrupt { .. } => reply.none(),
            _ => reply.error(Errno::NOSYS),
        }
    }
}

/// Median time of open, read and close of a file in `dir` that a thread of this process answers for, microseconds: at once, or when another process
/// has read such a file (`away`). In a mount namespace of its own.
pub(super) fn served(dir: &Path, away: bool) -> Result<f64, Error> {
    let elsewhere = if away { Some(Mutex::new(teller()?)) } else { None };
    let device = fuse::mount(dir, "bare", MountOptions::default())?;
    let session =
        Session::adopt(device, None, Arc::new(OneFile { elsewhere }), pm::procfs::session_config())?;
    std::thread::spawn(move || session.run(1));
    read_whole(&dir.join("file").display().to_string())
}

/// A connection to a process that tells: see [`tell`]. It ends with that.
fn teller() -> Result<TcpStream, Error> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?.to_string();
    Command::new(own_path()?).args(["probe", "tell", &address]).stdout(Stdio::null()).spawn()?;
    let (stream, _) = listener.accept()?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
