//! `ssi-shadow`: what a process becomes when its program, or its image, runs on another node. libssi executes it.
//!
//! ```text
//!  ssi-begun NODE CONNECTION SESSION ARGUMENT...                  rexec(3): see `pm::client::Begun`
//!  ssi-shadow NODE PROGRAM ARGUMENT...                            rexec(3) of a program that could not be a shadow before
//!  ssi-shadow --image NODE PID ADDRESS ENTRY THREAD READY TELL    rfork(3): see `pm::client::Parcel`
//!  ssi-shadow --migrated NODE SESSION NAME                        a process that has migrated: see `pm::migrate`
//! ```
//!
//! Its command line is no user's, and every millisecond here is one of rexec(3): no clap, no question before the task.

use crate::Error;
use admin::Place;
use base::NodeId;
use pm::client::{Ending, Foreground, Parcel, Still, Tasks, environment, foreground, stdio_here};
use pm::sys::vessel::place_descriptor;
use pm::vessel;
use pm::wire::TaskSpec;
use std::ffi::OsString;
use std::fs::File;
use std::os::unix::ffi::OsStringExt;

/// The name that the binary is called by.
pub const NAME: &str = "ssi-shadow";
/// The same for a task that has begun. An older binary does not have it.
pub const BEGUN: &str = "ssi-begun";
/// What marks an image.
const IMAGE: &str = "--image";
/// The vessel's C library shall register nothing in memory that it gives up.
const VESSEL_ENVIRONMENT: &[u8] = b"GLIBC_TUNABLES=glibc.pthread.rseq=0";

/// Runs the task and ends as it ends; comes back with an exit code if it never ran.
pub fn main(arguments: Vec<OsString>) -> u8 {
    let mut words = arguments.into_iter().skip(1);
    let first = words.next().unwrap_or_default();
    let (name, ran) = if first == IMAGE {
        (NAME.to_owned(), run_image(words.filter_map(|word| word.to_str()?.parse().ok()).collect()))
    } else if first == pm::migrate::SHADOW_FLAG {
        let numbers = words.by_ref().take(2).filter_map(|word| word.to_str()?.parse().ok()).collect();
        (words.next().unwrap_or_default().to_string_lossy().into_owned(), follow_migrated(numbers))
    } else {
        let words: Vec<OsString> = words.collect();
        let name =
            words.get(1).or(words.first()).map_or(NAME.into(), |name| name.to_string_lossy().into_owned());
        (name, run_program(&first.to_string_lossy(), words))
    };
    // Whoever forked has an errno in place of a message.
    end(&name, ran, first != IMAGE)
}

/// The same for a task that has begun.
pub fn go_on(arguments: Vec<OsString>) -> u8 {
    let mut words = arguments.into_iter().skip(1);
    let numbers = words.by_ref().take(3).filter_map(|word| word.to_str()?.parse().ok()).collect();
    let name = words.next().map_or(BEGUN.into(), |name| name.to_string_lossy().into_owned());
    end(&name, follow(numbers), true)
}

fn end(name: &str, ran: Result<Ending, Error>, says_why: bool) -> u8 {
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
    Error::Said("this is for libssi: see rexec(3) and rfork(3)".into())
}

fn run_program(node: &str, words: Vec<OsString>) -> Result<Ending, Error> {
    let node = node.parse().map_err(|_| usage())?;
    let mut words = words.into_iter().map(OsString::into_vec);
    let program = words.next().ok_or_else(usage)?;
    let spec = TaskSpec::to_execute(&program, words.map(Into::into).collect(), environment());
    run(node, tasks()?, spec.map_err(Error::said)?.begun_in_rust(), None)
}

fn follow(numbers: Vec<u64>) -> Result<Ending, Error> {
    let [node, connection, session] = numbers[..] else { return Err(usage()) };
    let connection = i32::try_from(connection).ok().and_then(place_descriptor).ok_or_else(usage)?;
    let node = u32::try_from(node).map_err(|_| usage())?;
    let tasks = Tasks::taken_over(&Place::find(None)?.admin_socket(), connection, session, NodeId(node));
    // All else of it the node knows already.
    run(node, tasks, TaskSpec { stdio: stdio_here().into(), ..TaskSpec::default() }, None)
}

fn follow_migrated(numbers: Vec<u64>) -> Result<Ending, Error> {
    let [node, session] = numbers[..] else { return Err(usage()) };
    let node = u32::try_from(node).map_err(|_| usage())?;
    let tasks =
        Tasks::of_migrated(&Place::find(None)?.admin_socket(), session, NodeId(node)).map_err(Error::said)?;
    run(node, tasks, TaskSpec { stdio: stdio_here().into(), ..TaskSpec::default() }, None)
}

fn run_image(numbers: Vec<u64>) -> Result<Ending, Error> {
    let [node, pid, argument, entry, thread, ready, outcome] = numbers[..] else { return Err(usage()) };
    let [node, pid] = [node, pid].map(|number| u32::try_from(number).unwrap_or(0));
    let file =
        |number: u64| place_descriptor(i32::try_from(number).ok()?).map(File::from).ok_or_else(usage).ok();
    let (Some(ready), Some(outcome)) = (file(ready), file(outcome)) else { return Err(usage()) };
    let still = Still { pid, entry, argument, thread, ready, outcome };
    // Whoever forked is told why not, and nobody else.
    let Ok(parcel) = Parcel::pack(still) else { std::process::exit(255) };
    let mut spec = TaskSpec::from_here(vec![vessel::NAME.into()]).map_err(Error::said)?;
    spec.program = vessel::PATH.into();
    spec.env = vec![VESSEL_ENVIRONMENT.into()];
    spec.channel_env = vessel::CHANNEL_VARIABLE.into();
    run(node, tasks()?, spec, Some(parcel))
}

fn tasks() -> Result<Tasks, Error> {
    Tasks::open(&Place::find(None)?.admin_socket()).map_err(Error::said)
}

fn run(node: u32, tasks: Tasks, spec: TaskSpec, parcel: Option<Parcel>) -> Result<Ending, Error> {
    let (node, node_name) = (NodeId(node), format!("node {node}"));
    let options = Foreground { tasks, node, node_name: &node_name, spec, shadow: true, parcel };
    foreground(options).map_err(Error::said)
}
