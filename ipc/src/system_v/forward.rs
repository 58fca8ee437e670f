//! In `ssid`: passes a call on another node's object to the forwarder, and watches the caller's signals while it waits.

use super::arguments::{MSG_TYPE_BYTES, Pointers, SEM_STAT_ANY, TIMEOUT_BYTES, semaphores_in};
use super::caller::Caller;
use super::owners;
use super::wire::{Forward, Function, Kind, SystemCall};
use crate::client::{RETRY_DELAY, RelayClient};
use crate::wire::{Order, Reply, Task};
use pm::daemon::TrappedCall;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, Result};
use std::cell::Cell;
use std::io::ErrorKind::WouldBlock;
use std::time::Duration;

/// The kernel restarts the call, unless a handler runs.
const ERESTARTNOHAND: Errno = Errno::from_raw_os_error(514);

thread_local! {
    static CONNECTION: Cell<Option<base::Client>> = const { Cell::new(None) };
}

pub struct Forwarding<'a> {
    pub relays: &'a RelayClient,
    pub trap: &'a TrappedCall,
    pub caller: &'a Caller,
    /// How often the caller's signals are checked.
    pub interval: Duration,
}

impl Forwarding<'_> {
    /// Completes the trapped call.
    pub fn run(&self, call: SystemCall, pointers: Pointers) {
        let is_delivered = self.trap.respond(super::traps::response(self.result(call, pointers)));
        let id = self.trap.call.id;
        self.tell(if is_delivered { Task::Delivered(id) } else { Task::Abandoned(id) });
    }

    fn result(&self, mut call: SystemCall, pointers: Pointers) -> Result<u64> {
        let room = (call.function() == Function::Msgrcv).then(|| call.widen_receive());
        if call.covers_all_semaphores() {
            // The kernel counts its ids upwards, so the complement is free.
            let id = !self.trap.call.id;
            let stat = self.exchange(id, SystemCall::control(Kind::Semaphores, call.id, SEM_STAT_ANY));
            self.tell(Task::Delivered(id));
            call.count = semaphores_in(&stat?.data);
        }
        call.input = self.caller.read(pointers.buffer, call.buffer_bytes()?.0).ok();
        owners::from_caller(self.caller, &mut call)?;
        if pointers.timeout != 0 {
            call.timeout = self.caller.read(pointers.timeout, TIMEOUT_BYTES)?;
        }
        let Reply { mut value, mut data, .. } = self.exchange(self.trap.call.id, call.clone())?;
        if let Some(room) = room {
            value = value.min(room);
            data.truncate(MSG_TYPE_BYTES + value as usize);
        }
        if !data.is_empty() && self.trap.is_waiting() {
            self.caller.write(pointers.buffer, owners::to_caller(self.caller, &call, call.native(&data)))?;
        }
        Ok(value)
    }

    fn exchange(&self, trap: u64, call: SystemCall) -> Result<Reply> {
        let restarts = call.function() != Function::Semop;
        let call = SystemCall { caller: self.caller.credentials.clone(), pid: self.caller.pid, ..call };
        let mut connection =
            self.submit(Task::Forward(Forward { trap, process: self.caller.process, call }))?;
        let interval = Timespec::try_from(self.interval).map_err(|_| Errno::INVAL)?;
        // A blocked read would also be woken when the forwarder takes the order.
        while poll(&mut [PollFd::new(&connection, PollFlags::IN)], Some(&interval)) != Ok(1) {
            if !self.trap.is_waiting() {
                return Err(Errno::IDRM);
            }
            if self.caller.is_interrupted() {
                self.tell(Task::Interrupt(trap));
            }
        }
        let reply: Reply = loop {
            match connection.receive() {
                Err(error) if error.kind() == WouldBlock && self.trap.is_waiting() => {}
                reply => break reply.map_err(|_| Errno::IDRM)?,
            }
        };
        CONNECTION.set(Some(connection));
        reply.checked().map_err(|errno| if errno == Errno::INTR && restarts { ERESTARTNOHAND } else { errno })
    }

    /// Sends only while the caller waits, which proves that the credentials and memory were its own.
    fn submit(&self, task: Task) -> Result<base::Client> {
        const STARTS_MAX: usize = 3;
        let (order, mut starts) = (Order { task: Some(task) }, 0);
        while self.trap.is_waiting() && starts <= STARTS_MAX {
            if let Some(connection) = self.send(&order) {
                return Ok(connection);
            }
            match self.relays.start_forwarder() {
                Ok(_) => starts += 1,
                Err(_) => std::thread::park_timeout(RETRY_DELAY),
            }
        }
        Err(Errno::NOMEM)
    }

    fn send(&self, order: &Order) -> Option<base::Client> {
        let send = |mut connection: base::Client| connection.send(order).ok().map(|()| connection);
        CONNECTION.take().and_then(send).or_else(|| send(self.relays.connect().ok()?))
    }

    /// For the tasks that have no reply.
    fn tell(&self, task: Task) {
        CONNECTION.set(self.send(&Order { task: Some(task) }));
    }
}
