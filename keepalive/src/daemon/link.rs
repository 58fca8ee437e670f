//! The agent's connection to the runner of one instance. It starts the runner, and another if that one is killed.

use super::agent::Agent;
use super::{lease, volumes};
use crate::model::{Duty, Phase, RecordId, Report};
use crate::runner::{self, Assignment, Order};
use crate::task;
use address::Holding;
use base::{FrameReader, encode_frame};
use rustix::process::{Signal, pidfd_send_signal};
use service::local::next_frame;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::sync::watch;

const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// The pause after a runner could not be started.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// After this many failures to start a runner, another node is tried.
const ATTEMPTS_MAX: u32 = 3;
/// A runner that has not reported the end this long after the stop timeout is taken to hang.
const STOP_GRACE: Duration = Duration::from_secs(5);
/// That time is counted in these steps, and only with a lease: without one the service is frozen.
const STOP_TICK: Duration = Duration::from_millis(250);

#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error("its runner does not start: {0}")]
    Io(#[from] io::Error),
    #[error("its runner does not start: {0}")]
    Task(#[from] task::Error),
    #[error("the node cannot have its address: {0}")]
    Address(#[from] address::Problem),
    #[error(transparent)]
    Volume(#[from] volume::Error),
}

/// Runs until the sender of `duties` is dropped, which means that the table has the instance's end.
pub async fn run(
    agent: Arc<Agent>,
    id: RecordId,
    mut assignment: Assignment,
    mut duties: watch::Receiver<Duty>,
) {
    let (mut holding, mut failures) = (None, 0);
    while duties.has_changed().is_ok() {
        let Ok(duty) = duties.wait_for(|duty| *duty != Duty::Wait).await.map(|duty| *duty) else { return };
        let prepared = async {
            let stream = connect(&agent, id, &assignment, duty).await?;
            if assignment.report.phase() != Phase::Ended {
                volumes::mount(&agent.daemon, &assignment, duties.clone()).await?;
            }
            lease::confirm(&agent.daemon).await;
            if holding.is_none() && assignment.report.phase() != Phase::Ended {
                holding = hold_address(&agent, &assignment, duty).await?;
            }
            Ok::<_, StartError>(stream)
        };
        match prepared.await {
            Ok(stream) => {
                failures = 0;
                // An error means that the runner has gone, or has dropped us.
                let _ = converse(&agent, id, &mut assignment, &mut duties, &mut holding, stream).await;
                tokio::time::sleep(RECONNECT_DELAY).await;
            }
            // A runner that is still on its way starts nothing, since it gets no order.
            Err(_) if duty == Duty::Stop && kill_all(&agent, id) => {
                if let Some(holding) = holding.take() {
                    holding.release().await;
                }
                volumes::release(&agent.daemon, &mut assignment).await;
                assignment.report.set_phase(Phase::Ended);
                agent.report(id, Report { pid: 0, ..assignment.report.clone() });
                while duties.changed().await.is_ok() {}
            }
            Err(error) => {
                failures += 1;
                // The next node may be on the address's network.
                let is_stuck = matches!(error, StartError::Address(_)) || failures >= ATTEMPTS_MAX;
                let mut report =
                    Report { message: error.to_string(), pid: 0, is_stuck, ..assignment.report.clone() };
                report.set_phase(Phase::Backoff);
                agent.report(id, report);
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Kills an instance's processes and its runner. True once nothing is found.
fn kill_all(agent: &Agent, id: RecordId) -> bool {
    let kill = |_, process: &_| _ = pidfd_send_signal(process, Signal::KILL);
    crate::mark::scan(&agent.daemon.config.procfs, |_, mark| mark == id, kill)
}

/// Puts the service's address on this node, if it has one. An instance that must stop does so without it too.
async fn hold_address(
    agent: &Agent,
    assignment: &Assignment,
    duty: Duty,
) -> Result<Option<Holding>, StartError> {
    let Some(cidr) = assignment.program.cidr() else { return Ok(None) };
    match Holding::start(agent.daemon.config.run_dir.clone(), cidr, agent.daemon.context.lease.clone()).await
    {
        Err(_) if duty == Duty::Stop => Ok(None),
        started => Ok(Some(started?)),
    }
}

async fn connect(
    agent: &Agent,
    id: RecordId,
    assignment: &Assignment,
    duty: Duty,
) -> Result<UnixStream, StartError> {
    let (daemon, name) = (agent.daemon.clone(), assignment.name.clone());
    let path = daemon.sockets().join(runner::socket_name(id));
    match UnixStream::connect(&path).await {
        Ok(stream) => return Ok(stream),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => std::fs::remove_file(&path)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error.into()),
    }
    DirBuilder::new().recursive(true).mode(0o700).create(daemon.sockets())?;
    let mut limits = assignment.program.limits.filter(|_| duty == Duty::Run);
    if let Some(limits) = limits.as_mut().filter(|limits| limits.processes > 0) {
        // For the runner, which has two threads.
        limits.processes = limits.processes.saturating_add(2);
    }
    let _turn = agent.starts.acquire().await;
    let start = move || {
        let (binary, id) = (daemon.config.binary.to_string_lossy(), id.0.to_string());
        let command = [&*binary, runner::ARGUMENT, name.as_str(), id.as_str()];
        task::run(&daemon.config.socket, daemon.context.node, &command, limits)
    };
    service::task::spawn_blocking(start).await.map_err(io::Error::other)??;
    Ok(UnixStream::connect(&path).await?)
}

async fn converse(
    agent: &Agent,
    id: RecordId,
    assignment: &mut Assignment,
    duties: &mut watch::Receiver<Duty>,
    holding: &mut Option<Holding>,
    mut stream: UnixStream,
) -> io::Result<()> {
    let (mut reader, mut first) = (FrameReader::default(), Some(assignment.clone()));
    if assignment.report.phase() == Phase::Pending {
        // From now on, a further runner must expect leftovers.
        assignment.report.set_phase(Phase::Starting);
    }
    let mut stop_time_left = Duration::from_millis(assignment.program.stop_timeout_ms) + STOP_GRACE;
    let mut problem = holding.as_ref().map_or_else(|| watch::channel(None).1, Holding::problem);
    loop {
        let is_dismissed = duties.has_changed().is_err();
        let must_stop = is_dismissed || *duties.borrow_and_update() == Duty::Stop;
        stream.write_all(&encode_frame(&Order { assignment: first.take(), must_stop, is_dismissed })).await?;
        if is_dismissed {
            return Ok(());
        }
        loop {
            let is_awaited = must_stop && assignment.report.phase() != Phase::Ended;
            tokio::select! {
                _ = duties.changed() => break,
                Ok(()) = problem.changed() => agent.report(id, with_problem(assignment.report.clone(), &problem)),
                () = tokio::time::sleep(STOP_TICK), if is_awaited => {
                    if agent.daemon.context.lease.is_held() {
                        stop_time_left = stop_time_left.saturating_sub(STOP_TICK);
                    }
                    if !stop_time_left.is_zero() {
                        continue;
                    }
                    tracing::warn!("service {} has not stopped in time: killing it and its runner", assignment.name);
                    kill_all(agent, id);
                    return Ok(());
                }
                report = next_frame::<Report>(&mut stream, &mut reader) => {
                    let mut report = report?.ok_or(io::ErrorKind::UnexpectedEof)?;
                    if report.phase() != Phase::Pending {
                        assignment.report = report.clone();
                    }
                    // The successor may start as soon as the end is reported.
                    if let Some(holding) = holding.take_if(|_| report.phase() == Phase::Ended) {
                        holding.release().await;
                    }
                    if report.phase() == Phase::Ended {
                        volumes::release(&agent.daemon, assignment).await;
                        report = assignment.report.clone();
                    }
                    agent.report(id, with_problem(report, &problem));
                }
            }
        }
    }
}

/// Marks a service that runs without its address as stuck, so that it moves if it can.
fn with_problem(mut report: Report, problem: &watch::Receiver<Option<String>>) -> Report {
    if let Some(problem) = problem.borrow().as_ref().filter(|_| report.phase() == Phase::Running) {
        (report.message, report.is_stuck) = (format!("the node cannot have its address: {problem}"), true);
        report.set_phase(Phase::Backoff);
    }
    report
}
