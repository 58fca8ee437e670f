//! Drives a program on a pseudo-terminal as a user would: types keys and reads the screen.
//!
//! Invariant: each wait consumes the output up to its match, so the next wait sees only later output.

use crate::{Cluster, sleep_for};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Stdio};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Timeout for expected output, generous for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);
/// The prompt of [`Terminal::shell`]: the parts before and after the last command's status.
const PROMPT: [&str; 2] = ["@<", ">@ "];

/// ^C.
pub const INTERRUPT: &str = "\u{3}";
/// ^D.
pub const END: &str = "\u{4}";
/// ^Z.
pub const SUSPEND: &str = "\u{1a}";

/// Output not consumed yet, and whether it has ended.
type OutputBuffer = Arc<(Mutex<(String, bool)>, Condvar)>;

/// A terminal, and the program whose controlling terminal it is.
pub struct Terminal {
    master: Arc<OwnedFd>,
    child: Child,
    screen: OutputBuffer,
    /// The thread that reads the output, and the socket whose closing stops it.
    reader: Option<(UnixStream, JoinHandle<()>)>,
}

impl Terminal {
    /// `command` on node `k`, on a terminal of 24 rows and 80 columns.
    pub fn start(cluster: &Cluster, k: u32, command: &[&str]) -> Terminal {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let master = openpt(flags).expect("a terminal");
        unlockpt(&master).expect("unlockpt");
        set_size(&master, 24, 80);
        let slave = ioctl_tiocgptpeer(&master, flags).expect("its other side");
        let copy = || Stdio::from(slave.try_clone().expect("a descriptor"));
        let mut session = std::process::Command::new("setsid");
        let ssi = cluster.command(k, command);
        session.args(["--ctty", "--wait"]).arg(ssi.get_program()).args(ssi.get_args());
        session.envs(ssi.get_envs().filter_map(|(name, value)| Some((name, value?)))).env("TERM", "xterm");
        // An interactive shell would cut the user's history to its own default length.
        session.env("HISTFILE", "");
        let child = session.stdin(copy()).stdout(copy()).stderr(copy()).spawn().expect("setsid starts");
        let (master, screen) = (Arc::new(master), OutputBuffer::default());
        let (ours, theirs) = UnixStream::pair().expect("a socket pair");
        let (shown, on) = (master.clone(), screen.clone());
        let thread = std::thread::spawn(move || show(&shown, &theirs, &on));
        Terminal { master, child, screen, reader: Some((ours, thread)) }
    }

    /// An interactive bash on node `k` with job control, at its first prompt.
    pub fn bash(cluster: &Cluster, k: u32) -> Terminal {
        Terminal::shell(cluster, k, "$?", &["bash", "--norc", "--noprofile", "--noediting", "-i"])
    }

    /// An interactive shell on node `k`, at its first prompt. `status` is its prompt syntax for the last exit status.
    pub fn shell(cluster: &Cluster, k: u32, status: &str, command: &[&str]) -> Terminal {
        let prompt = format!("PS1={}{status}{}", PROMPT[0], PROMPT[1]);
        let mut terminal = Terminal::start(cluster, k, &[&["env", &prompt], command].concat());
        terminal.prompt();
        terminal
    }

    /// Types these keys.
    pub fn keys(&self, keys: &str) {
        rustix::io::write(&self.master, keys.as_bytes()).expect("the terminal takes keys");
    }

    /// Types a line.
    pub fn line(&self, line: &str) {
        self.keys(&format!("{line}\r"));
    }

    /// Waits until the screen shows `text`, and returns the output before it.
    pub fn shows(&mut self, text: &str) -> String {
        let (screen, changed) = &*self.screen;
        let mut seen = screen.lock().expect("nobody panics with it");
        let start = Instant::now();
        loop {
            if let Some(at) = seen.0.find(text) {
                let before = seen.0[..at].to_owned();
                seen.0.drain(..at + text.len());
                return before;
            }
            let left = TIMEOUT.checked_sub(start.elapsed()).filter(|_| !seen.1);
            let Some(left) = left else { panic!("the screen does not show {text:?}, but {:?}", seen.0) };
            seen = changed.wait_timeout(seen, left).expect("nobody panics with it").0;
        }
    }

    /// Waits for the shell's next prompt. Returns the output before it, and the last command's status.
    pub fn prompt(&mut self) -> (String, i32) {
        let shown = self.shows(PROMPT[0]);
        let status = self.shows(PROMPT[1]);
        (shown, status.parse().expect("a status"))
    }

    /// Types a line and waits for the next prompt. Returns the command's output and status.
    pub fn run(&mut self, line: &str) -> (String, i32) {
        self.line(line);
        self.shows("\n");
        let (shown, status) = self.prompt();
        (shown.replace('\r', "").trim().to_owned(), status)
    }

    /// Resizes the terminal.
    pub fn resize(&self, rows: u16, columns: u16) {
        set_size(&self.master, rows, columns);
    }

    /// Exits the shell and then closes the terminal, so that only background jobs are left in its session.
    pub fn exit(mut self) {
        self.line("exit");
        assert!(self.ends(), "the shell did not end within {TIMEOUT:?}");
    }

    /// Closes the terminal, and waits for the program to exit on the hang-up.
    pub fn hang_up(mut self) {
        assert!(self.close(), "the program did not end within {TIMEOUT:?} of the hang-up");
    }

    /// True if the program ended by itself.
    fn close(&mut self) -> bool {
        if let Some((ours, thread)) = self.reader.take() {
            drop(ours);
            let _ = thread.join();
        }
        // Close the last descriptor of the master.
        if let Ok(null) = std::fs::File::open("/dev/null") {
            self.master = Arc::new(null.into());
        }
        if self.ends() {
            return true;
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
        false
    }

    /// Waits for the program to exit; false on timeout.
    fn ends(&mut self) -> bool {
        let start = Instant::now();
        while let Ok(None) = self.child.try_wait() {
            if start.elapsed() > TIMEOUT {
                return false;
            }
            sleep_for(Duration::from_millis(5));
        }
        true
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.close();
    }
}

fn set_size(master: &OwnedFd, rows: u16, columns: u16) {
    let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    tcsetwinsize(master, size).expect("a size");
}

fn show(master: &OwnedFd, until: &UnixStream, screen: &OutputBuffer) {
    let mut buffer = [0; 4096];
    loop {
        let mut watched = [PollFd::new(master, PollFlags::IN), PollFd::new(until, PollFlags::IN)];
        let waited = poll(&mut watched, None).is_ok();
        if !waited || !watched[1].revents().is_empty() {
            return;
        }
        // EIO: the slave side is closed.
        let length = rustix::io::read(master, &mut buffer).unwrap_or(0);
        let mut seen = screen.0.lock().expect("nobody panics with it");
        seen.0.push_str(&String::from_utf8_lossy(&buffer[..length]));
        seen.1 = length == 0;
        screen.1.notify_all();
        if seen.1 {
            return;
        }
    }
}
