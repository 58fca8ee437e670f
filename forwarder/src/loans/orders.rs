//! Executes the orders of this node's movers.

use super::child::{self, LentChild, Reaper};
use super::host::{Borrower, Host, Lent};
use super::relay::LoanRelay;
use super::stream::{LentStream, Pause};
use super::wire::{Call, CallKind};
use super::{Hold, Loans, MappingGuard, Sequencer, errno_of};
use crate::NodeView;
use crate::mount::{Channel, Lender, Mount};
use crate::server::SharedOffset;
use crate::wire::{Credentials, TreeId};
use base::NodeId;
use futures_util::future::BoxFuture;
use pm::loans::{self, Action, Answer, Loan, LoanKind, ObjectId, Order, StreamRole};
use rustix::fs::OFlags;
use rustix::io::{Errno, Result};
use rustix::process::Pid;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::{UnixListener, UnixStream};

/// Less than a step of a move may take.
const ORDER_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn accept(loans: Arc<Loans>, listener: UnixListener) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(service::task::spawn(converse(loans.clone(), stream))),
            Err(_) => tokio::time::sleep(crate::process::ACCEPT_RETRY_DELAY).await,
        }
    }
}

async fn converse(loans: Arc<Loans>, stream: UnixStream) -> io::Result<()> {
    let peer = stream.peer_cred()?;
    let mover = peer.pid().and_then(Pid::from_raw).filter(|_| service::local::is_administrator(peer.uid()));
    let (view, node) = (NodeView(mover.ok_or(Errno::PERM)?), loans.peers.endpoint.local().node);
    let _ = loans.peers.map.subscribe().wait_for(|map| map.live(node).is_some()).await;
    let (holds, prepared, pauses, reaper, sequencer) = Default::default();
    let mut session = Session { loans, node, view, holds, prepared, pauses, reaper, sequencer };
    loop {
        let (order, fds) = stream.async_io(Interest::READABLE, || loans::receive(&stream)).await?;
        let result = tokio::time::timeout(ORDER_TIMEOUT, session.obey(order, fds)).await;
        let failed = |errno: Errno| (Answer { errno: errno.raw_os_error(), ..Answer::default() }, None);
        let (answer, fd) = result.unwrap_or(Err(Errno::TIMEDOUT)).unwrap_or_else(failed);
        loans::send(&stream, &answer, fd.as_ref().map(AsFd::as_fd).as_slice())?;
    }
}

/// What lasts as long as one mover's connection.
struct Session {
    loans: Arc<Loans>,
    node: NodeId,
    view: NodeView,
    holds: Vec<Arc<Hold>>,
    prepared: Vec<BoxFuture<'static, ()>>,
    pauses: Vec<Pause>,
    reaper: Reaper,
    sequencer: Arc<Sequencer>,
}

impl Session {
    async fn obey(&mut self, order: Order, fds: Vec<OwnedFd>) -> Result<(Answer, Option<OwnedFd>)> {
        let (mut fds, mut answer, loans) = (fds.into_iter(), Answer::default(), self.loans.clone());
        let mut fd = || fds.next().ok_or(Errno::MFILE);
        let found = loans.borrowed.lock().get(&order.object).and_then(Weak::upgrade);
        match Action::try_from(order.action).map_err(|_| Errno::PROTO)? {
            Action::Find => {
                answer.loan = found.map(|hold| self.keep(hold));
                answer.number = loans.host.has_lent_offset(order.object).into();
            }
            Action::Lend => {
                answer.number = (order.loan.role() == StreamRole::Shared).into();
                answer.loan = Some(self.lend(order, fd()?, fd()).await?);
            }
            Action::Probe => drop(found.ok_or(Errno::HOSTDOWN)?.call(Call::of(CallKind::Probe, 0)).await?),
            Action::CheckStores => {
                if let Some(sequencer) = found.as_ref().and_then(|hold| hold.mount.get()?.sequencer()) {
                    answer.number = sequencer.has_lost_stores().await.into();
                }
            }
            Action::InspectLocks => {
                let call = Call::of(CallKind::InspectLocks, order.number);
                answer.number = loans.new_hold(order.loan).await?.call(call).await?.number;
            }
            Action::LendOpenFile => {
                answer.loan = Some(self.derive(order, CallKind::LendOpenFile, LoanKind::File).await?)
            }
            Action::LendParent => {
                answer.loan = Some(self.derive(order, CallKind::LendParent, LoanKind::Directory).await?)
            }
            Action::Position => {
                let relay = found.and_then(|hold| hold.relay.lock().upgrade()).ok_or(Errno::PIPE)?;
                (answer.start, answer.number) = (relay.start, relay.position()?);
            }
            Action::Mount => {
                let hold = loans.hold(&order.loan, 0).await?;
                return Ok((answer, Some(mount(hold, self.view, self.sequencer.clone()).await?)));
            }
            Action::Relay => self.prepare_relay(&order, fd()?, fd()?).await?,
            Action::Follow => {
                let (hold, input, proxy) = (loans.hold(&order.loan, 0).await?, fd()?, fd()?);
                hold.stands_for(order.loan.object);
                self.sequencer.add_child(&hold);
                let parent = crate::sys::register(fd()?).map_err(errno_of)?;
                self.prepared.push(Box::pin(child::follow(hold, input, proxy, parent)));
            }
            Action::TakeBack if order.loan.kind() == LoanKind::Child => {
                self.holds.push(loans.hold(&order.loan, 0).await?)
            }
            Action::TakeBack => return Ok((answer, self.take_back(&order)?)),
            Action::Start => {
                self.sequencer.start(fd()?, order.number == 1)?;
                self.prepared.drain(..).for_each(|work| drop(service::task::spawn(work)));
                self.pauses.drain(..).for_each(Pause::make_permanent);
            }
            Action::Flush => {
                found.and_then(|child| child.parent.get().cloned()).ok_or(Errno::CHILD)?.flush().await
            }
            Action::ReportReaped => drop(self.reaper.set(fd()?)),
        }
        Ok((answer, None))
    }

    async fn prepare_relay(&mut self, order: &Order, own: OwnedFd, theirs: OwnedFd) -> Result<()> {
        let (hold, role) = (self.loans.hold(&order.loan, order.number).await?, order.loan.role());
        let behind = (role == StreamRole::ToChild).then(|| self.sequencer.clone());
        let relay = LoanRelay::new(hold.clone(), order.loan.kind(), order.number, [&own, &theirs], behind)?;
        hold.stands_for(ObjectId::of(theirs)?);
        *hold.relay.lock() = Arc::downgrade(&relay);
        self.sequencer.add_relay(&relay, role);
        self.prepared.push(Box::pin(relay.run()));
        Ok(())
    }

    fn keep(&mut self, hold: Arc<Hold>) -> Loan {
        self.holds.push(hold.clone());
        hold.loan.clone()
    }

    async fn lend(
        &mut self,
        Order { loan, user, number, .. }: Order,
        fd: OwnedFd,
        stat: Result<OwnedFd>,
    ) -> Result<Loan> {
        let lent = match loan.kind() {
            LoanKind::Directory | LoanKind::File => {
                let shared = (loan.role() == StreamRole::Shared).then(|| fd.try_clone()).transpose();
                let offset =
                    shared.map_err(errno_of)?.map(|fd| Arc::new(SharedOffset::new(fd, file_flags(number))));
                let user = Credentials { uid: user.uid, gid: user.gid, ..Credentials::default() };
                Host::tree(fd, user, offset).await?
            }
            LoanKind::Input | LoanKind::Output | LoanKind::Socket => {
                Lent::Stream(Arc::new(LentStream::new(fd)?))
            }
            LoanKind::Child => Lent::Child(Arc::new(LentChild::new(
                loan.object.number as u32,
                fd,
                stat?,
                self.reaper.clone(),
            )?)),
        };
        let hold =
            self.loans.new_hold(Loan { host: self.node.0, id: crate::peers::random()?, ..loan }).await?;
        self.loans.host.insert(
            hold.loan.id,
            lent,
            hold.id,
            Borrower { node: self.node, run: self.loans.peers.run },
        )?;
        Ok(self.keep(Arc::new(hold)))
    }

    async fn derive(&mut self, order: Order, call: CallKind, kind: LoanKind) -> Result<Loan> {
        let has_shared_offset = order.loan.role() == StreamRole::Shared;
        let call = Call { origin: order.loan.id, has_shared_offset, ..Call::of(call, order.number) };
        let mut hold = self
            .loans
            .new_hold(Loan { id: crate::peers::random()?, kind: kind.into(), ..order.loan })
            .await?;
        hold.loan.object = hold.call(call).await?.object;
        Ok(self.keep(Arc::new(hold)))
    }

    fn take_back(&mut self, order: &Order) -> Result<Option<OwnedFd>> {
        let original = match self.loans.host.get(order.loan.id)? {
            Lent::Tree(tree) => return tree.take_back(file_flags(order.number)),
            Lent::Stream(stream) => stream.pause_at(order.number).map(|pause| {
                self.pauses.push(pause);
                stream.original.try_clone()
            }),
            Lent::Child(_) => None,
        };
        original.transpose().map_err(errno_of)
    }
}

fn file_flags(number: u64) -> OFlags {
    OFlags::from_bits_retain(number as u32)
}

/// The mount keeps `hold` until its last user has gone.
async fn mount(hold: Arc<Hold>, view: NodeView, sequencer: Arc<Sequencer>) -> Result<OwnedFd> {
    let kind = if hold.loan.kind() == LoanKind::Directory { libc::S_IFDIR } else { libc::S_IFREG };
    let (device, root) =
        view.mount_detached(loans::MOUNT_SOURCE, kind, hold.loan.is_noexec).await.map_err(errno_of)?;
    let number = ObjectId::cached(&root, "".as_ref())?.device;
    hold.stands_for(ObjectId::mount(number));
    let channel = Channel::for_loan(device).map_err(errno_of)?;
    let has_shared_offset = hold.loan.role() == StreamRole::Shared;
    let guard = Arc::new(MappingGuard::new(&hold, number, channel.device(), sequencer.clone()));
    let host = NodeId(hold.loan.host);
    let lender = Lender { host, device: number, sequencer, has_shared_offset, guard: guard.clone() };
    let mount = Mount::new(TreeId(hold.loan.id), Some(lender), hold.loans.peers.clone(), &channel);
    hold.mount.get_or_init(|| mount.clone());
    service::task::spawn(async move {
        guard.during(&hold, mount.run(channel)).await;
        // The kernel gives the device number to the next mount.
        hold.loans.borrowed.lock().retain(|_, other| other.as_ptr() != Arc::as_ptr(&hold));
        mount.close_files().await;
        guard.release(&hold).await;
    });
    Ok(root)
}
