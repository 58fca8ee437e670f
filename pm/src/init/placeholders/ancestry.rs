//! Recreates the ancestry of a task with a remote pid: placeholders (local holders of remote pids) for its parent, session leader and group
//! leader, and the session's terminal.
//!
//! ```text
//!  ssi-init --- S' session leader, has the pty --- P' parent --- T the task, in group G of session S
//!                                                   '--- G' leads the group until G itself comes, and becomes it
//! ```

use super::placeholder::{self, ForkParams, PlaceholderAction, PlaceholderCommand};
use super::table::{INIT, errno};
use crate::batch_job;
use crate::init::poller::PollKey;
use crate::init::server::Server;
use crate::init::streams::terminal::Terminal;
use crate::init::tasks::launch::{self, LaunchError, PreparedLaunch};
use crate::pid_space::launch::SessionRole;
use crate::wire::placeholder::{Ancestry, PlaceholderEvent};
use crate::wire::{StdioMode, TaskSpec};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// A task's local parent, session and group.
#[derive(Clone, Debug, Default)]
pub struct LocalAncestry {
    /// The remote pid that the task's parent placeholder stands for; 1: `ssi-init`.
    parent: u32,
    /// The remote pid that the task's session placeholder stands for; 1: none.
    session: u32,
    /// The process group that the task was started in, which stands for its group at home.
    group: u32,
    /// The placeholders to which the task holds references.
    placeholders: Vec<PollKey>,
}

impl LocalAncestry {
    pub fn parent(&self) -> u32 {
        self.parent
    }

    /// The process group that the task was started in, and may have left since.
    pub fn group(&self) -> u32 {
        self.group
    }

    pub fn session(&self) -> u32 {
        self.session
    }
}

/// Converts an OS error into a launch error for the step `what`.
fn refused(what: &str) -> impl Fn(io::Error) -> LaunchError {
    move |error| LaunchError { errno: error.raw_os_error().unwrap_or(libc::EIO), what: what.into() }
}

impl Server {
    /// Forks a task, below its placeholders if it has an ancestry, with the given `cgroup.procs` files. Returns its pid, our ends
    /// of its streams, and its local ancestry.
    pub(in crate::init) fn fork_task(
        &mut self,
        spec: &TaskSpec,
        cgroup_files: Vec<OwnedFd>,
    ) -> Result<(u32, PreparedLaunch, Option<LocalAncestry>), LaunchError> {
        let (is_adopted, joining) = (batch_job::is_adopted(spec), batch_job::with_join_program(spec));
        let spec = joining.as_ref().unwrap_or(spec);
        let mut ancestry = spec.family.filter(|_| spec.keep_pid > INIT);
        // PBS must never adopt our own session, which has the tasks of all users.
        if let Some(ancestry) = ancestry.as_mut().filter(|ancestry| is_adopted && ancestry.session <= INIT) {
            ancestry.session = spec.keep_pid;
        }
        let Some(ancestry) = ancestry else {
            let role = match spec.stdio() {
                StdioMode::Pty => SessionRole::Leader { terminal: true },
                _ if spec.agent.is_some() || is_adopted => SessionRole::Leader { terminal: false },
                _ => SessionRole::Member { group: 0, terminal: None },
            };
            let launch = PreparedLaunch::prepare(spec, &self.limits, cgroup_files, role, None)?;
            let pid = self.fork_from_init(spec, &launch)?;
            return Ok((pid, launch, None));
        };
        let (mut place, group) =
            self.find_ancestry(spec, ancestry).map_err(refused("find its parent, group and session"))?;
        if let Some(terminal) = self.terminals.get_mut(&place.session) {
            terminal.withdraw_keys();
        }
        let terminal = self.terminals.get(&place.session).map(|terminal| &terminal.master);
        let role = match group {
            Some(group) => SessionRole::Member { group, terminal: None },
            None => SessionRole::Leader { terminal: spec.stdio() == StdioMode::Pty },
        };
        let launch = PreparedLaunch::prepare(
            spec,
            &self.limits,
            cgroup_files,
            role,
            terminal.filter(|_| group.is_some()),
        )?;
        let pid = if place.parent == INIT {
            self.fork_from_init(spec, &launch)?
        } else {
            let cgroup_files = launch.plan.doors.len() as u32;
            let foreground = ancestry.foreground && spec.has_keys();
            let pty = spec.stdio() == StdioMode::Pty || launch.is_on_terminal();
            let params = ForkParams { pid: spec.keep_pid, group, foreground, pty, cgroup_files };
            self.fork_from_placeholder(&launch, &place, params)
                .map_err(refused("start a process in its group and session"))?
        };
        place.group = group.filter(|group| *group != 0).unwrap_or(pid);
        let mut needed = [place.session, place.parent, ancestry.group];
        needed.sort_unstable();
        let distinct = needed.iter().enumerate().filter(|(n, number)| *n == 0 || needed[*n - 1] != **number);
        place.placeholders = distinct.filter_map(|(_, number)| self.placeholders.acquire(*number)).collect();
        if ancestry.parent <= INIT && place.parent != INIT {
            // The parent placeholder was temporary: releasing it orphans the task.
            self.release_placeholder(place.parent);
        }
        Ok((pid, launch, Some(place)))
    }

    /// Finds or creates a task's placeholders. Also returns its group; `None` if it leads its own session.
    fn find_ancestry(
        &mut self,
        spec: &TaskSpec,
        ancestry: Ancestry,
    ) -> io::Result<(LocalAncestry, Option<u32>)> {
        let own = spec.keep_pid;
        let leads = ancestry.session == own || (spec.stdio() == StdioMode::Pty && !ancestry.terminal);
        let session = if leads { INIT } else { ancestry.session.max(INIT) };
        if session != INIT {
            self.lead_session(session, spec, ancestry.terminal)?;
        }
        let orphan = ancestry.parent <= INIT;
        let parent = match ancestry.parent {
            _ if orphan && session == INIT => INIT,
            // A temporary parent, whose exit leaves the task an orphan in the right session.
            _ if orphan => self.ensure_placeholder(0, session, false)?,
            parent if parent == session => session,
            parent => self.ensure_placeholder(parent, session, parent == ancestry.group)?,
        };
        // A task that waits for the terminal gets its own group, because the kernel stops a whole group at once.
        let waits = session != INIT && spec.on_terminal.is_some() && !spec.has_keys();
        let group = match ancestry.group {
            _ if leads => None,
            group if waits || group == own || group <= INIT => Some(0),
            group => Some(self.group(group, parent)?),
        };
        Ok((LocalAncestry { parent, session, ..LocalAncestry::default() }, group))
    }

    /// The pid of a group's leader, or of its placeholder.
    fn group(&mut self, group: u32, parent: u32) -> io::Result<u32> {
        let lives = |server: &Server, pid| server.procfs.stat(pid).is_some_and(|stat| stat.group == pid);
        if let Some(pid) = self.placeholders.pid_of(group) {
            return Ok(pid);
        }
        if self.pids.contains_key(&group) && lives(self, group) {
            return Ok(group);
        }
        let number = self.ensure_placeholder(group, parent, true)?;
        Ok(self.placeholders.pid_of(number).unwrap_or(0))
    }

    fn lead_session(&mut self, number: u32, spec: &TaskSpec, with_terminal: bool) -> io::Result<()> {
        if self.placeholders.pid_of(number).is_some() {
            return Ok(());
        }
        let as_error = |refused: LaunchError| errno(refused.errno);
        let master = with_terminal.then(|| launch::new_terminal(spec.rows, spec.columns)).transpose();
        let master = master.map_err(as_error)?;
        self.start_placeholder(number, true, master.as_ref())?;
        if let Some(master) = master {
            self.terminals.insert(number, Terminal::new(master)?);
        }
        Ok(())
    }

    fn fork_from_init(&mut self, spec: &TaskSpec, launch: &PreparedLaunch) -> Result<u32, LaunchError> {
        let start = |pid| crate::pid_space::launch::start(pid, &launch.child_error_pipe, || Ok(&launch.plan));
        let born = match spec.keep_pid {
            0 => start(None),
            pid => {
                self.release_placeholder(pid);
                self.once_free(pid, &mut |server, pid| server.cursor.with_room_for(pid, || start(Some(pid))))
            }
        };
        born.map_err(|error| self.no_process(spec.keep_pid, &error))
    }

    fn no_process(&self, keep_pid: u32, error: &io::Error) -> LaunchError {
        let range = self.cursor.range();
        let what = match keep_pid {
            0 if error.raw_os_error() == Some(libc::EAGAIN) => format!(
                "start a process: no pid is free in {}-{} nor in the node-local region, or a limit on processes is reached",
                range.start,
                range.end - 1
            ),
            0 => "start a process".into(),
            pid => format!("start a process with pid {pid}"),
        };
        refused(&what)(io::Error::from_raw_os_error(error.raw_os_error().unwrap_or(libc::EIO)))
    }

    fn fork_from_placeholder(
        &mut self,
        launch: &PreparedLaunch,
        place: &LocalAncestry,
        params: ForkParams,
    ) -> io::Result<u32> {
        let plan = &launch.plan;
        let description = placeholder::describe(&plan.recipe)?;
        let descriptors: Vec<BorrowedFd<'_>> = [&description, &launch.child_error_pipe]
            .into_iter()
            .chain(&plan.doors)
            .chain(&plan.streams)
            .map(AsFd::as_fd)
            .collect();
        // The placeholder that led the task's group becomes the task, if their parents match.
        let pid = if self.placeholders.can_become_task(params.pid, place.parent) {
            self.become_task(params, &descriptors)?
        } else {
            self.release_placeholder(params.pid);
            let order = PlaceholderCommand { action: Some(PlaceholderAction::Task(params)) };
            self.once_free(params.pid, &mut |server, _| {
                server.call_placeholder(place.parent, &order, &descriptors)
            })?
        };
        if params.foreground {
            self.has_terminal(place.session, params.group.filter(|group| *group != 0).unwrap_or(pid));
        }
        Ok(pid)
    }

    fn become_task(&mut self, params: ForkParams, descriptors: &[BorrowedFd<'_>]) -> io::Result<u32> {
        let order = PlaceholderCommand { action: Some(PlaceholderAction::Become(params)) };
        let pid = self.call_placeholder(params.pid, &order, descriptors)?;
        self.release_placeholder(pid);
        self.placeholders.pids.remove(&pid);
        self.report_placeholder_event(PlaceholderEvent::Free(pid));
        Ok(pid)
    }

    /// Releases the placeholder of a parent that exited at home. The terminal is reclaimed first: a session leader's exit hangs
    /// up the foreground group, which the home kernel has already done.
    pub(in crate::init) fn orphan_children_of(&mut self, number: u32) {
        let given = self.terminals.get_mut(&number).and_then(|terminal| terminal.given.take());
        if let Some((_, pid)) = given.zip(self.placeholders.pid_of(number)) {
            let _ = self.call_placeholder(
                number,
                &PlaceholderCommand { action: Some(PlaceholderAction::Foreground(pid)) },
                &[],
            );
        }
        self.release_placeholder(number);
    }

    /// Drops an exited or forgotten task's references to its placeholders.
    pub(in crate::init) fn release_ancestry(&mut self, place: &LocalAncestry) {
        place.placeholders.iter().for_each(|key| self.placeholders.release(*key));
    }
}
