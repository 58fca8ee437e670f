//! Waits for the CPUs and GPUs of a step, and holds them.
//!
//! Only a process on the job's first node can take a [`Claim`]. An `srun` elsewhere starts a proxy there, which reads
//! the demand, replies when it has the claim, and keeps that until its input ends.

use crate::cli::commands::CommandResult;
use crate::cli::commands::jobs::slurm::arguments::AS_PROXY;
use crate::cli::commands::jobs::submitted::pause;
use crate::{Error, note};
use batch::JobNumber;
use batch::slurm::LINKS_DIRECTORY;
use batch::slurm::claim::{self, Claim};
use batch::slurm::step::{Demand, Free};
use prost::Message;
use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// A step that has waited for this long says so.
const NOTE_DELAY: Duration = Duration::from_secs(5);

/// Holds the CPUs and GPUs of a step until it is dropped.
pub enum Holder {
    Here { _claim: Claim },
    Proxy(Child),
}

impl Drop for Holder {
    fn drop(&mut self) {
        if let Holder::Proxy(proxy) = self {
            // This closes its input first.
            let _ = proxy.wait();
        }
    }
}

fn send(mut pipe: impl Write, message: &impl Message) -> io::Result<()> {
    pipe.write_all(&[&(message.encoded_len() as u32).to_le_bytes()[..], &message.encode_to_vec()].concat())?;
    pipe.flush()
}

fn receive<M: Message + Default>(mut pipe: impl Read) -> io::Result<M> {
    let mut length = [0; 4];
    pipe.read_exact(&mut length)?;
    let mut bytes = vec![0; u32::from_le_bytes(length) as usize];
    pipe.read_exact(&mut bytes)?;
    M::decode(&bytes[..]).map_err(io::Error::other)
}

pub fn here(job: JobNumber, demand: &Demand, mut is_quiet: bool) -> Result<(Holder, Free), Error> {
    let (path, start) = (claim::path(job), Instant::now());
    loop {
        let taken =
            Claim::take(&path, demand).map_err(Error::step("claim CPUs of the job, which may have ended"))?;
        if let Some((claim, free)) = taken {
            return Ok((Holder::Here { _claim: claim }, free));
        }
        if start.elapsed() > NOTE_DELAY && !std::mem::replace(&mut is_quiet, true) {
            note!(
                "srun: waiting for CPUs or GPUs that the job's other steps use; --overlap would share them"
            );
        }
        pause(start, POLL_INTERVAL_MAX);
    }
}

pub fn through_proxy(first_node: &str, demand: &Demand, is_quiet: bool) -> Result<(Holder, Free), Error> {
    let mut onnode = Command::new("/run/ssi/bin/onnode");
    onnode.args([first_node, &format!("{LINKS_DIRECTORY}/srun"), &format!("--{AS_PROXY}")]);
    onnode.args(is_quiet.then_some("--quiet")).arg("-");
    // The tasks may outlive a signal to our process group.
    onnode.current_dir("/").process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
    let held = onnode.spawn().and_then(|mut proxy| {
        send(proxy.stdin.as_mut().expect("it is piped"), demand)?;
        let free = receive(proxy.stdout.as_mut().expect("it is piped"))?;
        Ok((Holder::Proxy(proxy), free))
    });
    held.map_err(Error::step(format!("claim CPUs of the job through {first_node}")))
}

pub fn serve_as_proxy(job: JobNumber, is_quiet: bool) -> CommandResult {
    let demand = receive(io::stdin()).map_err(Error::step("read the step"))?;
    let (_holder, free) = here(job, &demand, is_quiet)?;
    // An error means that the step's `srun` has gone.
    let _ = send(io::stdout(), &free).and_then(|()| io::copy(&mut io::stdin(), &mut io::sink()));
    Ok(0)
}
