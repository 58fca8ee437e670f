//! The pseudo-terminal that a program gets in place of another node's terminal. With `EXTPROC` it leaves input as it is, and
//! reports each change of its modes.

use super::terminal_state::{Modes, RealTerminal};
use crate::peer::{Answer, Call, Event, Handle, Resource};
use crate::sys::{self, Setting};
use crate::wire::{Operation, Reply, TerminalState};
use bytes::Buf;
use rustix::io::{Errno, Result};
use rustix::pty::{OpenptFlags, openpt, unlockpt};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Instant;
use tokio::io::Interest;
use tokio::sync::{Mutex, Notify};

/// More than a pseudo-terminal buffers.
const OUTPUT_BYTES_MAX: usize = 128 << 10;

/// The modes for the real terminal. Turns `EXTPROC` on again if the program has cleared it.
fn modes_of(master: &OwnedFd) -> Result<Modes> {
    let modes = Modes(Setting::MODES.get(master)?);
    if !modes.has_extproc() {
        Setting::MODES.set(master, &modes.clone().with_extproc(true).0)?;
    }
    Ok(modes.with_extproc(false))
}

pub struct Substitute {
    handle: Handle,
    master: OwnedFd,
    created: Instant,
    /// Held while sending, which keeps the order.
    told: Mutex<RealTerminal>,
    opened: Notify,
}

impl Substitute {
    /// It lasts until the program has closed it and `disconnected`, since the same terminal may be passed again.
    pub fn start(handle: Handle, state: &TerminalState, disconnected: Event) -> Result<Arc<Substitute>> {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
        unlockpt(&master)?;
        rustix::io::ioctl_fionbio(&master, true)?;
        Setting::MODES.set(&master, &state.modes)?;
        Setting::SIZE.set(&master, &state.size)?;
        Setting::PACKET_MODE.set(&master, &1i32.to_ne_bytes())?;
        let told = Mutex::new(RealTerminal { modes: modes_of(&master)?, sends_input: false });
        let substitute =
            Arc::new(Substitute { handle, master, created: Instant::now(), told, opened: Notify::new() });
        substitute
            .handle
            .spawn(substitute.handle.insert(substitute.clone())?, substitute.clone().pump(disconnected));
        Ok(substitute)
    }

    pub fn open(&self, flags: u32) -> Result<OwnedFd> {
        self.opened.notify_one();
        sys::open_slave(&self.master, flags)
    }

    async fn pump(self: Arc<Self>, disconnected: Event) -> Result<()> {
        while disconnected.unless(self.opened.notified()).await.is_some() {
            while self.flush().await? {
                let limit = self.told.lock().await.timeout();
                let _ = tokio::time::timeout(limit, sys::ready(&self.master, Interest::READABLE)).await;
            }
        }
        Ok(())
    }

    /// Brings the real terminal up to date. False if the program has closed the substitute.
    pub async fn flush(&self) -> Result<bool> {
        let mut told = self.told.lock().await;
        let (output, is_open) = self.read();
        let wanted = told.wanted(modes_of(&self.master)?, is_open, self.created.elapsed());
        if wanted != *told || !output.is_empty() {
            let (state, output) = (told.change_to(&wanted), wanted.modes.unprocessed(output));
            self.handle.call(Operation::Terminal(state), output.into()).await?;
            *told = wanted;
        }
        Ok(is_open)
    }

    fn read(&self) -> (Vec<u8>, bool) {
        let (mut output, mut packet) = (Vec::new(), [0; 4_096]);
        while output.len() < OUTPUT_BYTES_MAX {
            match rustix::io::read(&self.master, &mut packet) {
                // A packet begins with a status byte.
                Ok(length @ 1..) => output.extend(&packet[1..length]),
                Err(Errno::AGAIN) => break,
                _ => return (output, false),
            }
        }
        (output, true)
    }
}

impl Resource for Substitute {
    fn answer(self: Arc<Self>, mut call: Call) -> Answer {
        Box::pin(async move {
            let Operation::Terminal(state) = call.operation else { return Err(Errno::PROTO) };
            Setting::SIZE.set(&self.master, &state.size)?;
            while !call.data.is_empty()
                && sys::poll_now(&self.master, rustix::event::PollFlags::empty()).is_empty()
            {
                match rustix::io::write(&self.master, &call.data) {
                    Err(Errno::AGAIN) => sys::ready(&self.master, Interest::WRITABLE).await?,
                    written => call.data.advance(written?),
                }
            }
            Ok(Reply::default())
        })
    }
}
