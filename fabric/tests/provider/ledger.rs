//! Records requests and their executions, to check exactly-once, in-order delivery with the reply to the right caller.
//!
//! Invariant: requests are numbered per channel, in the order in which they are sent.

use crate::world::{ECHO, PRIORITIES, pattern, service};
use base::Prng;
use fabric::{Endpoint, Error, Message, Peer, Priority, Reply, Service};
use parking_lot::Mutex;
use std::collections::HashSet;
use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

/// How a request ended, as far as its caller knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedExecution {
    /// It was answered, or one-way: executed once.
    Once,
    /// It failed or was cancelled: executed at most once.
    AtMostOnce,
}

#[derive(Default)]
struct ChannelLedger {
    /// Indexed by request number.
    sent: Vec<ExpectedExecution>,
    /// Request numbers in the order in which the service started them.
    started: Vec<u64>,
}

/// The requests between one caller and one server.
#[derive(Default)]
pub struct RequestLedger {
    channels: [Mutex<ChannelLedger>; 4],
}

/// A request's priority and sizes.
#[derive(Clone, Copy, Debug)]
pub struct RequestShape {
    pub priority: Priority,
    pub bulk: usize,
    pub reply: usize,
}

impl RequestShape {
    /// A random request; bulk and reply are mostly short, and otherwise up to `bytes_max`.
    pub fn any(prng: &mut Prng, bytes_max: u64) -> RequestShape {
        let mut bytes = || {
            if prng.one_in(4) { prng.below(bytes_max + 1) as usize } else { prng.below(200) as usize }
        };
        let (bulk, reply) = (bytes(), bytes());
        RequestShape { priority: PRIORITIES[prng.below(4) as usize], bulk, reply }
    }

    fn request(&self, number: u64) -> Message {
        let mut head = number.to_le_bytes().to_vec();
        head.extend((self.priority as u32).to_le_bytes());
        head.extend((self.reply as u32).to_le_bytes());
        Message { head: head.into(), bulk: pattern(self.bulk, number as usize) }
    }

    fn answer(&self, number: u64) -> Message {
        Message { head: number.to_le_bytes().to_vec().into(), bulk: pattern(self.reply, number as usize + 1) }
    }
}

/// A service that dispatches to a separate ledger for each caller.
pub fn by_caller(ledgers: Vec<(Peer, Arc<dyn Service>)>) -> Arc<dyn Service> {
    Arc::new(PerCallerService(ledgers))
}

struct PerCallerService(Vec<(Peer, Arc<dyn Service>)>);

impl Service for PerCallerService {
    fn handle(self: Arc<Self>, from: Peer, request: Message) -> Reply {
        let book = self.0.iter().find(|(peer, _)| *peer == from);
        book.expect("only those ask that have a book").1.clone().handle(from, request)
    }
}

impl RequestLedger {
    /// The service that records executions. Some of its replies yield several times first.
    pub fn service(self: &Arc<RequestLedger>) -> Arc<dyn Service> {
        let ledger = self.clone();
        service(move |_: Peer, request: Message| {
            let number = u64::from_le_bytes(request.head[..8].try_into().expect("eight bytes are a number"));
            let field = |at: usize| {
                u32::from_le_bytes(request.head[at..at + 4].try_into().expect("four bytes are a number"))
            };
            let (channel, reply) = (field(8) as usize, field(12) as usize);
            assert!(request.bulk == pattern(request.bulk.len(), number as usize), "bulk changed on the way");
            ledger.channels[channel].lock().started.push(number);
            async move {
                for _ in 0..number % 3 {
                    tokio::task::yield_now().await;
                }
                RequestShape { priority: PRIORITIES[channel], bulk: 0, reply }.answer(number)
            }
        })
    }

    /// Calls the server's ledger service, and records the outcome. Dropping the future cancels the call.
    pub async fn call(
        &self,
        caller: &Endpoint,
        server: Peer,
        kind: RequestShape,
        deadline: Duration,
    ) -> Result<(), Error> {
        let channel = &self.channels[kind.priority as usize];
        let (mut call, mut number) = (None, 0);
        // Number the call at its first poll, because that is when it is sent.
        let first = poll_fn(|context| {
            let mut channel = channel.lock();
            number = channel.sent.len() as u64;
            channel.sent.push(ExpectedExecution::AtMostOnce);
            let asked = caller.call(server, ECHO, kind.priority, kind.request(number), deadline);
            Poll::Ready(call.insert(Box::pin(asked)).as_mut().poll(context))
        })
        .await;
        let outcome = match (first, call) {
            (Poll::Pending, Some(call)) => call.await,
            (Poll::Pending, None) => unreachable!("it was just begun"),
            (Poll::Ready(outcome), _) => outcome,
        };
        let reply = outcome?;
        assert!(reply == kind.answer(number), "request {number} got the reply of another");
        channel.lock().sent[number as usize] = ExpectedExecution::Once;
        Ok(())
    }

    /// Sends a one-way request to the server's ledger service.
    pub fn send(
        &self,
        caller: &Endpoint,
        server: Peer,
        kind: RequestShape,
        deadline: Duration,
    ) -> Result<(), Error> {
        let mut channel = self.channels[kind.priority as usize].lock();
        let number = channel.sent.len() as u64;
        let sent = caller.send(server, ECHO, kind.priority, kind.request(number), deadline);
        channel.sent.push(if sent.is_ok() { ExpectedExecution::Once } else { ExpectedExecution::AtMostOnce });
        sent
    }

    /// True once every request that must execute has done so.
    pub fn is_settled(&self) -> bool {
        self.channels.iter().all(|channel| {
            let channel = channel.lock();
            let started: HashSet<u64> = channel.started.iter().copied().collect();
            let missing = |(number, ending): (u64, &ExpectedExecution)| {
                *ending == ExpectedExecution::Once && !started.contains(&number)
            };
            !(0..).zip(&channel.sent).any(missing)
        })
    }

    /// Asserts that every request executed as often as it may, in sending order.
    pub fn check(&self) {
        for (channel, name) in self.channels.iter().zip(PRIORITIES) {
            let channel = channel.lock();
            let ordered = channel.started.windows(2).all(|two| two[0] < two[1]);
            assert!(ordered, "{name:?}: started twice or in another order: {:?}", channel.started);
            for (number, ending) in channel.sent.iter().enumerate() {
                let started = channel.started.binary_search(&(number as u64)).is_ok();
                assert!(
                    started || *ending == ExpectedExecution::AtMostOnce,
                    "{name:?}: {number} was answered by nobody"
                );
            }
        }
    }
}
