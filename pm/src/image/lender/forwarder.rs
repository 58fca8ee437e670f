//! A mover's connection to its node's `ssi-forward`, which hosts and borrows [loans](crate::wire::loans).

use crate::image::{Error, ErrorContext};
use crate::pid_space::clock;
use crate::wire::Credentials;
use crate::wire::loans;
use crate::wire::loans::{Action, Answer, Loan, LoanKind, Locate, ObjectId, Order, StreamRole};
use rustix::fs::OFlags;
use std::cell::{Cell, OnceCell};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

pub const ADMIN_SOCKET: &str = "/run/ssi/admin.sock";
/// More than the forwarder's own limit for an order.
const ANSWER_WITHIN: Duration = Duration::from_secs(12);

/// Connects on first use.
#[derive(Debug)]
pub struct Forwarder {
    pub node: u32,
    socket: OnceCell<UnixStream>,
    has_mounted: Cell<bool>,
}

impl Order {
    pub(crate) fn about(loan: &Loan, action: Action, number: u64) -> Order {
        Order { action: action.into(), loan: loan.clone(), number, ..Order::default() }
    }

    pub(crate) fn for_object(object: ObjectId, action: Action) -> Order {
        Order { action: action.into(), object, ..Order::default() }
    }
}

impl Forwarder {
    pub fn new(node: u32) -> Forwarder {
        Forwarder { node, socket: OnceCell::new(), has_mounted: Cell::new(false) }
    }

    fn connect(&self) -> io::Result<&UnixStream> {
        if let Some(socket) = self.socket.get() {
            return Ok(socket);
        }
        let socket = UnixStream::connect(Path::new(loans::SOCKET_DIRECTORY).join(loans::SOCKET))?;
        socket.set_read_timeout(Some(ANSWER_WITHIN))?;
        Ok(self.socket.get_or_init(|| socket))
    }

    fn start(&self) -> io::Result<&UnixStream> {
        let mut daemon = base::Client::open(ADMIN_SOCKET.as_ref(), loans::SERVICE)?;
        daemon.set_timeout(Some(ANSWER_WITHIN))?;
        daemon.call::<()>(&Locate { node: self.node, must_start: true })?;
        self.connect()
    }

    pub fn call(&self, order: &Order, fds: &[BorrowedFd<'_>]) -> io::Result<(Answer, Option<OwnedFd>)> {
        let exchange = || {
            let socket = self.connect().or_else(|_| self.start())?;
            let answer = loans::send(socket, order, fds).and_then(|()| loans::receive::<Answer>(socket));
            // A late answer must not pass for the next one.
            answer.inspect_err(|_| drop(socket.shutdown(std::net::Shutdown::Both)))
        };
        let (answer, mut fds) = exchange().map_err(|error| {
            io::Error::other(format!("ssi-forward does not answer ({error}); see its log"))
        })?;
        match answer.errno {
            0 => Ok((answer, fds.pop())),
            libc::ETIMEDOUT => {
                Err(io::Error::other("its node does not answer on the forwarders' TCP port (`port` + 2)"))
            }
            libc::ENOBUFS => Err(io::Error::other("it has more than 512 KiB of unread input there")),
            errno => Err(io::Error::from_raw_os_error(errno)),
        }
    }

    /// For an order that makes a loan.
    pub fn make(&self, order: &Order, fds: &[BorrowedFd<'_>]) -> io::Result<Loan> {
        self.call(order, fds)?.0.loan.ok_or(io::ErrorKind::InvalidData.into())
    }

    /// The loan for which a mount, pipe, socket or process of this node stands.
    pub fn find(&self, object: ObjectId) -> Result<Option<Loan>, Error> {
        if self.connect().is_err() {
            return Ok(None);
        }
        Ok(self
            .call(&Order::for_object(object, Action::Find), &[])
            .context("find what it has on other nodes")?
            .0
            .loan)
    }

    /// True if a process that has left this node still writes to the file, at an offset that others may share.
    pub fn has_lent_offset(&self, file: ObjectId) -> Result<bool, Error> {
        if self.connect().is_err() {
            return Ok(false);
        }
        let answer = self.call(&Order::for_object(file, Action::Find), &[]);
        Ok(answer.context("find the other writers of a file")?.0.number == 1)
    }

    pub fn lend(&self, kind: LoanKind, file: &OwnedFd, user: &Credentials) -> io::Result<Loan> {
        self.make(&Self::order_to_lend(kind, file, user)?, &[file.as_fd()])
    }

    /// Lends an open file together with its offset. It had `flags` at the freeze.
    pub fn lend_with_offset(&self, file: &OwnedFd, flags: OFlags, user: &Credentials) -> io::Result<Loan> {
        let mut order =
            Order { number: flags.bits().into(), ..Self::order_to_lend(LoanKind::File, file, user)? };
        order.loan.set_role(StreamRole::Shared);
        let (answer, _) = self.call(&order, &[file.as_fd()])?;
        let outdated = || io::Error::other("ssi-forward is of an older release; restart this node");
        answer.loan.filter(|_| answer.number == 1).ok_or_else(outdated)
    }

    fn order_to_lend(kind: LoanKind, file: &OwnedFd, user: &Credentials) -> io::Result<Order> {
        let loan = Loan {
            kind: kind.into(),
            object: ObjectId::of(file)?,
            boot_id: clock::boot_id(),
            is_noexec: rustix::fs::fstatvfs(file)?.f_flag.contains(rustix::fs::StatVfsMountFlags::NOEXEC),
            ..Loan::default()
        };
        let user = Credentials { groups: Vec::new(), ..*user };
        Ok(Order { user, ..Order::about(&loan, Action::Lend, 0) })
    }

    pub fn has_mounted(&self) -> bool {
        self.has_mounted.get()
    }

    pub fn mount(&self, loan: &Loan) -> io::Result<OwnedFd> {
        self.has_mounted.set(true);
        self.call(&Order::about(loan, Action::Mount, 0), &[])?.1.ok_or(io::ErrorKind::InvalidData.into())
    }

    /// The original descriptor, if it is on this node and has not been read beyond `offset`.
    pub fn take_back(&self, loan: &Loan, offset: u64) -> io::Result<Option<OwnedFd>> {
        if loan.host == self.node {
            Ok(self.call(&Order::about(loan, Action::TakeBack, offset), &[])?.1)
        } else {
            Ok(None)
        }
    }
}
