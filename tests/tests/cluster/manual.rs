//! The commands of the README and of the guide run, and print what those pages show.
//!
//! A page's `console` blocks are typed, in order, into one shell on the host. A line that starts with `$ ` is a command, one
//! that starts with `# ` is a command for root, and the lines below it are its output. In the output, `...` stands for any
//! text. If a command's comment says "may differ", so may the numbers in its output.

mod generated;
mod guide;

use ssi_tests::{cannot_run, quoted, run, ssi_binary, time_limit};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

/// Printed after each command, with its exit code.
const DONE: &str = "@done ";
/// Part of the warning that, as Getting started says, `ssirun` may print on a busy machine.
const OCCASIONAL_WARNING: &str = "ranks were let out of a PMI barrier";
/// Part of the warning that depends on where the machine keeps its temporary files.
const TMPFS_WARNING: &str = "is on a tmpfs";

#[derive(Debug, Default)]
struct Step {
    command: String,
    needs_root: bool,
    output: String,
}

fn steps(page: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for block in page.split("```console\n").skip(1) {
        let mut lines = block.lines().take_while(|line| *line != "```");
        while let Some(line) = lines.next() {
            let Some(command) = line.strip_prefix("$ ").or(line.strip_prefix("# ")) else {
                steps.last_mut().expect("a block starts with a command").output += &format!("{line}\n");
                continue;
            };
            let mut command = command.to_owned();
            if command.ends_with("<<'EOF'") {
                let text: Vec<_> = lines.by_ref().take_while(|line| *line != "EOF").collect();
                command += &format!("\n{}\nEOF", text.join("\n"));
            }
            steps.push(Step { command, needs_root: line.starts_with('#'), ..Step::default() });
        }
    }
    steps
}

impl Step {
    fn accepts(&self, printed: &str) -> bool {
        let normal = |text: &str| {
            let varies = |letter: char| letter.is_ascii_digit() && self.command.contains("may differ");
            let mut letters: Vec<char> =
                text.chars().map(|letter| if varies(letter) { '0' } else { letter }).collect();
            letters.dedup_by(|a, b| a == b && (*a == ' ' || varies(*a)));
            String::from_iter(letters)
        };
        let (shown, printed) = (normal(&self.output), normal(printed));
        let mut parts = shown.split("...").collect::<Vec<_>>().into_iter();
        let rest = printed.strip_prefix(parts.next().unwrap());
        let Some(last) = parts.next_back() else { return rest == Some("") };
        let rest = parts.fold(rest, |rest, part| Some(rest?.split_once(part)?.1));
        rest.is_some_and(|rest| rest.ends_with(last))
    }
}

/// A shell in a directory that looks like a checkout after `cargo xtask demo`.
struct Reader {
    _dir: tempfile::TempDir,
    shell: Child,
    /// Cleans up when its input ends, which it also does if the test is killed.
    cleaner: Child,
    lines: Receiver<String>,
}

impl Reader {
    fn start() -> Reader {
        let dir = tempfile::Builder::new().prefix("ssi-t").tempdir().unwrap();
        let ssi = dir.path().join("target/demo/ssi");
        std::fs::create_dir_all(ssi.parent().unwrap()).unwrap();
        // With a local cluster's own timeouts, a busy machine would lose nodes.
        let timeouts = r#"[ "$1 $2" = "cluster up" ] && set -- "$@" --lease=3s --failure-timeout=15s"#;
        std::fs::write(&ssi, format!("#!/bin/sh\n{timeouts}\nexec {} \"$@\"\n", quoted(ssi_binary())))
            .unwrap();
        std::fs::set_permissions(&ssi, PermissionsExt::from_mode(0o755)).unwrap();
        // A page that has failed halfway has left its mount and its cluster.
        let clean = r#"read -r _; umount -cl "$1/mnt"; "$0" cluster down --dir "$1/cluster"; rm -rf --one-file-system "$1""#;
        let mut cleaner = Command::new("sh");
        cleaner.args(["-c", clean]).arg(ssi_binary()).arg(dir.path()).process_group(0);
        let cleaner =
            cleaner.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let mut shell = Command::new("bash");
        shell.args(["-c", "exec bash 2>&1"]).current_dir(dir.path()).env_remove("BASH_ENV");
        shell.env("SHELL", "/bin/bash").env("HOME", dir.path()).env("SSI_DIR", dir.path().join("cluster"));
        let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (sender, lines) = channel();
        let output = BufReader::new(shell.stdout.take().unwrap());
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Reader { _dir: dir, shell, cleaner, lines }
    }

    /// Types a command, and returns its output. After `ssi shell` and `exit`, the next shell reads the rest of the input.
    fn enter(&mut self, command: &str) -> String {
        writeln!(self.shell.stdin.as_ref().unwrap(), "{command}\necho {DONE}$?").unwrap();
        let mut printed = String::new();
        loop {
            let line = self.lines.recv_timeout(time_limit(Duration::from_secs(20)));
            let line = line.unwrap_or_else(|error| panic!("{command}: {error}, after:\n{printed}"));
            match line.strip_prefix(DONE) {
                Some("0") => return printed,
                Some(code) => panic!("{command}: exit code {code}, after:\n{printed}"),
                None if line.contains(OCCASIONAL_WARNING) || line.contains(TMPFS_WARNING) => {}
                None => printed += &format!("{line}\n"),
            }
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let _ = self.shell.kill();
        let _ = self.shell.wait();
        let _ = self.cleaner.wait();
    }
}

fn checkout() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// A file of the checkout. It is read when the test runs, so that a changed page needs no build.
fn read(path: &str) -> String {
    std::fs::read_to_string(checkout().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn follow(page: &str, steps_min: usize) {
    if let Some(why) = cannot_run() {
        return println!("{why}");
    }
    let (steps, mut reader) = (steps(page), Reader::start());
    assert!(steps.len() >= steps_min, "the page's commands were not found: {steps:?}");
    for step in steps.iter().filter(|step| !step.needs_root || rustix::process::geteuid().is_root()) {
        let printed = reader.enter(&step.command);
        assert!(
            step.accepts(&printed),
            "{}\nprinted:\n{printed}but the page has:\n{}",
            step.command,
            step.output
        );
    }
}

#[test]
fn the_readme_is_true() {
    follow(&read("README.md"), 10);
}

#[test]
fn getting_started_is_true() {
    follow(&read("docs/getting-started.md"), 10);
}

#[test]
fn other_output_is_not_accepted() {
    let steps = steps("```console\n$ a\nnode1\n$ b # may differ\npid 1\n$ c\nx ... z\n$ d\n```");
    let accepted = |step: usize, printed| steps[step].accepts(printed);
    assert!(accepted(0, "node1\n") && !accepted(0, "node2\n") && !accepted(0, "node1\nnode1\n"));
    assert!(accepted(1, "pid   32768\n") && !accepted(1, "pid\n"));
    assert!(accepted(2, "x y z\n") && !accepted(2, "x y z!\n") && !accepted(2, "y z\n"));
    assert!(accepted(3, "") && !accepted(3, "warning\n"));
}

#[test]
fn help_begins_with_jobs_and_files() {
    let mut help = Command::new(ssi_binary());
    help.arg("--help");
    let help = run(help).out;
    let headings: Vec<_> = help.lines().filter(|line| line.ends_with(':')).collect();
    assert_eq!(headings[..2], ["Running jobs:", "Files:"], "{help}");
    assert!(help.contains("\n  ssirun ") && help.contains("--dir <DIR>") && !help.contains('\x1b'), "{help}");
}
