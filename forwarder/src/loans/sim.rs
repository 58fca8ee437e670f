//! Runs relays and their host on one thread, over a network that loses, repeats and reorders calls, while the process moves, returns
//! and has moves aborted. Each side must read exactly what the other has written.

use super::relay::{LoanRelay, RemoteStream};
use super::stream::{LentStream, Pause, StreamEnd};
use super::wire::{Call, CallKind, CallResult, HoldId};
use base::Prng;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use pm::loans::LoanKind;
use rustix::io::{Errno, Result};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, LazyLock, Weak};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

const STEPS_MAX: usize = 100_000;
static DATA: LazyLock<Vec<u8>> = LazyLock::new(|| (0..75_000u32).flat_map(u32::to_le_bytes).collect());

#[derive(Clone, Copy, Debug, PartialEq)]
enum Canary {
    IgnoresUnreadInput,
    LeavesBeforeItsOutput,
    KeepsReadingAtHome,
}

/// A call. Its caller has had a reply once `reply` is closed.
#[derive(Clone)]
struct Message {
    stream: Arc<LentStream>,
    call: Call,
    reply: mpsc::UnboundedSender<Result<Bytes>>,
}

impl Message {
    async fn execute(self, loses_reply: bool) {
        let hold = HoldId(self.call.hold);
        match self.call.kind() {
            CallKind::Attach => _ = self.stream.attach(hold, self.call.number),
            CallKind::Release => self.stream.detach(hold),
            _ if loses_reply => _ = self.stream.answer(hold, &self.call).await,
            _ => _ = self.reply.send(self.stream.answer(hold, &self.call).await),
        }
    }
}

struct Hold {
    id: HoldId,
    stream: Arc<LentStream>,
    network: Arc<Mutex<Vec<Message>>>,
}

impl Hold {
    fn send(&self, call: Call) -> mpsc::UnboundedReceiver<Result<Bytes>> {
        let (reply, replies) = mpsc::unbounded_channel();
        self.network.lock().push(Message {
            stream: self.stream.clone(),
            call: Call { hold: self.id.0, ..call },
            reply,
        });
        replies
    }
}

impl RemoteStream for Hold {
    fn call(&self, call: Call) -> BoxFuture<'_, Result<CallResult>> {
        Box::pin(async move {
            Ok(CallResult { data: self.send(call).recv().await.unwrap()?, ..CallResult::default() })
        })
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.send(Call::of(CallKind::Release, 0));
    }
}

/// The process's end, and the other.
fn pair(kind: LoanKind) -> (OwnedFd, OwnedFd) {
    match (kind, rustix::pipe::pipe().unwrap()) {
        (LoanKind::Input, (reader, writer)) => (reader, writer),
        (LoanKind::Output, (reader, writer)) => (writer, reader),
        _ => UnixStream::pair().map(|(one, other)| (one.into(), other.into())).unwrap(),
    }
}

/// The process or its peer, with what it has yet to read and write.
struct Party {
    end: StreamEnd,
    unread: &'static [u8],
    unwritten: &'static [u8],
    awaits_end: bool,
}

impl Party {
    fn new(fd: OwnedFd, reads: bool, writes: bool) -> Party {
        let [unread, unwritten] = [reads, writes].map(|does| &DATA[..if does { DATA.len() } else { 0 }]);
        Party { end: StreamEnd::new(&fd).unwrap(), unread, unwritten, awaits_end: reads && writes }
    }

    fn is_reading(&self) -> bool {
        self.awaits_end || !self.unread.is_empty()
    }

    /// False if it reads something wrong.
    fn step(&mut self, prng: &mut Prng) -> bool {
        let mut buffer = vec![0; 1 + prng.below(20_000) as usize];
        if prng.one_in(2) && !self.unwritten.is_empty() {
            let written = self.end.write(&self.unwritten[..buffer.len().min(self.unwritten.len())]);
            self.unwritten = &self.unwritten[written.unwrap_or(0)..];
            if self.unwritten.is_empty() && self.end.is_socket {
                rustix::net::shutdown(&self.end.fd, rustix::net::Shutdown::Write).unwrap();
            }
            return true;
        }
        match self.is_reading().then(|| self.end.read(&mut buffer)) {
            None | Some(Err(Errno::AGAIN)) => true,
            Some(Ok(0)) => std::mem::take(&mut self.awaits_end) && self.unread.is_empty(),
            Some(Ok(length)) => self.unread.split_off(..length) == Some(&buffer[..length]),
            Some(Err(_)) => false,
        }
    }
}

enum Phase {
    Running,
    Frozen,
    Attached(Arc<LentStream>, Arc<LoanRelay>, OwnedFd),
    Returning(Arc<LentStream>, Pause),
}

struct World {
    prng: Prng,
    canary: Option<Canary>,
    kind: LoanKind,
    process: Party,
    phase: Phase,
    /// `None` while the process has the original descriptor.
    loan: Option<(Arc<LentStream>, Weak<LoanRelay>)>,
    /// The ends of originals that have yet to be killed.
    originals: Vec<StreamEnd>,
    network: Arc<Mutex<Vec<Message>>>,
    executing: Vec<JoinHandle<()>>,
    moves: u64,
}

impl World {
    fn deliver(&mut self) {
        let (network, is_late_copy) = (self.network.lock(), self.prng.one_in(3));
        let choice: Vec<_> =
            network.iter().filter(|message| is_late_copy || !message.reply.is_closed()).collect();
        if !choice.is_empty() {
            let message = choice[self.prng.below(choice.len() as u64) as usize].clone();
            self.executing.push(service::task::spawn(message.execute(self.prng.one_in(4))));
        }
    }

    /// What the two movers do for a frozen process.
    fn prepare(&mut self) -> Phase {
        let Some((stream, relay)) = self.loan.clone() else {
            let original = self.process.end.fd.get_ref().try_clone().unwrap();
            return self.attach(Arc::new(LentStream::new(original).unwrap()), 0);
        };
        let offset = match (relay.upgrade().map(|relay| relay.position()), self.canary, self.kind) {
            (None, ..) => return Phase::Running,
            (_, Some(Canary::LeavesBeforeItsOutput), LoanKind::Output) => 0,
            (Some(Err(_)), ..) => return Phase::Frozen,
            (Some(Ok(position)), Some(Canary::IgnoresUnreadInput), _) => position,
            (Some(Ok(position)), ..) => position - rustix::io::ioctl_fionread(&self.process.end.fd).unwrap(),
        };
        match stream.pause_at(offset).filter(|_| self.prng.one_in(2)) {
            Some(pause) => Phase::Returning(stream, pause),
            None => self.attach(stream, offset),
        }
    }

    fn attach(&mut self, stream: Arc<LentStream>, offset: u64) -> Phase {
        let hold =
            Hold { id: HoldId(self.prng.next_u64()), stream: stream.clone(), network: self.network.clone() };
        stream.attach(hold.id, offset).unwrap();
        hold.send(Call::of(CallKind::Attach, offset));
        let (theirs, own) = pair(self.kind);
        Phase::Attached(
            stream,
            LoanRelay::new(Arc::new(hold), self.kind, offset, [&own, &theirs], None).unwrap(),
            theirs,
        )
    }

    fn advance_move(&mut self) -> Phase {
        let end = match std::mem::replace(&mut self.phase, Phase::Running) {
            _ if self.prng.one_in(6) => return Phase::Running,
            Phase::Running => return if self.prng.one_in(3) { Phase::Frozen } else { Phase::Running },
            Phase::Frozen => return self.prepare(),
            Phase::Attached(stream, relay, end) => {
                self.loan = Some((stream, Arc::downgrade(&relay)));
                service::task::spawn(relay.run());
                end
            }
            Phase::Returning(stream, pause) => {
                if self.canary != Some(Canary::KeepsReadingAtHome) {
                    pause.make_permanent();
                }
                self.loan = None;
                stream.original.try_clone().unwrap()
            }
        };
        self.originals.push(std::mem::replace(&mut self.process.end, StreamEnd::new(&end).unwrap()));
        self.moves += 1;
        Phase::Running
    }
}

/// Returns the number of moves.
#[tokio::main(flavor = "current_thread")]
async fn run(seed: u64, canary: Option<Canary>) -> std::result::Result<u64, &'static str> {
    let kind = [LoanKind::Socket, LoanKind::Input, LoanKind::Output][seed as usize % 3];
    let ((own, other), reads, writes) = (pair(kind), kind != LoanKind::Output, kind != LoanKind::Input);
    let (process, mut peer) = (Party::new(own, reads, writes), Party::new(other, writes, reads));
    let (prng, (loan, originals, network, executing, moves)) = (Prng::new(seed), Default::default());
    let mut world = World {
        prng,
        canary,
        kind,
        process,
        phase: Phase::Running,
        loan,
        originals,
        network,
        executing,
        moves,
    };
    for _ in 0..STEPS_MAX {
        let is_running = matches!(world.phase, Phase::Running);
        match world.prng.below(20) {
            0..4 => (!is_running || world.process.step(&mut world.prng))
                .then_some(())
                .ok_or("the process reads wrong data")?,
            4..6 => peer.step(&mut world.prng).then_some(()).ok_or("the peer reads wrong data")?,
            6..10 => world.phase = world.advance_move(),
            10 => world.originals.clear(),
            11 => world.executing.drain(..).for_each(|call| call.abort()),
            _ => world.deliver(),
        }
        if !world.process.is_reading() && !peer.is_reading() {
            return Ok(world.moves);
        }
        tokio::task::yield_now().await;
    }
    Err("data does not arrive")
}

#[test]
fn each_byte_arrives_once_and_in_order() {
    let moves: u64 = simkit::seeds::sweep("LOANS", 0, 60).map(|seed| run(seed, None).unwrap()).sum();
    assert!(moves > 300 || simkit::seeds::skips_coverage("LOANS", 60), "{moves}");
}

#[test]
fn each_canary_is_caught() {
    for canary in [Canary::IgnoresUnreadInput, Canary::LeavesBeforeItsOutput, Canary::KeepsReadingAtHome] {
        assert!((0..200).any(|seed| run(seed, Some(canary)).is_err()), "{canary:?}");
    }
}
