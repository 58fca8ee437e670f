//! A terminal that a program has passed to another node. It takes the modes that are set on its substitute there, so it does the
//! echoing and line editing, and sends the signals.

use super::messages::Passed;
use crate::blocking::on_thread;
use crate::peer::{Answer, Call, Event, Handle, Resource};
use crate::sys::{self, Setting};
use crate::wire::{Descriptor, Operation, Reply, TerminalState};
use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use rustix::event::PollFlags;
use rustix::fs::{self, FileType, OFlags};
use rustix::io::{Errno, Result};
use rustix::termios::{self, LocalModes, SpecialCodeIndex};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::sync::watch;

const INPUT_BYTES_MAX: usize = 4_096;
/// How often the size is checked, and whether the program has come to the foreground.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Equal for descriptors that can share a substitute.
#[derive(PartialEq, Eq, Hash)]
pub struct TerminalKey(u64, u64, OFlags);

impl TerminalKey {
    /// Fails for anything but a terminal. May block.
    pub fn of(fd: &OwnedFd) -> Result<TerminalKey> {
        let stat = fs::fstat(fd)?;
        let is_terminal =
            FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice && termios::isatty(fd);
        // Only the master of a pseudo-terminal has a packet mode.
        if !is_terminal || Setting::PACKET_MODE.get(fd).is_ok() {
            return Err(Errno::NOTTY);
        }
        Ok(TerminalKey(stat.st_dev, stat.st_ino, fs::fcntl_getfl(fd)? & OFlags::RWMODE))
    }
}

pub struct Terminal {
    handle: Handle,
    /// Shares `O_NONBLOCK` with the program, so reads and writes need a thread.
    passed: Arc<Passed>,
    program: i32,
    size: Mutex<Vec<u8>>,
    /// The modes from before the first change.
    first_modes: Mutex<Option<Vec<u8>>>,
    wants_input: watch::Sender<bool>,
}

impl Terminal {
    pub fn start(handle: Handle, passed: Arc<Passed>, program: i32) -> Result<Arc<Terminal>> {
        let (size, (first_modes, wants_input)) = (Setting::SIZE.get(passed.fd())?.into(), Default::default());
        let terminal = Arc::new(Terminal { handle, passed, program, size, first_modes, wants_input });
        terminal.handle.spawn(terminal.handle.insert(terminal.clone())?, terminal.clone().pump());
        Ok(terminal)
    }

    pub fn describe(&self) -> Result<Descriptor> {
        let fd = self.passed.fd();
        let state = TerminalState {
            modes: Setting::MODES.get(fd)?,
            size: Setting::SIZE.get(fd)?,
            wants_input: false,
        };
        Ok(Descriptor {
            terminal: Some(self.handle.id.0),
            flags: fs::fcntl_getfl(fd)?.bits(),
            state,
            pipe: None,
        })
    }

    pub async fn send_size(&self) -> Result<()> {
        let has_changed = Setting::SIZE.get(self.passed.fd())? != *self.size.lock();
        if has_changed { self.send(Vec::new()).await } else { Ok(()) }
    }

    /// The connection may have ended before the substitute was created.
    pub async fn close_if_orphaned(self: Arc<Self>) {
        if self.send(Vec::new()).await.is_err() {
            self.handle.clone().close().await;
        }
    }

    async fn send(&self, input: Vec<u8>) -> Result<()> {
        let size = Setting::SIZE.get(self.passed.fd())?;
        let state = TerminalState { size: size.clone(), ..TerminalState::default() };
        self.handle.call(Operation::Terminal(state), input.into()).await?;
        *self.size.lock() = size;
        Ok(())
    }

    /// Ends when the terminal hangs up.
    async fn pump(self: Arc<Self>) -> Result<()> {
        let (fd, mut wants_input) = (self.passed.fd(), self.wants_input.subscribe());
        let is_readable = fs::fcntl_getfl(fd)? & OFlags::RWMODE != OFlags::WRONLY;
        loop {
            let _ = wants_input.wait_for(|wants| *wants).await;
            self.send_size().await?;
            if !is_readable || !self.is_in_foreground() {
                tokio::time::sleep(CHECK_INTERVAL).await;
            } else if sys::poll_now(fd, PollFlags::IN).is_empty() {
                let _ = tokio::time::timeout(CHECK_INTERVAL, sys::ready(fd, Interest::READABLE)).await;
            } else {
                self.send(self.read().await?).await?;
            }
        }
    }

    /// False once the keys are for the shell: the program has exited, or is a background job on this terminal.
    fn is_in_foreground(&self) -> bool {
        let stat = std::fs::read(format!("/proc/{}/stat", self.program)).unwrap_or_default();
        let stat = String::from_utf8_lossy(&stat);
        let fields = Vec::from_iter(stat.rsplit(')').next().unwrap_or_default().split_whitespace());
        let [_, _, group, _, controlling, foreground, ..] = fields[..] else { return false };
        let is_another = |device| device != fs::makedev(5, 0) && controlling.parse() != Ok(device);
        group == foreground || fs::fstat(self.passed.fd()).is_ok_and(|stat| is_another(stat.st_rdev))
    }

    /// Nothing if another reader was quicker.
    async fn read(&self) -> Result<Vec<u8>> {
        let (passed, at_once) = (self.passed.clone(), Event::default());
        at_once.set();
        let read = move || {
            let mut input = Vec::with_capacity(INPUT_BYTES_MAX);
            if rustix::io::read(passed.fd(), rustix::buffer::spare_capacity(&mut input))? == 0 {
                let modes = termios::tcgetattr(passed.fd())?;
                let edits_lines = modes.local_modes.contains(LocalModes::ICANON);
                input.extend(edits_lines.then_some(modes.special_codes[SpecialCodeIndex::VEOF]));
            }
            Ok(input)
        };
        match on_thread(&at_once, read).await {
            Err(Errno::AGAIN | Errno::INTR) => Ok(Vec::new()),
            result => result,
        }
    }

    async fn write(&self, mut output: Bytes) -> Result<()> {
        while !output.is_empty() {
            let (passed, rest) = (self.passed.clone(), output.clone());
            match on_thread(&Event::default(), move || rustix::io::write(passed.fd(), &rest)).await {
                Err(Errno::AGAIN) => sys::ready(self.passed.fd(), Interest::WRITABLE).await?,
                written => output.advance(written?),
            }
        }
        Ok(())
    }

    fn set_modes(&self, modes: &[u8]) -> Result<()> {
        let fd = self.passed.fd();
        self.first_modes.lock().get_or_insert(Setting::MODES.get(fd)?);
        Setting::MODES.set(fd, modes)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        if let Some(modes) = self.first_modes.get_mut().as_ref().filter(|_| self.handle.peer.lost.is_set()) {
            let _ = Setting::MODES.set(self.passed.fd(), modes);
        }
    }
}

impl Resource for Terminal {
    fn answer(self: Arc<Self>, call: Call) -> Answer {
        Box::pin(async move {
            let Operation::Terminal(state) = call.operation else { return Err(Errno::PROTO) };
            self.wants_input.send_replace(state.wants_input);
            if !state.modes.is_empty() {
                self.set_modes(&state.modes)?;
            }
            self.write(call.data).await.map(|()| Reply::default())
        })
    }
}
