//! Runs nft(8).

use super::Problem;
use std::io::{ErrorKind, Write};
use std::process::{Command, Stdio};

const SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const MESSAGE_CHARS_MAX: usize = 200;

/// Applies a script as one transaction.
pub fn run(script: &str) -> Result<(), Problem> {
    invoke(&["-f", "-"], script)
}

/// Has the kernel check a script, without applying it.
pub fn check(script: &str) -> Result<(), Problem> {
    invoke(&["-c", "-f", "-"], script)
}

fn invoke(arguments: &[&str], script: &str) -> Result<(), Problem> {
    let mut command = Command::new("nft");
    command.args(arguments).env("PATH", SEARCH_PATH);
    let mut child = match command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Err(Problem::NoNft),
        spawned => spawned?,
    };
    let mut input = child.stdin.take().expect("it is piped");
    let output = std::thread::scope(|scope| {
        // If nft stops reading, its exit says why.
        scope.spawn(move || input.write_all(script.as_bytes()));
        child.wait_with_output()
    })?;
    let message = String::from_utf8_lossy(&output.stderr);
    let first_line = message.lines().next().unwrap_or_default().chars().take(MESSAGE_CHARS_MAX);
    if output.status.success() { Ok(()) } else { Err(Problem::Nft(first_line.collect())) }
}
