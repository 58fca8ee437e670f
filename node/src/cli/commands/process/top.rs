//! `ssi top`: a full-screen display of the nodes and their processes, refreshed every few seconds.
//!
//! ```text
//!  Poller (a thread that queries ssid) --Snapshot--> Screen (display state, no I/O) --> draw
//!                              terminal input --Key--^      '--> Action: quit, suspend, kill
//! ```

mod draw;
mod keys;
mod poller;
mod screen;
mod terminal;

use crate::Error;
use crate::cli::commands::CommandResult;
use crate::client::view;
use crate::error::UsageError;
use admin::SocketPaths;
use clap::Args;
use keys::keys;
use pm::client::CaughtSignals;
use poller::Poller;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, Signal, kill_process};
use rustix::termios::isatty;
use screen::{KeyAction, Screen};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use terminal::Terminal;

/// Watch the nodes of the cluster and their processes.
#[derive(Debug, Args)]
#[command(
    after_help = "Keys: arrows, Page Up and Page Down select a process; P, M, T, N sort by CPU, memory, time, pid; n \
        cycles through the nodes; k kills the selected process after confirmation; q quits."
)]
pub struct Top {
    /// Seconds between updates.
    #[arg(long, short, default_value_t = 2.0, value_parser = seconds)]
    delay: f64,
}

fn seconds(text: &str) -> Result<f64, String> {
    let seconds: f64 = text.parse().map_err(|_| "a number of seconds is needed")?;
    if (0.1..=3_600.0).contains(&seconds) { Ok(seconds) } else { Err("0.1 to 3600 seconds".into()) }
}

impl Top {
    /// Runs until the user quits.
    pub fn run(self, dir: Option<&Path>) -> CommandResult {
        let sockets = SocketPaths::find(dir)?;
        // Report an unreachable daemon before switching to the full screen.
        view(&sockets)?;
        if !isatty(std::io::stdin()) || !isatty(std::io::stdout()) {
            return Err(UsageError::NoTerminal.into());
        }
        let signals = CaughtSignals::catch(&CAUGHT)?;
        let poller = Poller::start(sockets.clone(), Duration::from_secs_f64(self.delay))?;
        let mut shown = EventLoop { sockets, signals, poller, screen: Screen::default() };
        let mut terminal = Terminal::open().map_err(Error::step("set up the terminal"))?;
        shown.run(&mut terminal).map(|()| 0)
    }
}

/// The signals that the event loop handles. They include the termination signals, so that the terminal is restored before exit.
const CAUGHT: [i32; 5] = [libc::SIGWINCH, libc::SIGCONT, libc::SIGTERM, libc::SIGHUP, libc::SIGINT];

/// Waits for keys, snapshots and signals, and redraws the screen.
struct EventLoop {
    sockets: SocketPaths,
    signals: CaughtSignals,
    poller: Poller,
    screen: Screen,
}

impl EventLoop {
    fn run(&mut self, terminal: &mut Terminal) -> Result<(), Error> {
        loop {
            terminal
                .show(|size| draw::draw(size, &mut self.screen))
                .map_err(Error::step("write to the terminal"))?;
            let [typed, told, signalled] = self.wait()?;
            if signalled && self.signals.take().into_iter().any(ends) {
                return Ok(());
            }
            if told {
                self.poller.take().into_iter().for_each(|update| self.screen.apply(update));
            }
            if typed && !self.read_keys(terminal)? {
                return Ok(());
            }
        }
    }

    /// Waits for a key, a snapshot or a signal.
    fn wait(&self) -> Result<[bool; 3], Error> {
        let stdin = std::io::stdin();
        let mut fds = [stdin.as_fd(), self.poller.as_fd(), self.signals.as_fd()]
            .map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
        match poll(&mut fds, None) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(fds.map(|fd| !fd.revents().is_empty())),
            Err(errno) => Err(Error::Step { what: "wait for a key".into(), source: errno.into() }),
        }
    }

    /// Handles pending keys. False if the user quits or the terminal is closed.
    fn read_keys(&mut self, terminal: &mut Terminal) -> Result<bool, Error> {
        let mut bytes = [0; 64];
        let length = rustix::io::read(std::io::stdin(), &mut bytes).unwrap_or(0);
        if length == 0 {
            return Ok(false);
        }
        for key in keys(&bytes[..length]) {
            match self.screen.press(key) {
                None => {}
                Some(KeyAction::Quit) => return Ok(false),
                Some(KeyAction::Suspend) => pause(terminal)?,
                Some(KeyAction::Kill { pid, signal }) => {
                    let said = send(&self.sockets, pid, signal);
                    self.screen.set_message(said);
                    self.poller.hurry();
                }
            }
        }
        Ok(true)
    }
}

fn ends(signal: i32) -> bool {
    [libc::SIGTERM, libc::SIGHUP, libc::SIGINT].contains(&signal)
}

/// ^Z: the shell gets its terminal back until `fg`.
fn pause(terminal: &mut Terminal) -> Result<(), Error> {
    let stop = || _ = kill_process(rustix::process::getpid(), Signal::STOP);
    terminal.suspend(stop).map_err(Error::step("set up the terminal again"))
}

/// Sends a signal and returns a status message. On the host the pid means another process, so kill(1) is run inside the cluster.
fn send(sockets: &SocketPaths, pid: u32, signal: Signal) -> String {
    let number = signal.as_raw();
    let done = format!("signal {number} sent to {pid}");
    if sockets.in_view {
        let target = i32::try_from(pid).ok().and_then(Pid::from_raw);
        return match target.map(|pid| kill_process(pid, signal)) {
            Some(Ok(())) => done,
            Some(Err(errno)) => format!("kill {pid}: {}", std::io::Error::from(errno)),
            None => format!("{pid}: no such process"),
        };
    }
    let state = sockets.run_dir.parent().unwrap_or(&sockets.run_dir);
    let ssi = std::env::current_exe().unwrap_or_else(|_| "ssi".into());
    let mut kill = Command::new(ssi);
    kill.arg("--dir").arg(state).args(["shell", "--", "kill", &format!("-{number}"), &pid.to_string()]);
    match kill.stdin(std::process::Stdio::null()).output() {
        Ok(ran) if ran.status.success() => done,
        Ok(ran) => String::from_utf8_lossy(&ran.stderr).trim().to_owned(),
        Err(error) => format!("kill {pid}: {error}"),
    }
}
