//! Carries out WIKI commands on the queue.

#[cfg(fuzzing)]
pub mod fuzz;

use super::records::{self, Owner};
use super::session::{BadStart, RecordFilter, Session};
use super::{Server, frame};
use crate::job::{Job, JobNumber, State, TIME_LIMIT_MESSAGE};
use crate::queue::Queue;
use crate::wire::{MAUI_NOTES_MAX, MauiNews, Operation};
use crate::{Client, ListingFilter, now};
use admin::wire::RequestKind;
use membership::{Node, NodeState, Property, View};
use std::collections::HashMap;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("permission denied: only root and the scheduler's user (--user) may connect")]
    NotPermitted,
    #[error(transparent)]
    Frame(#[from] frame::Error),
    #[error(transparent)]
    Admin(#[from] admin::Error),
    #[error(transparent)]
    Queue(#[from] launcher::rpc::Error),
    #[error("{0} is missing or invalid")]
    Field(&'static str),
    #[error("there is no job {0}")]
    NoSuchJob(JobNumber),
    #[error(transparent)]
    Start(#[from] BadStart),
    #[error("job {0} has its nodes exclusively, so no other job could use them while it is suspended")]
    Exclusive(JobNumber),
}

/// The value of the word `NAME=value` in a request.
fn field<'a>(request: &'a str, name: &'static str) -> Result<&'a str, Error> {
    request
        .split_whitespace()
        .find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
        .ok_or(Error::Field(name))
}

pub fn execute(server: &Server, session: &mut Session, request: &str) -> Result<String, Error> {
    let field = |name| field(request, name);
    let (command, argument) = (field("CMD")?, field("ARG")?);
    let mut queue = Client::connect(&server.place.admin_socket())?;
    let filter = || RecordFilter::parse(argument).ok_or(Error::Field("ARG"));
    let id = || argument.parse::<JobNumber>().map_err(|_| Error::Field("ARG"));
    let (operation, done) = match command {
        "GETNODES" => return nodes(server, session, &mut queue, &filter()?).map(listing),
        "GETJOBS" => return jobs(server, session, &mut queue, &filter()?).map(listing),
        "STARTJOB" => {
            let id = id()?;
            if let Err(error) = start(server, session, &mut queue, id, field("TASKLIST")?) {
                session.note_refusal(id.0);
                queue
                    .tell_of_maui(id.0, MauiNews { refusal: Some(error.to_string()), ..MauiNews::default() });
                return Err(error);
            }
            return Ok(format!("SC=0 RESPONSE=job {} started", id.0));
        }
        "CANCELJOB" => {
            let is_late = matches!(field("TYPE"), Ok("WALLCLOCK"));
            queue.request_details();
            if is_late && queue.job(id()?)?.is_some_and(|job| ends_by_itself(&job)) {
                return Ok(format!("SC=0 RESPONSE=the queue keeps the time limit of job {}", id()?.0));
            }
            (
                Operation::Cancel(
                    if is_late { TIME_LIMIT_MESSAGE } else { "cancelled by the scheduler" }.into(),
                ),
                "cancelled",
            )
        }
        "SUSPENDJOB" if queue.job(id()?)?.is_some_and(|job| job.exclusive) => {
            return Err(Error::Exclusive(id()?));
        }
        "SUSPENDJOB" => (Operation::SetSuspended(true), "suspended"),
        "RESUMEJOB" => (Operation::SetSuspended(false), "resumed"),
        _ => return Err(Error::Field("CMD")),
    };
    Ok(format!("SC=0 RESPONSE=job {} {done}", queue.call(id()?.0, operation)?.job))
}

/// True if Maui's cancellation for lack of time must be ignored, so that the job ends as it would without Maui. One
/// that comes before the job's own limit is a policy of Maui's.
fn ends_by_itself(job: &Job) -> bool {
    let limit = records::limit_of(job);
    let is_due = job.started.is_some_and(|started| now() >= started.saturating_add(limit));
    !matches!(job.state(), State::Running | State::Suspended) || is_due && !job.external
}

fn listing(records: Vec<String>) -> String {
    format!("SC=0 ARG={}{}", records.len(), if records.is_empty() { "#".into() } else { records.concat() })
}

/// The nodes in the form that the queue's own scheduler uses.
fn table_of(view: admin::wire::View) -> View {
    let row = |node: admin::wire::Node| Node {
        state: match node.state() {
            admin::wire::NodeState::Up => NodeState::Up,
            admin::wire::NodeState::Down | admin::wire::NodeState::Fenced => NodeState::Down,
            admin::wire::NodeState::Stalled => NodeState::Stalled,
        }
        .into(),
        id: node.id,
        name: node.name,
        arch: node.arch,
        cpus: node.cpus,
        memory_bytes: node.memory_bytes,
        incarnation: node.incarnation,
        drained: node.draining,
        info: node.info.into_iter().map(|own| Property { key: own.key, value: own.value }).collect(),
        ..Node::default()
    };
    View { nodes: view.nodes.into_iter().map(row).collect(), ..View::default() }
}

fn view(server: &Server) -> Result<View, Error> {
    Ok(table_of(server.place.ask(RequestKind::Nodes(()))?.view.unwrap_or_default()))
}

fn nodes(
    server: &Server,
    session: &mut Session,
    queue: &mut Client,
    filter: &RecordFilter<'_>,
) -> Result<Vec<String>, Error> {
    // The `ssid` of release 0.3 refuses this question.
    let full = queue.settings().and_then(|all| queue.call(0, Operation::CheckRoom(all.tmpdir_root().into())));
    let (full, mut view) = (full.unwrap_or_default().full_nodes, view(server)?);
    view.nodes.iter_mut().for_each(|node| node.drained |= full.contains(&node.id));
    Ok(session.nodes(filter, &queue.list(ListingFilter { ended: false, subjobs: true })?, &view, now()))
}

fn jobs(
    server: &Server,
    session: &mut Session,
    queue: &mut Client,
    filter: &RecordFilter<'_>,
) -> Result<Vec<String>, Error> {
    let name = |id: u32, look_up: fn(u32) -> Option<String>| {
        records::escape(&look_up(id).unwrap_or_else(|| id.to_string()))
    };
    let mut owners = HashMap::new();
    let owner = |job: &Job| {
        let look_up =
            || Owner { user: name(job.uid, server.user_name), group: name(job.gid, server.group_name) };
        owners.entry((job.uid, job.gid)).or_insert_with(look_up).clone()
    };
    // A leader with protocol version 0 has no settings.
    let copy = Queue::of_listing(queue.jobs()?, queue.settings().unwrap_or_default());
    let records = session.jobs(filter, &copy, view(server)?, now(), owner);
    if filter.is_poll() {
        let unexplained =
            copy.jobs_from(0).filter(|job| copy.obstacle(job, now(), &Default::default()).is_none());
        let withheld = unexplained.filter_map(|job| {
            Some((job.number, i32::from(*session.offers.get(&job.number)?.as_ref().err()?)))
        });
        queue.tell_of_maui(0, MauiNews { refusal: None, withheld: withheld.take(MAUI_NOTES_MAX).collect() });
    }
    Ok(records)
}

fn start(
    server: &Server,
    session: &Session,
    queue: &mut Client,
    id: JobNumber,
    tasks: &str,
) -> Result<(), Error> {
    let job = queue.job(id)?.ok_or(Error::NoSuchJob(id))?;
    let usage = if job.gpus() > 0 { queue.usage()? } else { Default::default() };
    queue.call(id.0, Operation::Start(session.start(&job, tasks, &usage, &view(server)?)?))?;
    Ok(())
}
