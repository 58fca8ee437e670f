//! `ssi-shadow`: the local stand-in that a process becomes when its program or image runs on another node. libssi executes it.
//!
//! ```text
//!  ssi-begun NODE CONNECTION SESSION ARGUMENT...                  rexec(3), with the remote task already started
//!  ssi-shadow NODE PROGRAM ARGUMENT...                            rexec(3), where the task could not be started before the exec
//!  ssi-shadow --image NODE PID ADDRESS ENTRY THREAD READY TELL    rfork(3): sends the image of process PID
//!  ssi-shadow --migrated NODE SESSION NAME [REAPED]               a process that has migrated: see `pm::migrate`
//!  ssi-shadow --child                                             the proxy of a child that such a process has left behind
//! ```
//!
//! Users never type this command line, and its start-up time adds to rexec(3)'s latency. So it uses no clap, and makes no request
//! before starting the task.

use crate::Error;
use crate::error::UsageError;
use admin::SocketPaths;
use base::NodeId;
use pm::client::{
    ForegroundOptions, ImageSender, PausedProcess, TaskClient, TaskOutcome, environment, foreground,
    stdio_here,
};
use pm::rfork::restorer;
use pm::sys::restorer::inherited_descriptor;
use pm::wire::TaskSpec;
use std::ffi::OsString;
use std::fs::File;
use std::os::unix::ffi::OsStringExt;

#[doc(hidden)]
pub use crate::compat::shadow::*;

/// The `argv[0]` that selects the shadow.
pub const NAME: &str = "ssi-shadow";
/// The `argv[0]` of a shadow whose remote task has already started. An older binary lacks it.
pub const EAGER_NAME: &str = "ssi-begun";
/// The flag for rfork(3).
const IMAGE: &str = "--image";
/// Stops the restorer's glibc from registering an rseq area in memory that it will unmap.
const RESTORER_ENVIRONMENT: &[u8] = b"GLIBC_TUNABLES=glibc.pthread.rseq=0";

/// Runs the remote task and exits the same way. Returns an exit code if the task never ran.
pub fn main(arguments: Vec<OsString>) -> u8 {
    let mut words = arguments.into_iter().skip(1);
    let first = words.next().unwrap_or_default();
    let (name, ran) = if first == IMAGE {
        (NAME.to_owned(), run_image(words.filter_map(|word| word.to_str()?.parse().ok()).collect()))
    } else if first == pm::client::PROXY_FLAG {
        pm::client::run_child_proxy()
    } else if first == pm::migrate::SHADOW_FLAG {
        let numbers = words.by_ref().take(2).filter_map(|word| word.to_str()?.parse().ok()).collect();
        let name = words.next().unwrap_or_default().to_string_lossy().into_owned();
        let reaped = words.next().and_then(|word| inherited_descriptor(word.to_str()?.parse().ok()?));
        (name, follow_migrated(numbers, reaped.map(File::from)))
    } else {
        let words: Vec<OsString> = words.collect();
        let name =
            words.get(1).or(words.first()).map_or(NAME.into(), |name| name.to_string_lossy().into_owned());
        (name, run_program(&first.to_string_lossy(), words))
    };
    // The caller of rfork(3) gets an errno instead of a message.
    end(&name, ran, first != IMAGE)
}

/// Like `main`, for a remote task that has already started.
pub fn eager_main(arguments: Vec<OsString>) -> u8 {
    let mut words = arguments.into_iter().skip(1);
    let numbers = words.by_ref().take(3).filter_map(|word| word.to_str()?.parse().ok()).collect();
    let name = words.next().map_or(EAGER_NAME.into(), |name| name.to_string_lossy().into_owned());
    end(&name, follow(numbers), true)
}

fn end(name: &str, ran: Result<TaskOutcome, Error>, says_why: bool) -> u8 {
    match ran {
        Ok(ending) => {
            if let Some(message) = ending.message().filter(|_| says_why) {
                eprintln!("{name}: {message}");
            }
            ending.imitate()
        }
        Err(error) => {
            eprintln!("{name}: {error}");
            255
        }
    }
}

fn usage() -> Error {
    UsageError::InternalProgram.into()
}

fn run_program(node: &str, words: Vec<OsString>) -> Result<TaskOutcome, Error> {
    let node = node.parse().map_err(|_| usage())?;
    let mut words = words.into_iter().map(OsString::into_vec);
    let program = words.next().ok_or_else(usage)?;
    let spec = TaskSpec::to_execute(&program, words.map(Into::into).collect(), environment());
    run(node, tasks()?, spec?.begun_in_rust(), None)
}

fn follow(numbers: Vec<u64>) -> Result<TaskOutcome, Error> {
    let [node, connection, session] = numbers[..] else { return Err(usage()) };
    let connection = i32::try_from(connection).ok().and_then(inherited_descriptor).ok_or_else(usage)?;
    let node = u32::try_from(node).map_err(|_| usage())?;
    let tasks =
        TaskClient::taken_over(&SocketPaths::find(None)?.admin_socket(), connection, session, NodeId(node));
    // The node already has the rest of the task's specification.
    run(node, tasks, TaskSpec { stdio: stdio_here().into(), ..TaskSpec::default() }, None)
}

fn follow_migrated(numbers: Vec<u64>, reaped: Option<File>) -> Result<TaskOutcome, Error> {
    let [node, session] = numbers[..] else { return Err(usage()) };
    let node = u32::try_from(node).map_err(|_| usage())?;
    let tasks = TaskClient::of_migrated(&SocketPaths::find(None)?.admin_socket(), session, NodeId(node))?;
    let (spec, node_name) =
        (TaskSpec { stdio: stdio_here().into(), ..TaskSpec::default() }, &format!("node {node}"));
    let options =
        ForegroundOptions { tasks, node: NodeId(node), node_name, spec, shadow: true, parcel: None };
    Ok(pm::client::foreground_with_children(options, reaped)?)
}

fn run_image(numbers: Vec<u64>) -> Result<TaskOutcome, Error> {
    let [node, pid, argument, entry, thread, ready, outcome] = numbers[..] else { return Err(usage()) };
    let [node, pid] = [node, pid].map(|number| u32::try_from(number).unwrap_or(0));
    let file = |number: u64| {
        inherited_descriptor(i32::try_from(number).ok()?).map(File::from).ok_or_else(usage).ok()
    };
    let (Some(ready), Some(outcome)) = (file(ready), file(outcome)) else { return Err(usage()) };
    let still = PausedProcess { pid, entry, argument, thread, ready, outcome };
    // A failure is reported only to the caller of rfork(3).
    let Ok(parcel) = ImageSender::pack(still) else { std::process::exit(255) };
    let mut spec = TaskSpec::from_here(vec![restorer::NAME.into()])?;
    spec.program = restorer::PATH.into();
    spec.env = vec![RESTORER_ENVIRONMENT.into()];
    spec.channel_env = restorer::CHANNEL_VARIABLE.into();
    run(node, tasks()?, spec, Some(parcel))
}

fn tasks() -> Result<TaskClient, Error> {
    TaskClient::open(&SocketPaths::find(None)?.admin_socket()).map_err(Error::from)
}

fn run(
    node: u32,
    tasks: TaskClient,
    spec: TaskSpec,
    parcel: Option<ImageSender>,
) -> Result<TaskOutcome, Error> {
    let (node, node_name) = (NodeId(node), format!("node {node}"));
    let options = ForegroundOptions { tasks, node, node_name: &node_name, spec, shadow: true, parcel };
    foreground(options).map_err(Error::from)
}
