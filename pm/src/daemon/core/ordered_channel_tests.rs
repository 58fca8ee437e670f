//! Ordered channels over links that lose, delay, duplicate and reorder, between daemons that restart.

use super::*;
use base::Prng;

fn number(body: &RequestBody) -> u32 {
    match body {
        RequestBody::Where(n) => *n,
        other => panic!("not a number: {other:?}"),
    }
}

/// Sends 200 numbers over `ways` paths, each of which loses, delays and reorders requests and replies, to a receiver that
/// supports only some.
fn deliver(seed: u64, ways: usize, knows: impl Fn(u32) -> bool) -> Vec<u32> {
    let mut prng = Prng::new(seed);
    let (mut channel, mut inlet) = (OrderedChannel::new(7), ChannelReceiver::default());
    let (mut requests, mut replies, mut received) = (Vec::new(), Vec::new(), Vec::new());
    let (mut now, mut pushed) = (Time(0), 0);
    while pushed < 200 || channel.bytes() > 0 {
        now = now + Duration::from_millis(prng.below(20));
        if pushed < 200 && prng.one_in(2) {
            channel.push(RequestBody::Where(pushed + 1));
            pushed += 1;
        }
        while let Some(sent) = channel.poll(now) {
            requests.extend(std::iter::repeat_n(sent, ways));
        }
        if !requests.is_empty() {
            let (ticket, body) = requests.swap_remove(prng.below(requests.len() as u64) as usize);
            let errno = (!prng.one_in(5)).then(|| match knows(number(&body)) {
                true => admit(&mut inlet, ticket, &body, &mut received),
                false => Errno::INVAL.raw_os_error() as u32,
            });
            replies.push((ticket, errno.filter(|_| !prng.one_in(5))));
        }
        if !replies.is_empty() && prng.one_in(2) {
            match replies.swap_remove(prng.below(replies.len() as u64) as usize) {
                (ticket, Some(errno)) => drop(channel.answered(now, ticket, errno)),
                (ticket, None) => channel.failed(now, ticket),
            }
        }
    }
    received
}

/// The receiver's reply; executed requests are added to `received`.
fn admit(
    inlet: &mut ChannelReceiver,
    ticket: SendAttempt,
    body: &RequestBody,
    received: &mut Vec<u32>,
) -> u32 {
    match inlet.admit(ticket.lane, ticket.sequence) {
        ReceiveDecision::Next => {
            received.push(number(body));
            0
        }
        ReceiveDecision::Answer(errno) => errno,
    }
}

/// The queued requests that a receiver executes over a reliable link.
fn rest(channel: &mut OrderedChannel, inlet: &mut ChannelReceiver, now: Time) -> Vec<u32> {
    let mut received = Vec::new();
    while let Some((ticket, body)) = channel.poll(now) {
        assert_eq!(admit(inlet, ticket, &body, &mut received), 0);
        channel.answered(now, ticket, 0);
    }
    received
}

#[test]
fn every_request_is_carried_out_once_and_in_order_over_a_bad_link() {
    for seed in 0..50 {
        assert_eq!(deliver(seed, 1, |_| true), (1..=200).collect::<Vec<_>>(), "seed {seed}");
    }
}

#[test]
fn what_a_receiver_of_an_earlier_version_does_not_know_holds_nothing_up() {
    for seed in 0..50 {
        let known = |n: u32| !n.is_multiple_of(7);
        let expected: Vec<u32> = (1..=200).filter(|n| known(*n)).collect();
        assert_eq!(deliver(seed, 1, known), expected, "seed {seed}");
    }
}

#[test]
fn a_receiver_that_was_restarted_gets_what_was_not_answered() {
    let (mut channel, mut old) = (OrderedChannel::new(1), ChannelReceiver::default());
    for n in 1..=3 {
        channel.push(RequestBody::Where(n));
    }
    let (first, _) = channel.poll(Time(0)).unwrap();
    assert_eq!(old.admit(first.lane, first.sequence), ReceiveDecision::Next);
    channel.answered(Time(0), first, 0);
    let mut new = ChannelReceiver::default();
    let (second, _) = channel.poll(Time(0)).unwrap();
    assert!(channel.poll(Time(0)).is_some(), "more than one may be under way once the lane is known");
    let ReceiveDecision::Answer(errno) = new.admit(second.lane, second.sequence) else { panic!("not known") };
    channel.answered(Time(0), second, errno);
    assert_eq!(rest(&mut channel, &mut new, Time(0)), [2, 3]);
}

#[test]
fn what_goes_two_ways_is_carried_out_once_and_in_order() {
    for seed in 0..200 {
        assert_eq!(deliver(seed, 2, |_| true), (1..=200).collect::<Vec<_>>(), "seed {seed}");
    }
}

#[test]
fn a_late_copy_of_the_first_request_misleads_a_receiver_that_was_restarted_only_once() {
    let (mut channel, mut old, mut new) =
        (OrderedChannel::new(1), ChannelReceiver::default(), ChannelReceiver::default());
    (1..=4).for_each(|n| channel.push(RequestBody::Where(n)));
    for _ in 1..=2 {
        let (ticket, _) = channel.poll(Time(0)).unwrap();
        assert_eq!(old.admit(ticket.lane, ticket.sequence), ReceiveDecision::Next);
        channel.answered(Time(0), ticket, 0);
    }
    assert_eq!(new.admit(1, 1), ReceiveDecision::Next, "the copy");
    let (third, _) = channel.poll(Time(0)).unwrap();
    let ReceiveDecision::Answer(errno) = new.admit(third.lane, third.sequence) else {
        panic!("there is a gap")
    };
    channel.answered(Time(0), third, errno);
    // One EAGAIN may come from reordering, so the sender only retries. EAGAIN for the first request of a round proves a gap.
    let later = Time(0) + RETRY_MAX;
    let (again, _) = channel.poll(later).unwrap();
    assert_eq!((again.lane, again.sequence), (third.lane, third.sequence));
    channel.answered(later, again, errno);
    let later = later + RETRY_MAX;
    assert_eq!(rest(&mut channel, &mut new, later), [3, 4]);
}

#[test]
fn a_receiver_that_does_not_take_this_node_for_alive_is_not_pestered() {
    let (mut channel, mut now, mut sent) = (OrderedChannel::new(1), Time(0), 0);
    channel.push(RequestBody::Where(1));
    while now < Time(0) + Duration::from_secs(10) {
        while let Some((ticket, _)) = channel.poll(now) {
            sent += 1;
            assert!(sent < 100, "it is asked without a pause");
            channel.answered(now, ticket, Errno::AGAIN.raw_os_error() as u32);
        }
        now = now + Duration::from_millis(1);
    }
}

#[test]
fn a_sender_that_was_restarted_is_heard() {
    let mut inlet = ChannelReceiver::default();
    assert_eq!(inlet.admit(10, 1), ReceiveDecision::Next);
    assert_eq!(inlet.admit(10, 2), ReceiveDecision::Next);
    assert_eq!(inlet.admit(20, 1), ReceiveDecision::Next);
    assert_ne!(inlet.admit(10, 3), ReceiveDecision::Next, "a late request of the earlier life");
}

#[test]
fn only_a_request_that_is_ahead_within_the_window_is_early() {
    let (mut inlet, last) = (ChannelReceiver::default(), 1 + CHANNEL_WINDOW as u64);
    inlet.admit(10, 1);
    assert_eq!([1, 2, 3, last, last + 1].map(|n| inlet.is_early(10, n)), [false, false, true, true, false]);
    assert!(!inlet.is_early(11, 3));
}
