//! The processes of the simulated job, and the requests that their system calls make.

use crate::model::{DIRECTORY, KIND_MASK, REGULAR, ROOT};
use crate::mount::ProcessAccess;
use crate::mount::jobs::{BUFFER_BYTES, Command, IOCTL};
use crate::sim::mounts::kernel::{Kernel, pair, word};
use crate::sim::world::World;
use fuse::abi::{self, opcode};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

pub const KEEPER: u32 = 10;
pub const RANK: u32 = 11;

/// A procfs with one container.
pub fn procfs() -> Arc<dyn ProcessAccess> {
    let files = [("1/ns/pid", ""), ("10/ns/pid", ""), ("10/task/10", ""), ("10/status", "NStgid:\t10\t1\n")];
    let access = crate::sim::mounts::procfs::with(&files);
    let _ = std::os::unix::fs::symlink(KEEPER.to_string(), access.procfs().join(RANK.to_string()));
    access
}

#[derive(Clone, Copy)]
pub struct Open {
    pub ino: u64,
    handle: u64,
    flags: u64,
}

#[derive(Clone)]
pub struct Process {
    pub world: Arc<World>,
    pub kernel: Arc<Kernel>,
    pub pid: u32,
    /// Counts the requests of all processes.
    pub steps: watch::Sender<u64>,
    pub is_recovered: Arc<Mutex<bool>>,
}

impl Process {
    async fn call(
        &self,
        code: u32,
        ino: u64,
        arguments: &[u64],
        data: impl AsRef<[u8]>,
    ) -> Result<Vec<u8>, Errno> {
        self.steps.send_modify(|steps| *steps += 1);
        let pid = if [opcode::LOOKUP, opcode::RELEASE].contains(&code) { 0 } else { self.pid };
        let answer = self.kernel.call_from(pid, code, ino, arguments, data.as_ref()).await;
        assert!(
            !(pid == RANK && answer.is_ok() && *self.is_recovered.lock()),
            "the old run writes after the recovery"
        );
        answer
    }

    /// The inode and its kind.
    async fn lookup(&self, directory: u64, name: &str) -> Option<(u64, u32)> {
        let entry = self.call(opcode::LOOKUP, directory, &[], format!("{name}\0")).await.ok()?;
        Some((word(&entry, 0), (word(&entry, 12) >> 32) as u32 & KIND_MASK)).filter(|(ino, _)| *ino != 0)
    }

    pub async fn mkdir(&self, directory: u64, name: &str) -> Result<u64, Errno> {
        Ok(word(&self.call(opcode::MKDIR, directory, &[0o755], format!("{name}\0")).await?, 0))
    }

    pub async fn unlink(&self, directory: u64, name: &str) -> Result<(), Errno> {
        self.call(opcode::UNLINK, directory, &[], format!("{name}\0")).await.map(drop)
    }

    pub async fn create(&self, directory: u64, name: &str, flags: i32) -> Result<Open, Errno> {
        let reply = self
            .call(opcode::CREATE, directory, &[pair(flags as u32, 0o644), 0], format!("{name}\0"))
            .await?;
        Ok(Open {
            ino: word(&reply, 0),
            handle: word(&reply[size_of::<abi::Entry>()..], 0),
            flags: flags as u64,
        })
    }

    pub async fn open(&self, ino: u64, flags: i32) -> Result<Open, Errno> {
        Ok(Open {
            ino,
            handle: word(&self.call(opcode::OPEN, ino, &[flags as u64], "").await?, 0),
            flags: flags as u64,
        })
    }

    pub async fn close(&self, file: Open) {
        self.call(opcode::RELEASE, file.ino, &[file.handle, file.flags, 0], "").await.unwrap();
    }

    async fn write(&self, file: Open, offset: u64, data: &[u8]) -> Result<Vec<u8>, Errno> {
        self.call(
            opcode::WRITE,
            file.ino,
            &[file.handle, offset, pair(data.len() as u32, 2), 1, file.flags],
            data,
        )
        .await
    }

    pub async fn sync(&self) -> Result<(), Errno> {
        self.call(opcode::GETXATTR, ROOT, &[0], "system.ssi.sync.0\0").await.map(drop)
    }

    /// Returns the paths of the conflicts.
    pub async fn command(
        &self,
        file: Open,
        command: Command,
        arguments: &[String],
    ) -> Result<Vec<String>, Errno> {
        let fields = format!("{}\0{}\0\0", command as u8, arguments.join("\0"));
        let head = [file.handle, pair(0, IOCTL), 0, pair(fields.len() as u32, BUFFER_BYTES as u32)];
        let reply = self.call(opcode::IOCTL, file.ino, &head, fields).await?;
        let text = String::from_utf8_lossy(&reply[16..]);
        assert_ne!(word(&reply, 0), 3, "the check has missed a conflict: {text:?}");
        tracing::info!("{command:?}: {text:?}");
        Ok(text.split('\0').filter(|field| field.starts_with('/')).map(String::from).collect())
    }

    pub async fn recover(self, anchor: u64, kept: Vec<String>) -> Vec<String> {
        let file = self.open(anchor, libc::O_RDONLY).await.unwrap();
        loop {
            match self.command(file, Command::Recover, &kept).await {
                Err(Errno::AGAIN) => tokio::time::sleep(Duration::from_millis(100)).await,
                result => {
                    self.close(file).await;
                    return result.expect("the recovery fails");
                }
            }
        }
    }
}

/// Changes a tree with so few names that they are used again and again. Many of its calls fail.
pub struct Rank {
    pub process: Process,
    top: u64,
    /// It stays open across saves.
    held: Option<Open>,
}

impl Rank {
    pub fn new(process: Process, top: u64) -> Rank {
        Rank { process, top, held: None }
    }

    fn choose<T: Copy>(&self, all: &[T]) -> T {
        all[self.process.world.below(all.len() as u64) as usize]
    }

    /// A directory, a name in it, and what has that name.
    async fn place(&self) -> (u64, &'static str, Option<(u64, u32)>) {
        let (mut directory, mut name) = (self.top, self.choose(&["a", "b", "c", "d", "e"]));
        loop {
            match self.process.lookup(directory, name).await {
                Some((ino, DIRECTORY)) if self.choose(&[true, false]) => {
                    (directory, name) = (ino, self.choose(&["a", "b"]))
                }
                found => return (directory, name, found),
            }
        }
    }

    pub async fn work(&mut self, changes: u32) {
        for _ in 0..changes {
            let _ = self.change().await;
        }
    }

    async fn change(&mut self) -> Result<Vec<u8>, Errno> {
        let (process, (directory, name, found)) = (self.process.clone(), self.place().await);
        let (offset, value) =
            (self.choose(&[0, 0, 50, 30_000, 262_000, 600_000, 1_100_000]), 1 + process.world.below(127));
        let data = vec![value as u8; self.choose(&[10, 300, 40_000])];
        let flags = self.choose(&[libc::O_RDWR, libc::O_WRONLY, libc::O_WRONLY | libc::O_APPEND]);
        let set = |ino, valid| {
            let (process, mode) = (&process, pair(0, 0o600 | value as u32 & 0o66));
            async move {
                process
                    .call(opcode::SETATTR, ino, &[valid, 0, offset, 0, 0, value, 0, 0, mode, 0, 0], "")
                    .await
            }
        };
        let file = match (process.world.below(16), found, self.held) {
            (0 | 1, _, Some(held)) => return process.write(held, offset, &data).await,
            (2, _, Some(held)) => {
                return process.call(opcode::FALLOCATE, held.ino, &[held.handle, offset, 9_000, 3], "").await;
            }
            (3..=7, None, _) => return process.mkdir(directory, name).await.map(|_| Vec::new()),
            (3, Some((ino, REGULAR)), _) => return set(ino, 1 << 3).await,
            (4, Some((ino, _)), _) => return set(ino, self.choose(&[1, 1 << 5])).await,
            (5, Some((ino, _)), _) => {
                return process.call(opcode::SETXATTR, ino, &[3, 0], format!("user.a\0{value:03}")).await;
            }
            (6..=9, Some(_), _) => {
                let (parent, to, _) = self.place().await;
                return process
                    .call(
                        opcode::RENAME2,
                        directory,
                        &[parent, self.choose(&[0, 0, 2])],
                        format!("{name}\0{to}\0"),
                    )
                    .await;
            }
            (_, Some((_, DIRECTORY)), _) => {
                return process.call(opcode::RMDIR, directory, &[], format!("{name}\0")).await;
            }
            (10, Some((ino, _)), _) => {
                let (parent, to, _) = self.place().await;
                return process.call(opcode::LINK, parent, &[ino], format!("{to}\0")).await;
            }
            (11, Some(_), _) => return process.unlink(directory, name).await.map(|()| Vec::new()),
            (12, ..) | (_, None, _) => process.create(directory, name, flags | libc::O_TRUNC).await?,
            (_, Some((ino, _)), _) => process.open(ino, flags).await?,
        };
        let written = process.write(file, offset, &data).await;
        if let Some(closed) = if self.choose(&[true, false]) { self.held.replace(file) } else { Some(file) } {
            process.close(closed).await;
        }
        written
    }

    /// Appends to an old or a new file, and returns its inode.
    pub async fn append_somewhere(&self, data: &[u8]) -> Option<u64> {
        let ((directory, name, _), access) =
            (self.place().await, self.choose(&[libc::O_WRONLY, libc::O_RDWR]));
        let file = self.process.create(directory, name, access | libc::O_APPEND).await.ok()?;
        self.process.write(file, 0, data).await.unwrap();
        self.process.close(file).await;
        Some(file.ino)
    }

    pub async fn exit(self) {
        if let Some(held) = self.held {
            self.process.close(held).await;
        }
    }
}
