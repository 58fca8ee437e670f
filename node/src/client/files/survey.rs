//! Scans of all files, and waiting with a progress display, for the `ssi fs` commands.

use super::{PROGRESS_INTERVAL, WAITING, call};
use crate::Error;
use crate::units::format_bytes;
use admin::SocketPaths;
use lustre_like_fs::admin::{
    Call, FileProblem, Overview, Request, Response, SurveyDepth, SurveyFindings, SurveyRequest,
};
use lustre_like_fs::local as files;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

/// The shortest and the longest poll interval. The interval doubles after each poll.
const POLL: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(1)];

/// Prints progress to a terminal every few seconds.
pub struct Progress(Instant);

impl Progress {
    pub fn start() -> Progress {
        Progress(Instant::now())
    }

    pub fn show(&mut self, text: impl FnOnce() -> String) {
        if self.0.elapsed() >= PROGRESS_INTERVAL && std::io::stderr().is_terminal() {
            crate::note!("ssi: {}", text());
            self.0 = Instant::now();
        }
    }
}

pub fn administer(sockets: &SocketPaths, request: Call) -> Result<Response, Error> {
    Ok(call(sockets, files::Call::Admin(Request { call: Some(request) }), WAITING)?.admin)
}

pub fn overview(sockets: &SocketPaths) -> Result<Overview, Error> {
    Ok(administer(sockets, Call::Overview(()))?.overview)
}

/// Scans all files of the filesystem. The findings also count the files that have data on `node`.
pub fn survey(sockets: &SocketPaths, depth: SurveyDepth, node: u32) -> Result<SurveyFindings, Error> {
    let (mut findings, mut progress, total) =
        (SurveyFindings::default(), Progress::start(), overview(sockets)?.inodes);
    let mut next = Some(Default::default());
    while let Some(from) = next {
        findings.add(
            administer(
                sockets,
                Call::Survey(SurveyRequest { from, depth: depth.into(), node, single: false }),
            )?
            .findings,
        );
        progress
            .show(|| format!("{} of {total} inodes, {} read", findings.inodes, format_bytes(findings.bytes)));
        next = findings.next;
    }
    Ok(findings)
}

/// Polls `look` until it has a result; its inner error describes the remaining work. Polling takes at most half of the time.
pub fn wait<T>(mut look: impl FnMut() -> Result<Result<T, String>, Error>) -> Result<T, Error> {
    let (mut progress, mut pause) = (Progress::start(), POLL[0]);
    loop {
        let started = Instant::now();
        match look()? {
            Ok(result) => return Ok(result),
            Err(left) => progress.show(|| left),
        }
        #[expect(clippy::disallowed_methods, reason = "the server has no event for this")]
        std::thread::sleep(pause.max(started.elapsed()));
        pause = (pause * 2).min(POLL[1]);
    }
}

/// The affected file's path in a node view, or its inode number if it has no path.
pub fn path_of(problem: &FileProblem) -> String {
    match problem.path.is_empty() {
        true => format!("inode {}", problem.ino),
        false => format!("/ssi{}", String::from_utf8_lossy(&problem.path)),
    }
}

/// Describes a problem in one line. Control characters in a file's name do not reach the terminal.
pub fn describe(problem: &FileProblem) -> String {
    let escape = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    let path: String = path_of(problem).chars().map(escape).collect();
    format!("{path}: {}{}", problem.what, if problem.repaired { " (repaired)" } else { "" })
}

pub fn as_json(problems: &[FileProblem]) -> serde_json::Value {
    let row = |problem: &FileProblem| serde_json::json!({"path": path_of(problem), "inode": problem.ino, "problem": problem.what, "repaired": problem.repaired});
    problems.iter().map(row).collect()
}
