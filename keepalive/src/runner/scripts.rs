//! Asks a service to stop, also if its server runs behind start scripts.
//!
//! A shell does not pass a signal on to its commands, so they get it from here. The children of any other program are
//! left to it: a server such as PostgreSQL stops its workers in an order of its own.

use super::pid_file::read_small_file;
use super::processes::{self, PROCFS};
use rustix::process::{Pid, Signal, getpid};
use std::fs;

/// A shell that is missing here only delays the signal until that shell has exited, or the stop timeout is logged.
const SHELLS: [&str; 12] =
    ["sh", "ash", "bash", "busybox", "dash", "fish", "ksh", "ksh93", "mksh", "tcsh", "yash", "zsh"];

/// These block SIGINT and SIGQUIT, because they expect that a terminal has sent them to their command too.
const USER_SWITCHERS: [&str; 2] = ["runuser", "su"];

fn runs_one_of(pid: Pid, programs: &[&str]) -> bool {
    let program = fs::read_link(format!("{PROCFS}/{pid}/exe")).unwrap_or_default();
    let name = program.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    programs.contains(&name.trim_end_matches(" (deleted)"))
}

/// True if a signal is in one of the masks of a process's `status` file.
fn is_in_mask(pid: Pid, mask: &str, signal: Signal) -> bool {
    let mask = processes::status(pid).mask(mask);
    mask.is_some_and(|mask| mask & (1 << (signal.as_raw() - 1)) != 0)
}

/// Whether a bash runs a loop and has no trap. It catches SIGINT with or without a trap, so only its script tells.
fn is_loop_without_trap(shell: Pid) -> bool {
    const SCRIPT_BYTES_MAX: u64 = 1 << 20;
    let own = |name: &str| fs::read(format!("{PROCFS}/{shell}/{name}")).ok();
    let script = || match own("cmdline")?.split(|byte| *byte == 0).collect::<Vec<_>>()[..] {
        [_, b"-c", command, ..] => Some(command.to_vec()),
        // bash keeps its script open as this descriptor.
        _ => Some(read_small_file(format!("{PROCFS}/{shell}/fd/255").as_ref(), SCRIPT_BYTES_MAX).ok()?.0),
    };
    // These variables bring in further code.
    let is_plain = |environment: Vec<u8>| {
        !environment
            .split(|byte| *byte == 0)
            .any(|entry| entry.starts_with(b"BASH_ENV=") || entry.starts_with(b"BASH_FUNC_"))
    };
    runs_one_of(shell, &["bash"])
        && own("environ").is_some_and(is_plain)
        && script().is_some_and(|script| loops_without_trap(&String::from_utf8_lossy(&script)))
}

/// False also if the script may run code from elsewhere, which could set a trap.
fn loops_without_trap(script: &str) -> bool {
    let code = script.lines().filter(|line| !line.trim_start().starts_with('#'));
    let words = code.flat_map(|line| {
        line.split(|letter: char| letter.is_whitespace() || ";&|(){}`'\"\\".contains(letter))
    });
    let has_one_of = |wanted: &[&str]| words.clone().any(|word| wanted.contains(&word));
    has_one_of(&["while", "until", "for"]) && !has_one_of(&["trap", "source", ".", "eval"])
}

/// A shell that may outlive the stop signal without having a trap for it.
struct Script {
    shell: Pid,
    signal: Signal,
    /// The commands that have been asked to stop.
    commands: Vec<Pid>,
}

/// One stop of a service: which processes have been asked, so that none is asked twice.
#[derive(Default)]
pub struct StopRequests {
    asked: Vec<Pid>,
    /// The commands of scripts that trap the signal, and that may therefore stop them in their own way.
    deferred: Vec<(Pid, Signal)>,
    scripts: Vec<Script>,
}

impl StopRequests {
    /// Signals a process and, if it is a shell, the commands that it runs.
    pub fn ask(&mut self, pid: Pid, signal: Signal) {
        if self.asked.contains(&pid) {
            return;
        }
        let is_shell = runs_one_of(pid, &SHELLS);
        let is_withheld = runs_one_of(pid, &USER_SWITCHERS)
            && [Signal::INT, Signal::QUIT].contains(&signal)
            && is_in_mask(pid, "SigBlk", signal);
        let commands = if is_shell || is_withheld { processes::children(pid) } else { Vec::new() };
        let is_caught = is_in_mask(pid, "SigCgt", signal);
        // A process that survives another signal without handling it still gets SIGTERM as an orphan.
        if is_caught || is_withheld || signal == Signal::TERM {
            self.asked.push(pid);
        }
        processes::signal(pid, signal);
        processes::signal(pid, Signal::CONT);
        // Shells catch SIGINT without a trap, and expect that a terminal has sent it to their commands too.
        if is_caught && signal != Signal::INT {
            self.deferred.extend(commands.into_iter().map(|command| (command, signal)));
            return;
        }
        if is_shell && signal != Signal::TERM {
            if (is_caught && !is_loop_without_trap(pid)) || is_in_mask(pid, "SigCgt", Signal::TERM) {
                self.scripts.push(Script { shell: pid, signal, commands: commands.clone() });
            } else {
                // It has no trap. bash would go on to its next command, after SIGQUIT or a SIGINT that was handled.
                processes::signal(pid, Signal::TERM);
            }
        }
        commands.into_iter().for_each(|command| self.ask(command, signal));
    }

    /// Ends the scripts that have started new commands since the stop signal, and signals those commands. bash goes on
    /// after a command has handled SIGINT. From outside that looks like a trap at work, so the caller allows time first.
    pub fn end_continuing_scripts(&mut self) {
        for mut script in std::mem::take(&mut self.scripts) {
            if !processes::is_descendant(script.shell) {
                continue;
            }
            let mut new = processes::children(script.shell);
            new.retain(|command| !script.commands.contains(command));
            if !new.is_empty() {
                processes::signal(script.shell, Signal::TERM);
            }
            new.iter().for_each(|command| self.ask(*command, script.signal));
            script.commands.extend(new);
            self.scripts.push(script);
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
