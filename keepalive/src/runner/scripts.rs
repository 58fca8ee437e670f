//! Asks a service to stop, also if its server runs behind start scripts.
//!
//! A shell does not pass a signal on to its commands, so they get it from here. The children of any other program are
//! left to it: a server such as PostgreSQL stops its workers in an order of its own.

use super::processes::{self, PROCFS};
use rustix::process::{Pid, Signal, getpid};
use std::fs;

/// A shell that is missing here only delays the signal until that shell has exited, or the stop timeout is logged.
const SHELLS: [&str; 12] =
    ["sh", "ash", "bash", "busybox", "dash", "fish", "ksh", "ksh93", "mksh", "tcsh", "yash", "zsh"];

fn is_shell(pid: Pid) -> bool {
    let program = fs::read_link(format!("{PROCFS}/{pid}/exe")).unwrap_or_default();
    let name = program.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    SHELLS.contains(&name.trim_end_matches(" (deleted)"))
}

fn catches(pid: Pid, signal: Signal) -> bool {
    let mask = processes::status_field(pid, "SigCgt").and_then(|mask| u64::from_str_radix(&mask, 16).ok());
    mask.is_some_and(|mask| mask & (1 << (signal.as_raw() - 1)) != 0)
}

/// One stop of a service: which processes have been asked, so that none is asked twice.
#[derive(Default)]
pub struct StopRequests {
    asked: Vec<Pid>,
    /// The commands of scripts that trap the signal, and that may therefore stop them in their own way.
    deferred: Vec<(Pid, Signal)>,
}

impl StopRequests {
    /// Signals a process and, if it is a shell, the commands that it runs.
    pub fn ask(&mut self, pid: Pid, signal: Signal) {
        if self.asked.contains(&pid) {
            return;
        }
        let commands = if is_shell(pid) { processes::children(pid) } else { Vec::new() };
        let is_caught = catches(pid, signal);
        // A process that survives another signal without handling it still gets SIGTERM as an orphan.
        if is_caught || signal == Signal::TERM {
            self.asked.push(pid);
        }
        processes::signal(pid, signal);
        processes::signal(pid, Signal::CONT);
        // Shells catch SIGINT without a trap, and expect that a terminal has sent it to their commands too.
        if is_caught && signal != Signal::INT {
            self.deferred.extend(commands.into_iter().map(|command| (command, signal)));
        } else {
            commands.into_iter().for_each(|command| self.ask(command, signal));
        }
    }

    /// Signals the commands that their scripts have not stopped. A shell runs no trap while it waits for a foreground
    /// command.
    pub fn ask_deferred(&mut self) {
        while let Some((pid, signal)) = self.deferred.pop() {
            if processes::is_descendant(pid) {
                self.ask(pid, signal);
            }
        }
    }

    /// Signals the processes whose parents have exited: with the signal that was deferred for them, or else SIGTERM.
    pub fn ask_orphans(&mut self) {
        for pid in processes::children(getpid()).into_iter().filter(|pid| !processes::is_of_check(*pid)) {
            let deferred = self.deferred.iter().position(|(command, _)| *command == pid);
            let signal = deferred.map_or(Signal::TERM, |at| self.deferred.remove(at).1);
            self.ask(pid, signal);
        }
    }
}
