//! Several links that share one reactor.

use super::*;
use rustix::event::{PollFd, PollFlags, poll};
use std::time::Duration;

/// Links of one reactor, and the raw sockets at their other ends. A link's token is its index.
struct SharedReactor {
    reactor: Reactor,
    links: Vec<TcpLink>,
    sinks: Vec<RecordingSink>,
    wires: Vec<UnixStream>,
}

impl SharedReactor {
    fn new(count: u64) -> SharedReactor {
        let mut many = SharedReactor {
            reactor: Reactor::new().unwrap(),
            links: Vec::new(),
            sinks: Vec::new(),
            wires: Vec::new(),
        };
        for token in 0..count {
            let (ours, theirs) = UnixStream::pair().unwrap();
            theirs.set_nonblocking(true).unwrap();
            let link =
                TcpLink::new(ours.into(), Token(token), &mut many.reactor, Protection::Plain, Vec::new());
            many.links.push(link.unwrap());
            many.sinks.push(RecordingSink::default());
            many.wires.push(theirs);
        }
        many
    }

    /// Waits, and lets every link that was reported receive.
    fn turn(&mut self, longest: Option<Duration>) {
        let mut ready = Vec::new();
        self.reactor.wait(longest, &mut ready).unwrap();
        for ready in ready {
            let at = ready.token.0 as usize;
            while self.links[at].receive(&mut self.reactor, &mut self.sinks[at], usize::MAX).unwrap() {}
        }
    }
}

#[test]
fn news_of_one_link_that_come_while_another_is_asked_are_not_lost() {
    let mut many = SharedReactor::new(2);
    many.turn(None);
    give(&mut many.wires[1], &wire(&[request(1, b"for the second", b"")], false));
    assert!(!many.links[0].receive(&mut many.reactor, &mut many.sinks[0], usize::MAX).unwrap());
    // A thread that polls the reactor's own descriptor is woken.
    let mut watched = [PollFd::new(&many.reactor, PollFlags::IN)];
    assert_eq!(poll(&mut watched, None).unwrap(), 1);
    many.turn(None);
    assert_eq!(many.sinks[1].delivered.len(), 1);
}

#[test]
fn a_link_that_nobody_looks_at_does_not_starve_another() {
    let mut many = SharedReactor::new(2);
    many.turn(None);
    let long = wire(&[request(0, &[1; 200_000], b"")], false);
    let mut given = 0;
    for _ in 0..6 {
        let mut rest = &long[..];
        while !rest.is_empty() {
            let gave = give(&mut many.wires[0], rest);
            if gave == 0 {
                break;
            }
            rest = &rest[gave..];
        }
        given += long.len() - rest.len();
    }
    give(&mut many.wires[1], &wire(&[request(1, b"for the second", b"")], false));
    assert!(given > 150_000, "the first link's socket is full");
    while many.sinks[1].delivered.is_empty() {
        many.turn(None);
    }
}

#[test]
fn a_link_outlives_the_thread_that_began_to_receive_for_it() {
    let mut many = std::thread::spawn(move || {
        let mut many = SharedReactor::new(1);
        many.turn(None);
        many
    })
    .join()
    .unwrap();
    for slot in 0..3 {
        give(&mut many.wires[0], &wire(&[request(slot, b"after", b"")], false));
        while many.sinks[0].delivered.len() <= slot.into() {
            many.turn(None);
        }
        many = std::thread::spawn(move || {
            many.turn(Some(Duration::ZERO));
            many.links[0].push(request(0, b"reply", b""));
            many.links[0].flush(&mut many.reactor).unwrap();
            many
        })
        .join()
        .unwrap();
    }
    let mut bytes = [0; 500];
    assert_eq!(many.wires[0].read(&mut bytes).unwrap(), 3 * (4 + 32 + 5));
}

#[test]
fn closing_a_link_ends_it_for_the_other_end_whatever_is_under_way() {
    let mut many = SharedReactor::new(2);
    many.turn(None);
    while many.links[0].room() > 0 {
        many.links[0].push(piece(1, 0, 100_000, 7));
        many.links[0].flush(&mut many.reactor).unwrap();
    }
    let mut link = many.links.remove(0);
    link.close(&mut many.reactor);
    link.close(&mut many.reactor);
    assert!(link.flush(&mut many.reactor).is_err());
    drop(link);
    many.wires[0].set_nonblocking(false).unwrap();
    let mut all = Vec::new();
    let ended = many.wires[0].read_to_end(&mut all);
    assert!(ended.is_ok() && !all.is_empty(), "what was sent comes, then the end: {ended:?}");
    // A reused token refers only to the new link.
    let (ours, mut theirs) = UnixStream::pair().unwrap();
    let again = TcpLink::new(ours.into(), Token(0), &mut many.reactor, Protection::Plain, Vec::new());
    many.links.insert(0, again.unwrap());
    give(&mut theirs, &wire(&[request(1, b"hello", b"")], false));
    while many.sinks[0].delivered.is_empty() {
        many.turn(None);
    }
}
