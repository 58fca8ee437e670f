//! One task with our own terminal, streams, signals and exit status: what `onnode NODE COMMAND` does.

use super::front::Front;
use super::inputs::Inputs;
use super::returning;
use super::signals::FORWARDED;
use super::stand_in::suspend;
use super::terminal::of_session;
use super::{Credit, Ending, Error, News, Outputs, Parcel, Signals, TaskEvent, Tasks, Watch};
use crate::null;
use crate::sys::clone::fork_whole;
use crate::sys::memory::keep_for_streams;
use crate::sys::signal::{block_all, block_only};
use crate::wire::stream::has;
use crate::wire::{CHANNEL, Change, STDERR, STDIN, STDOUT, Stdio, TERMINAL, TaskSpec, Window, WindowSize};
use base::NodeId;
use bytes::Bytes;
use rustix::event::PollFlags;
use rustix::stdio::dup2_stdin;
use std::collections::BTreeSet;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::Duration;

/// How long those may stay silent whom a task without a shadow has left behind with its output, before we no longer wait for them. Those of a task with
/// one are heard to their end, by an heir of ours.
const SILENCE: Duration = Duration::from_millis(500);
/// How long the last words of the conversation may take.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(2_000);

/// What to run in the foreground, and where.
#[derive(Debug)]
pub struct Foreground<'a> {
    /// Our node's `ssid`. It finds out who we are while the rest is put together. If it has begun a task already ([`Begun`](super::Begun)), that is the one.
    pub tasks: Tasks,
    /// Where the task shall run.
    pub node: NodeId,
    /// That node's name, for messages.
    pub node_name: &'a str,
    /// The task; see [`TaskSpec::from_here`].
    pub spec: TaskSpec,
    /// This process becomes the task's shadow: the task gets our pid, and `ssi-init` carries signals to it and its
    /// stops and its death by a signal back to us. Only for a process of the view. Without it we forward signals.
    pub shadow: bool,
    /// What the task becomes, sent down its channel.
    pub parcel: Option<Parcel>,
}

/// Runs one task until it ends, with stdin, stdout, stderr, terminal and signals forwarded. Input is read ahead of the
/// task, by at most one window; what that leaves of a file is there for the next reader. The caller prints [`Ending::message`] and calls [`Ending::imitate`].
///
/// # Errors
/// [`Error`]: our `ssid` stays away, or this process cannot do what it must. The task is killed after the grace time.
pub fn foreground(options: Foreground<'_>) -> Result<Ending, Error> {
    keep_for_streams();
    let mut run = Run::start(options)?;
    while !run.step()? {}
    if let Some(unread) = run.returned.take() {
        run.inputs.take_back();
        returning::put_back(&unread)?;
        block_all();
        run.let_go();
        return Err(returning::become_stub());
    }
    if run.shadow && run.leaves_writers() {
        // Whoever sets the terminal from now on finds it as it was.
        run.inputs.take_back();
        match fork_whole() {
            Ok(None) => run.inherit(),
            Ok(Some(_)) => return Ok(run.ended()),
            // Then what comes later is lost.
            Err(_) => {}
        }
    }
    run.let_go();
    Ok(run.ended())
}

struct Run<'a> {
    tasks: Tasks,
    index: u32,
    node_name: &'a str,
    shadow: bool,
    parcel: Option<Parcel>,
    pty: bool,
    inputs: Inputs,
    signals: Signals,
    outputs: Outputs,
    /// Output streams that have not ended.
    open: BTreeSet<u32>,
    started: bool,
    /// Between a stop of the task and its going on the terminal is the shell's.
    stopped: bool,
    /// Input was lost, or output that is no mere message: the command has not succeeded, whatever the task says.
    has_lost: bool,
    /// We only write what those say whom the command has left behind: it has ended, and so has the process that stood for it.
    is_heir: bool,
    /// See [`Change::key`].
    key: i32,
    /// Then: our terminal, which may go while nobody writes there.
    window: Option<BorrowedFd<'static>>,
    ending: Option<Ending>,
    /// The task returns to replace this process: the input that we have read and it has not.
    returned: Option<Vec<u8>>,
}

impl<'a> Run<'a> {
    fn start(options: Foreground<'a>) -> Result<Run<'a>, Error> {
        let Foreground { mut tasks, node, node_name, mut spec, shadow, parcel } = options;
        let open = if spec.stdio() == Stdio::Pipes { vec![STDOUT, STDERR] } else { vec![STDOUT] };
        let Front { pty, terminal, inputs } = Front::here(&mut spec, shadow);
        let shared = inputs.has_neighbours();
        let outputs =
            terminal.map_or_else(Outputs::here, |terminal| Outputs::with_terminal(terminal, shared));
        let mut caught = vec![libc::SIGWINCH, libc::SIGCONT];
        caught.extend(FORWARDED.iter().filter(|_| !shadow));
        let signals = Signals::catch(&caught)?;
        if shadow {
            // Until the task runs: the signals are meant for it, and not every one would reach it yet.
            block_all();
        }
        spec.clocks = parcel.as_ref().map(|_| crate::migrate::clock::read(std::process::id()));
        let index = match tasks.begun() {
            Some(index) => index,
            None => tasks.spawn(node, spec)?,
        };
        Ok(Run {
            tasks,
            index,
            node_name,
            shadow,
            parcel,
            pty,
            inputs,
            signals,
            outputs,
            open: open.into_iter().collect(),
            started: false,
            stopped: false,
            has_lost: false,
            is_heir: false,
            key: 0,
            window: None,
            ending: None,
            returned: None,
        })
    }

    /// Waits for one round of events and deals with them. True when all is over.
    fn step(&mut self) -> Result<bool, Error> {
        let timeout = self.timeout();
        let mut watches = vec![Watch::new(self.signals.as_fd(), PollFlags::IN)];
        if self.started && self.ending.is_none() {
            self.inputs.watch(&self.tasks, self.index, &mut watches);
        }
        let window = self.window.map(|window| {
            watches.push(Watch::new(window, PollFlags::empty()));
            watches.len() - 1
        });
        self.outputs.watch(&mut watches);
        let events = self.tasks.wait(&mut watches, timeout)?;
        let (caught, hung_up) =
            (watches[0].is_ready(), window.is_some_and(|place| watches[place].is_ready()));
        let ready: Vec<i32> =
            watches.iter().filter(|watch| watch.is_ready()).map(|watch| watch.fd.as_raw_fd()).collect();
        let silent = events.is_empty() && ready.is_empty();
        // Before what they have led to: a task that went on by a SIGCONT may be stopped again by now.
        if caught {
            self.take_signals();
        }
        for event in events {
            self.hear(event);
        }
        if hung_up {
            self.window = None;
            self.open.remove(if self.pty { &STDOUT } else { &TERMINAL });
        }
        self.inputs.feed(&ready, &mut self.tasks, self.index);
        if let Some(why) = self.inputs.take_failure() {
            self.outputs.say(&format!("cannot read the input of {}: {why}", self.node_name));
            self.has_lost = true;
        }
        self.send_parcel();
        self.adapt_terminal();
        self.write(&ready);
        self.pass_on_ends();
        Ok(self.is_over(silent))
    }

    /// True if the task has ended and others still have its output.
    fn leaves_writers(&self) -> bool {
        matches!(self.ending, Some(Ending::Exited(_) | Ending::Killed { .. })) && !self.open.is_empty()
    }

    /// Goes on until nobody writes any more. As here, where whoever has the pipe writes to it, whether the command lives or not.
    fn inherit(&mut self) -> ! {
        self.is_heir = true;
        self.window = of_session();
        if self.pty {
            self.outputs.share(STDOUT);
        }
        let _ = null::open(STDIN).map(dup2_stdin);
        self.pass_on_ends();
        while matches!(self.step(), Ok(false)) {}
        self.let_go();
        std::process::exit(0)
    }

    /// Whoever reads what nobody writes to any more finds the end. While the task goes on, that is for its shadow alone to pass on, which has nothing
    /// of its own to write but what may befall the node, to stderr.
    fn pass_on_ends(&mut self) {
        let ours: &[u32] = match self.is_heir {
            true => &[STDOUT, STDERR],
            false if self.shadow && self.ending.is_none() => &[STDOUT],
            false => &[],
        };
        if !self.outputs.is_waiting() {
            let ended = ours.iter().filter(|stream| !self.open.contains(stream));
            ended.for_each(|stream| self.outputs.close(*stream));
        }
    }

    /// Nothing more is wanted of the task.
    fn let_go(&mut self) {
        self.tasks.forget(self.index);
        self.tasks.flush(FLUSH_TIMEOUT);
    }

    fn timeout(&self) -> Option<Duration> {
        if self.is_heir {
            None
        } else if self.ending.is_some() {
            (!self.shadow).then_some(SILENCE)
        } else {
            self.inputs.timeout()
        }
    }

    fn is_over(&self, silent: bool) -> bool {
        match &self.ending {
            None => false,
            Some(_) if self.outputs.is_waiting() => false,
            Some(Ending::NotStarted { .. } | Ending::Lost { .. }) => true,
            // The terminal is gone.
            Some(_) if self.pty && self.outputs.broken().next().is_some() => true,
            Some(_) if self.shadow => self.open.is_empty() || !self.is_heir,
            Some(_) => self.open.is_empty() || (silent && self.tasks.is_connected()),
        }
    }

    fn hear(&mut self, event: TaskEvent) {
        match event.news {
            News::Started(started) => {
                self.started = true;
                self.inputs.begin(&started);
                self.open.retain(|stream| !self.inputs.has(*stream) && !has(started.on_null, *stream));
                if started.on_terminal {
                    self.open.insert(TERMINAL);
                }
                if self.shadow {
                    // From now on every signal is the task's business, which blocks what we did.
                    block_only(0);
                }
            }
            // The next step watches stdin again.
            News::InputRoom { .. } => {}
            News::Output { stream: CHANNEL, data } => {
                if let Some(parcel) = &mut self.parcel {
                    parcel.hear(&data);
                }
                self.tasks.written(self.index, CHANNEL, data.len());
            }
            News::Output { stream, data } => {
                let credit = Credit { index: self.index, stream, bytes: data.len() };
                self.outputs.push(stream, data, Some(credit));
            }
            News::OutputEnd { stream } => {
                self.open.remove(&stream);
            }
            News::Changed(change) => self.changed(&change),
            News::Failed(failed) => {
                self.give_up_parcel(failed.errno);
                self.ending = Some(Ending::not_started(&failed, self.node_name));
            }
            News::Lost(failed) => {
                self.give_up_parcel(failed.errno);
                self.ending = Some(Ending::lost(&failed, self.node_name));
            }
        }
    }

    fn changed(&mut self, change: &Change) {
        if change.ended {
            let lost = change.taken.map_or(0, |taken| self.inputs.give_back(taken));
            self.returned = change.returned.as_ref().map(|unread| {
                let sent = self.tasks.input_from(self.index, STDIN, change.taken() + unread.len() as u64);
                unread.iter().copied().chain(sent).take(lost).collect()
            });
            self.ending = Ending::of(change);
            self.key = change.key.cast_signed();
        } else if change.stopped_by().is_some() {
            self.inputs.stopped(change);
            self.stopped = true;
            if !self.shadow {
                self.inputs.keys().share_stop();
                suspend(&mut self.tasks);
            }
        } else {
            self.stopped = false;
            self.inputs.keys().release();
        }
    }

    /// Whoever waits for the copy hears why there is none.
    fn give_up_parcel(&mut self, errno: u32) {
        if let Some(parcel) = &mut self.parcel {
            parcel.tell(if errno == 0 { libc::EHOSTDOWN } else { errno.cast_signed() });
        }
    }

    /// As much of it as there is room for.
    fn send_parcel(&mut self) {
        let Some(parcel) = self.parcel.as_mut().filter(|_| self.started) else { return };
        while !parcel.is_told() {
            let room = self.tasks.input_room(self.index, CHANNEL).min(Window::WIDE.piece);
            let bytes = if room > 0 { Bytes::from(parcel.next(room)) } else { Bytes::new() };
            if bytes.is_empty() {
                return;
            }
            let taken = self.tasks.input(self.index, CHANNEL, &bytes);
            debug_assert_eq!(taken, bytes.len(), "no more is packed than there is room for");
        }
    }

    fn take_signals(&mut self) {
        for number in self.signals.take() {
            if number == libc::SIGCONT {
                // The shell may have stopped us before we gave it its terminal back, and has set its own modes since.
                self.inputs.take_back();
                self.stopped = false;
                self.inputs.keys().release();
            }
            if number == libc::SIGWINCH {
                self.tell_size(false);
            } else if !self.shadow {
                // A task leads its session: its group is an orphaned one, where the kernel discards SIGTSTP.
                let number = if number == libc::SIGTSTP { libc::SIGSTOP } else { number };
                self.tasks.signal(self.index, number as u32);
            }
        }
    }

    fn write(&mut self, ready: &[i32]) {
        if let Err((stream, error)) = self.outputs.write(ready, &mut self.tasks) {
            if self.pty && self.ending.is_none() {
                // The terminal is gone, which its kernel tells by a hang-up: a shell ends its jobs then.
                return self.tasks.signal(self.index, libc::SIGHUP as u32);
            }
            let what = format!("cannot write the output of {}", self.node_name);
            self.has_lost |= self.outputs.tell_lost(&error, &what) && stream != STDERR;
            // Whoever writes, the command or what it has started, meets what it would have met here.
            for stream in self.outputs.broken() {
                self.tasks.refuse(self.index, stream);
                self.open.remove(&stream);
            }
        }
    }

    /// Raw mode while the task has our terminal and we are in the foreground.
    fn adapt_terminal(&mut self) {
        if self.started && !self.stopped && self.ending.is_none() && self.inputs.hand_over() {
            self.tell_size(true);
        }
    }

    /// Whoever comes to the foreground has missed what happened to the terminal meanwhile.
    fn tell_size(&mut self, foreground: bool) {
        if let Some(size) = self.inputs.window_size() {
            self.tasks.resize(self.index, WindowSize { foreground, ..size });
        }
    }

    fn ended(mut self) -> Ending {
        self.inputs.take_back();
        // It ended before it became what it should.
        self.give_up_parcel(libc::ECHILD.cast_unsigned());
        let killed_by = match self.ending {
            Some(Ending::Killed { signal, .. }) => i32::from(signal),
            _ => 0,
        };
        self.inputs.keys().share(self.key, killed_by);
        match self.ending.take().expect("a run is over when it has an ending") {
            Ending::Exited(0) if self.has_lost => Ending::Exited(1),
            // The signal was ours, for the same reason.
            Ending::Killed { signal, .. } if self.has_lost && i32::from(signal) == libc::SIGPIPE => {
                Ending::Exited(1)
            }
            ending => ending,
        }
    }
}
