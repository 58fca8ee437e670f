//! Recreates the ancestry of a task with a remote pid: placeholders for its parent, session leader and group leader, and the
//! session's terminal.
//!
//! ```text
//!  ssi-init --- S' session leader, has the pty --- P' parent --- T the task, in group G of session S
//!                                                   '--- G' leads the group until G itself comes, and becomes it
//! ```

use super::kin::{self, Birth, Deed, Order};
use super::launch::{self, Launch, Refused};
use super::poller::Key;
use super::relatives::{INIT, errno};
use super::server::Server;
use super::terminal::Terminal;
use crate::sys::task::Seat;
use crate::wire::kin::{Family, News};
use crate::wire::{Stdio, TaskSpec};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// A task's local parent, session and group.
#[derive(Clone, Debug, Default)]
pub struct Place {
    /// The pid that its parent placeholder stands for; 1: `ssi-init`.
    parent: u32,
    /// The pid that its session placeholder stands for; 1: none.
    session: u32,
    /// The process group that it was started in, which stands for the one at its home.
    group: u32,
    /// The placeholders that it holds references to.
    users_of: Vec<Key>,
}

impl Place {
    pub fn parent(&self) -> u32 {
        self.parent
    }

    /// The process group that it was started in: it may have left that since.
    pub fn group(&self) -> u32 {
        self.group
    }

    pub fn session(&self) -> u32 {
        self.session
    }
}

/// Converts an OS error into a launch error for the step `what`.
fn refused(what: &str) -> impl Fn(io::Error) -> Refused {
    move |error| Refused { errno: error.raw_os_error().unwrap_or(libc::EIO), what: what.into() }
}

impl Server {
    /// Forks a task, below its placeholders if it has an ancestry, with the given `cgroup.procs` files. Returns its pid, our ends
    /// of its streams, and its local ancestry.
    pub(super) fn bear(
        &mut self,
        spec: &TaskSpec,
        doors: Vec<OwnedFd>,
    ) -> Result<(u32, Launch, Option<Place>), Refused> {
        let family = spec.family.filter(|_| spec.keep_pid > INIT);
        let Some(family) = family else {
            let seat = match spec.stdio() {
                Stdio::Pty => Seat::Leader { terminal: true },
                _ if spec.agent.is_some() => Seat::Leader { terminal: false },
                _ => Seat::Member { group: 0, terminal: None },
            };
            let launch = Launch::prepare(spec, &self.limits, doors, seat, None)?;
            let pid = self.bear_alone(spec, &launch)?;
            return Ok((pid, launch, None));
        };
        let (mut place, group) =
            self.find_place(spec, family).map_err(refused("find its parent, group and session"))?;
        let terminal = self.terminals.get(&place.session).map(|terminal| &terminal.master);
        let seat = match group {
            Some(group) => Seat::Member { group, terminal: None },
            None => Seat::Leader { terminal: spec.stdio() == Stdio::Pty },
        };
        let launch = Launch::prepare(spec, &self.limits, doors, seat, terminal.filter(|_| group.is_some()))?;
        let pid = if place.parent == INIT {
            self.bear_alone(spec, &launch)?
        } else {
            let doors = launch.plan.doors.len() as u32;
            let foreground = family.foreground && spec.has_keys();
            let pty = spec.stdio() == Stdio::Pty || launch.is_on_terminal();
            let birth = Birth { pid: spec.keep_pid, group, foreground, pty, doors };
            self.bear_below(&launch, &place, birth)
                .map_err(refused("start a process in its group and session"))?
        };
        place.group = group.filter(|group| *group != 0).unwrap_or(pid);
        let mut needed = [place.session, place.parent, family.group];
        needed.sort_unstable();
        let distinct = needed.iter().enumerate().filter(|(n, number)| *n == 0 || needed[*n - 1] != **number);
        place.users_of = distinct.filter_map(|(_, number)| self.relatives.take_up(*number)).collect();
        if family.parent <= INIT && place.parent != INIT {
            // The parent placeholder was temporary: releasing it orphans the task.
            self.let_go_of(place.parent);
        }
        Ok((pid, launch, Some(place)))
    }

    /// Finds or creates a task's placeholders. Also returns its group; `None` if it leads its own session.
    fn find_place(&mut self, spec: &TaskSpec, family: Family) -> io::Result<(Place, Option<u32>)> {
        let own = spec.keep_pid;
        let leads = family.session == own || (spec.stdio() == Stdio::Pty && !family.terminal);
        let session = if leads { INIT } else { family.session.max(INIT) };
        if session != INIT {
            self.lead_session(session, spec, family.terminal)?;
        }
        let orphan = family.parent <= INIT;
        let parent = match family.parent {
            _ if orphan && session == INIT => INIT,
            // A temporary parent, whose exit leaves the task an orphan in the right session.
            _ if orphan => self.relative(0, session, false)?,
            parent if parent == session => session,
            parent => self.relative(parent, session, parent == family.group)?,
        };
        // A task that waits for the terminal gets its own group, because the kernel stops a whole group at once.
        let waits = session != INIT && spec.on_terminal.is_some() && !spec.has_keys();
        let group = match family.group {
            _ if leads => None,
            group if waits || group == own || group <= INIT => Some(0),
            group => Some(self.group(group, parent)?),
        };
        Ok((Place { parent, session, ..Place::default() }, group))
    }

    /// The pid of a group's leader, or of its placeholder.
    fn group(&mut self, group: u32, parent: u32) -> io::Result<u32> {
        let lives = |server: &Server, pid| server.procfs.stat(pid).is_some_and(|stat| stat.group == pid);
        if let Some(pid) = self.relatives.pid_of(group) {
            return Ok(pid);
        }
        if self.pids.contains_key(&group) && lives(self, group) {
            return Ok(group);
        }
        let number = self.relative(group, parent, true)?;
        Ok(self.relatives.pid_of(number).unwrap_or(0))
    }

    fn lead_session(&mut self, number: u32, spec: &TaskSpec, with_terminal: bool) -> io::Result<()> {
        if self.relatives.pid_of(number).is_some() {
            return Ok(());
        }
        let as_error = |refused: Refused| errno(refused.errno);
        let master = with_terminal.then(|| launch::new_terminal(spec.rows, spec.columns)).transpose();
        let master = master.map_err(as_error)?;
        self.relative_of_ours(number, true, master.as_ref())?;
        if let Some(master) = master {
            self.terminals.insert(number, Terminal::new(master)?);
        }
        Ok(())
    }

    fn bear_alone(&mut self, spec: &TaskSpec, launch: &Launch) -> Result<u32, Refused> {
        let start = |pid| crate::sys::task::start(pid, &launch.child_error_pipe, || Ok(&launch.plan));
        let born = match spec.keep_pid {
            0 => start(None),
            pid => {
                self.let_go_of(pid);
                self.once_free(pid, &mut |server, pid| server.cursor.with_room_for(pid, || start(Some(pid))))
            }
        };
        born.map_err(|error| self.no_process(spec.keep_pid, &error))
    }

    fn no_process(&self, keep_pid: u32, error: &io::Error) -> Refused {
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

    fn bear_below(&mut self, launch: &Launch, place: &Place, birth: Birth) -> io::Result<u32> {
        let plan = &launch.plan;
        let description = kin::describe(&plan.recipe)?;
        let descriptors: Vec<BorrowedFd<'_>> = [&description, &launch.child_error_pipe]
            .into_iter()
            .chain(&plan.doors)
            .chain(&plan.streams)
            .map(AsFd::as_fd)
            .collect();
        // The placeholder that led the task's group becomes the task, if their parents match.
        let pid = if self.relatives.stands_in(birth.pid, place.parent) {
            self.become_task(birth, &descriptors)?
        } else {
            self.let_go_of(birth.pid);
            let order = Order { deed: Some(Deed::Task(birth)) };
            self.once_free(birth.pid, &mut |server, _| server.ask(place.parent, &order, &descriptors))?
        };
        if birth.foreground {
            self.has_terminal(place.session, birth.group.filter(|group| *group != 0).unwrap_or(pid));
        }
        Ok(pid)
    }

    fn become_task(&mut self, birth: Birth, descriptors: &[BorrowedFd<'_>]) -> io::Result<u32> {
        let order = Order { deed: Some(Deed::Become(birth)) };
        let pid = self.ask(birth.pid, &order, descriptors)?;
        self.let_go_of(pid);
        self.relatives.borne.remove(&pid);
        self.tell_kin(News::Free(pid));
        Ok(pid)
    }

    /// Releases the placeholder of a parent that exited at home. The terminal is reclaimed first: a session leader's exit hangs
    /// up the foreground group, which the home kernel has already done.
    pub(super) fn orphan_children_of(&mut self, number: u32) {
        let given = self.terminals.get_mut(&number).and_then(|terminal| terminal.given.take());
        if let Some((_, pid)) = given.zip(self.relatives.pid_of(number)) {
            let _ = self.ask(number, &Order { deed: Some(Deed::Foreground(pid)) }, &[]);
        }
        self.let_go_of(number);
    }

    /// Drops an exited or forgotten task's references to its placeholders.
    pub(super) fn leave_family(&mut self, place: &Place) {
        place.users_of.iter().for_each(|key| self.relatives.let_off(*key));
    }
}
