//! A model of the kernel's FUSE client, with a socket in the place of `/dev/fuse`. It keeps names, attributes and
//! pages for as long as the mount allows, so a missing invalidation gives a stale result.

mod pages;

use crate::Client;
use crate::mount::{Mount, ProcessAccess};
use fuse::abi::{self, opcode};
use fuse::{NegotiatedParams, ReceiveOutcome, Session, open_flags};
use parking_lot::Mutex;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::Instant;

/// The size of a direct read, and of the read-ahead.
const READ_BYTES: u64 = 32 << 10;
const WRITE_BYTES_MAX: u32 = 64 << 10;
/// The distance between the journal's slots, which is the same in all builds.
const SLOT_BYTES: usize = 32 << 20;
const NOTIFY_RETRIEVE: i32 = 5;
const NOTIFY_REPLY: u32 = 41;
/// Marks a read or a write that bypasses the pages.
const HAS_LOCK_OWNER: u32 = 2;

static KERNELS: Mutex<Vec<Weak<Kernel>>> = Mutex::new(Vec::new());

/// Must run whenever the runtime is idle, because virtual time would not wait for a socket.
pub fn deliver_replies() {
    KERNELS.lock().iter().filter_map(Weak::upgrade).for_each(|kernel| drop(kernel.state()));
}

/// Carries out the notifications that have just been sent and that block their sender.
pub async fn await_notifications() {
    let kernels = Vec::from_iter(KERNELS.lock().iter().filter_map(Weak::upgrade));
    let sent = Vec::from_iter(kernels.iter().map(|kernel| std::mem::take(&mut kernel.state().blocking)));
    for (kernel, notifications) in kernels.iter().zip(sent) {
        for notification in notifications {
            match notification {
                Notification::Pages(ino, range) => kernel.invalidate(ino, range).await,
                Notification::Name(parent, name) => {
                    let _directory = kernel.lock_inode(parent).await;
                    kernel.state().names.remove(&name);
                }
            }
        }
    }
}

enum Notification {
    Pages(u64, std::ops::Range<u64>),
    Name(u64, String),
}

type Answer = Result<Vec<u8>, Errno>;

#[derive(Clone, Copy)]
pub struct Descriptor {
    pub ino: u64,
    handle: u64,
    pub flags: u32,
    is_direct: bool,
    /// The caller of its writes and page faults.
    pub thread: u32,
}

#[derive(Default)]
struct Inode {
    size: u64,
    mtime: (u64, u64),
    valid_until: Option<Instant>,
    pages: BTreeMap<u64, pages::Page>,
    /// A reply that an invalidation has overtaken is not cached.
    invalidations: u64,
    changing: Arc<tokio::sync::Mutex<()>>,
    /// The handles with a shared mapping. A write-back names any of them.
    mappers: Vec<u64>,
}

impl Inode {
    fn invalidate_attributes(&mut self) {
        (self.valid_until, self.invalidations) = (None, self.invalidations + 1);
    }
}

struct State {
    daemon: Option<(OwnedFd, Session)>,
    journal: File,
    last_unique: u64,
    unread: Vec<Vec<u8>>,
    unanswered: BTreeMap<u64, oneshot::Sender<Answer>>,
    inodes: BTreeMap<u64, Inode>,
    /// The root's names, each with its inode and the end of its validity.
    names: BTreeMap<String, (u64, Instant)>,
    blocking: Vec<Notification>,
    /// The daemon reads no requests.
    is_stalled: bool,
    buffer: Vec<u8>,
}

/// Two fields of 32 bits. The model treats all of the protocol's structures as words of 64 bits.
pub fn pair(first: u32, second: u32) -> u64 {
    u64::from(first) | u64::from(second) << 32
}

pub fn word(bytes: &[u8], index: usize) -> u64 {
    u64::from_le_bytes(*bytes[index * 8..].first_chunk().unwrap())
}

fn request(pid: u32, code: u32, unique: u64, ino: u64, arguments: &[u64], data: &[u8]) -> Vec<u8> {
    let length = size_of::<abi::InHeader>() + size_of_val(arguments) + data.len();
    let header = [pair(length as u32, code), unique, ino, 0, pid.into()];
    let words = Vec::from_iter(header.iter().chain(arguments).map(|word| word.to_le_bytes()));
    [words.as_flattened(), data].concat()
}

impl State {
    fn inode(&mut self, ino: u64) -> &mut Inode {
        self.inodes.entry(ino).or_default()
    }

    fn send(&mut self, request: Vec<u8>) {
        let Some((device, session)) = self.daemon.as_ref().filter(|_| !self.is_stalled) else {
            return self.unread.push(request);
        };
        rustix::io::write(device, &request).unwrap();
        assert_eq!(session.receive().unwrap(), ReceiveOutcome::Request);
    }

    fn receive(&mut self) {
        while let Some((device, _)) = &self.daemon
            && let Ok(length) = rustix::io::read(device, &mut self.buffer[..])
        {
            let body = self.buffer[size_of::<abi::OutHeader>()..length].to_vec();
            match (word(&self.buffer, 1), (word(&self.buffer, 0) >> 32) as i32) {
                (0, abi::NOTIFY_INVAL_INODE) => {
                    let (ino, start, length) = (word(&body, 0), word(&body, 1), word(&body, 2));
                    self.inode(ino).invalidate_attributes();
                    let range = start..if length == 0 { u64::MAX } else { start + length };
                    self.blocking.extend((!range.is_empty()).then_some(Notification::Pages(ino, range)));
                }
                (0, abi::NOTIFY_INVAL_ENTRY) => {
                    let name =
                        String::from_utf8_lossy(&body[size_of::<abi::InvalEntryOut>()..body.len() - 1]);
                    self.blocking.push(Notification::Name(word(&body, 0), name.into()));
                }
                (0, NOTIFY_RETRIEVE) => self.send(request(0, NOTIFY_REPLY, word(&body, 0), 0, &[0; 5], &[])),
                (unique, _) if unique == 0 || unique & abi::UNIQUE_INTERRUPT != 0 => {}
                (unique, error) => {
                    let answer = if error == 0 { Ok(body) } else { Err(Errno::from_raw_os_error(-error)) };
                    let _ = self.unanswered.remove(&unique).expect("a request has one reply").send(answer);
                }
            }
        }
    }

    /// The journal as the next daemon is to find it.
    fn copy_journal(&self) -> File {
        let (copy, length) =
            (File::from(fuse::new_journal().unwrap()), self.journal.metadata().unwrap().len());
        copy.set_len(length).unwrap();
        let mut end = 0;
        while let Ok(start) = seek(&self.journal, SeekFrom::Data(end)) {
            end = seek(&self.journal, SeekFrom::Hole(start)).unwrap();
            let mut bytes = vec![0; (end - start) as usize];
            self.journal.read_exact_at(&mut bytes, start).unwrap();
            copy.write_all_at(&bytes, start).unwrap();
        }
        // A socket cannot tell a session which requests have been answered, so those get an impossible length.
        for slot in (0..length).step_by(SLOT_BYTES) {
            let mut header = [0; 16];
            copy.read_exact_at(&mut header, slot).unwrap();
            if !self.unanswered.contains_key(&word(&header, 1)) {
                copy.write_all_at(&u32::MAX.to_le_bytes(), slot).unwrap();
            }
        }
        copy
    }
}

/// One boot of a node.
pub struct Kernel {
    state: Mutex<State>,
    /// Before Linux 6.6, every reader uses the pages. Nor does an invalidation wait for a write-back that has begun.
    is_old: bool,
}

impl Kernel {
    pub fn boot(is_old: bool) -> Arc<Kernel> {
        let (daemon, last_unique, unread, unanswered, inodes, names, blocking, is_stalled) =
            Default::default();
        let (journal, buffer) = (fuse::new_journal().unwrap().into(), vec![0; 2 * READ_BYTES as usize]);
        let state = Mutex::new(State {
            daemon,
            journal,
            last_unique,
            unread,
            unanswered,
            inodes,
            names,
            blocking,
            is_stalled,
            buffer,
        });
        let kernel = Arc::new(Kernel { state, is_old });
        KERNELS.lock().push(Arc::downgrade(&kernel));
        kernel
    }

    /// Applies the notifications first, since a real one has taken effect when its write(2) returns.
    fn state(&self) -> parking_lot::MutexGuard<'_, State> {
        let mut state = self.state.lock();
        state.receive();
        state
    }

    /// Has a new daemon take over the mount.
    pub fn attach(&self, client: Client, processes: Option<Arc<dyn ProcessAccess>>) {
        let (own, device) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::NONBLOCK, None).unwrap();
        let mut state = self.state();
        let journal = Some(Arc::new(state.journal.try_clone().unwrap().into()));
        let config = fuse::Config { journal, max_write: WRITE_BYTES_MAX, ..crate::fuse_config() };
        let lacking = if self.is_old { abi::init_flags::DIRECT_IO_ALLOW_MMAP } else { 0 };
        let agreed =
            NegotiatedParams { minor: 40, flags: config.flags & !lacking, max_write: WRITE_BYTES_MAX };
        let mount = Arc::new(match processes {
            Some(processes) => Mount::with_processes(client, tokio::runtime::Handle::current(), processes),
            None => Mount::new(client, tokio::runtime::Handle::current()),
        });
        let session = Session::adopt(device, Some(agreed), mount, config).unwrap();
        while session.receive().unwrap() == ReceiveOutcome::Request {}
        state.daemon = Some((own, session));
        std::mem::take(&mut state.unread).into_iter().for_each(|request| state.send(request));
    }

    /// For a daemon that is being killed. Some of its tasks run on, so it loses both the device and the journal.
    pub fn detach(&self) {
        let mut state = self.state();
        state.journal = state.copy_journal();
        state.daemon = None;
    }

    async fn call(&self, code: u32, ino: u64, arguments: &[u64], data: &[u8]) -> Answer {
        self.call_from(0, code, ino, arguments, data).await
    }

    /// The request is queued at once.
    pub fn call_from(
        &self,
        pid: u32,
        code: u32,
        ino: u64,
        arguments: &[u64],
        data: &[u8],
    ) -> impl Future<Output = Answer> + use<> {
        let ((done, answer), mut state) = (oneshot::channel(), self.state());
        state.last_unique += 2;
        let unique = state.last_unique;
        state.unanswered.insert(unique, done);
        tracing::debug!(unique, code, ino, ?arguments, "FUSE request");
        state.send(request(pid, code, unique, ino, arguments, data));
        async move {
            let answer: Answer = answer.await.unwrap_or(Err(Errno::NOTCONN));
            tracing::debug!(unique, answer = ?answer.as_ref().map(Vec::len), "FUSE reply");
            answer
        }
    }

    /// Keeps the daemon from reading requests for a while, as a busy machine does.
    pub fn stall(self: &Arc<Self>, time: Duration) {
        let kernel = self.clone();
        self.state().is_stalled = true;
        tokio::spawn(async move {
            tokio::time::sleep(time).await;
            let mut state = kernel.state();
            state.is_stalled = false;
            std::mem::take(&mut state.unread).into_iter().for_each(|request| state.send(request));
        });
    }

    async fn lock_inode(&self, ino: u64) -> OwnedMutexGuard<()> {
        let changing = self.state().inode(ino).changing.clone();
        changing.lock_owned().await
    }

    async fn change(&self, code: u32, ino: u64, arguments: &[u64], data: &[u8]) -> Vec<u8> {
        let _alone = self.lock_inode(ino).await;
        let answer = self.call(code, ino, arguments, data).await;
        self.state().inode(ino).invalidate_attributes();
        answer.unwrap_or_else(|errno| panic!("request {code} for inode {ino} fails: {errno}"))
    }

    async fn opened(&self, ino: u64, flags: i32, reply: &[u8]) -> Descriptor {
        let granted = word(reply, 1) as u32;
        if granted & open_flags::KEEP_CACHE == 0 {
            self.invalidate(ino, 0..u64::MAX).await;
        }
        let is_direct = granted & open_flags::DIRECT_IO != 0;
        Descriptor { ino, handle: word(reply, 0), flags: flags as u32, is_direct, thread: 0 }
    }

    /// All names are in the root. ESTALE makes the call start over.
    pub async fn open(&self, name: &str, flags: i32) -> Descriptor {
        loop {
            // The check of the permissions needs the attributes.
            self.size(fuse::ROOT_ID).await;
            let Some(ino) = self.look_up(name).await else { continue };
            match self.call(opcode::OPEN, ino, &[flags as u64], &[]).await {
                Err(Errno::STALE) => _ = self.state().names.remove(name),
                reply => return self.opened(ino, flags, &reply.unwrap()).await,
            }
        }
    }

    /// `None` after ESTALE.
    async fn look_up(&self, name: &str) -> Option<u64> {
        if let Some(&(ino, _)) = self.state().names.get(name).filter(|(_, until)| Instant::now() < *until) {
            return Some(ino);
        }
        let _directory = self.lock_inode(fuse::ROOT_ID).await;
        let entry = self.call(opcode::LOOKUP, fuse::ROOT_ID, &[], format!("{name}\0").as_bytes()).await;
        (entry != Err(Errno::STALE)).then(|| self.add_name(name, &entry.unwrap()))
    }

    fn add_name(&self, name: &str, entry: &[u8]) -> u64 {
        let (ino, valid) = (word(entry, 0), Duration::new(word(entry, 2), word(entry, 4) as u32));
        assert_ne!(ino, 0, "{name} is missing");
        self.state().names.insert(name.into(), (ino, Instant::now() + valid));
        ino
    }

    pub async fn create(&self, name: &str) -> Descriptor {
        let (flags, text) = (libc::O_WRONLY | libc::O_CREAT | libc::O_EXCL, format!("{name}\0"));
        let reply = self
            .change(opcode::CREATE, fuse::ROOT_ID, &[pair(flags as u32, 0o644), 0], text.as_bytes())
            .await;
        self.opened(self.add_name(name, &reply), flags, &reply[size_of::<abi::Entry>()..]).await
    }

    pub async fn rename(&self, from: &str, to: &str) {
        self.change(opcode::RENAME, fuse::ROOT_ID, &[fuse::ROOT_ID], format!("{from}\0{to}\0").as_bytes())
            .await;
        let names = &mut self.state().names;
        let (_replaced, moved) = (names.remove(to), names.remove(from));
        names.extend(moved.map(|entry| (to.into(), entry)));
    }

    /// Also ends the descriptor's mapping.
    pub async fn close(&self, Descriptor { ino, handle, flags, .. }: Descriptor) -> Result<(), Errno> {
        self.unmap(ino, handle).await;
        let flushed = self.call(opcode::FLUSH, ino, &[handle, 0, 1], &[]).await;
        self.call(opcode::RELEASE, ino, &[handle, flags.into(), 0], &[]).await.unwrap();
        flushed.map(drop)
    }

    /// Only the daemon reports a failed write-back, because a real kernel may have told another descriptor.
    pub async fn fsync(&self, file: Descriptor) -> Result<(), Errno> {
        self.write_and_wait(file.ino, 0..u64::MAX).await;
        self.call(opcode::FSYNC, file.ino, &[file.handle, 0], &[]).await.map(drop)
    }

    pub async fn flock(&self, Descriptor { ino, handle, .. }: Descriptor, kind: i32) {
        let arguments = [handle, handle, 0, i64::MAX as u64, kind as u64, 1];
        self.call(opcode::SETLKW, ino, &arguments, &[]).await.unwrap();
    }

    pub async fn truncate(&self, file: Descriptor, size: u64) {
        const SIZE_AND_HANDLE: u64 = 1 << 3 | 1 << 6;
        let arguments = [SIZE_AND_HANDLE, file.handle, size, 0, 0, 0, 0, 0, 0, 0, 0];
        self.change(opcode::SETATTR, file.ino, &arguments, &[]).await;
        self.invalidate(file.ino, 0..u64::MAX).await;
    }

    /// The kernel sends the size that it knows as the offset, which may be out of date.
    pub async fn append(&self, file: Descriptor, data: &[u8]) {
        let size = self.state().inode(file.ino).size;
        self.write(file, size, data).await.unwrap()
    }

    pub async fn size(&self, ino: u64) -> u64 {
        let invalidations = match self.state().inode(ino) {
            inode if inode.valid_until > Some(Instant::now()) => return inode.size,
            inode => inode.invalidations,
        };
        let reply = self.call(opcode::GETATTR, ino, &[0, 0], &[]).await.unwrap();
        let (size, mtime) = (word(&reply, 3), (word(&reply, 6), word(&reply, 8) >> 32));
        let has_changed = match self.state().inode(ino) {
            inode if inode.invalidations != invalidations => false,
            inode => {
                inode.invalidate_attributes();
                inode.valid_until =
                    Some(Instant::now() + Duration::new(word(&reply, 0), word(&reply, 1) as u32));
                (std::mem::replace(&mut inode.size, size), std::mem::replace(&mut inode.mtime, mtime))
                    != (size, mtime)
            }
        };
        if has_changed {
            self.invalidate(ino, 0..u64::MAX).await;
        }
        size
    }
}
