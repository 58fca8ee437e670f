//! Calls execute exactly once, in order, and reply to the right caller, over a network that cuts, delays, drops and half-closes.

use crate::ledger::{RequestLedger, RequestShape};
use crate::proxy::FaultProxy;
use crate::world::{ECHO, Fixture, TIMEOUT, ask, eventually, message, on_grounds, peer, service, silent};
use base::Prng;
use fabric::{Endpoint, Error, Limits, Priority, ServiceId};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

on_grounds!([tcp, tcp_authenticated, tcp_uring, tcp_ipv6, driven] [
    every_request_is_carried_out_once_however_links_are_cut,
    links_that_die_in_their_handshake_lose_nothing,
    a_network_that_stands_still_loses_nothing,
    what_was_sent_to_a_former_life_fails_and_the_rest_succeeds,
    a_connection_that_is_refused_fails_calls_at_once,
]);

/// Only an endpoint that is driven by a task can relay.
mod round {
    use super::who_no_way_leads_to_is_reached_by_way_of_another;
    crate::world::on_grounds!(
        [tcp, tcp_authenticated, tcp_uring, tcp_ipv6][who_no_way_leads_to_is_reached_by_way_of_another]
    );
}

/// A caller and a server with a fault-injecting proxy between them, and the ledger of their requests.
async fn relayed(world: &Fixture, seed: u64) -> (Endpoint, Endpoint, FaultProxy, Arc<RequestLedger>) {
    let (caller, server) = (world.endpoint(1).await, world.endpoint(2).await);
    let ledger: Arc<RequestLedger> = Arc::default();
    server.serve(ECHO, ledger.service());
    let relay = FaultProxy::to(server.address(), seed).await;
    caller.set_address(peer(2), relay.address);
    (caller, server, relay, ledger)
}

/// One caller's random requests; some are one-way, and some are cancelled.
async fn work(caller: Endpoint, ledger: Arc<RequestLedger>, seed: u64, count: usize, bytes_max: u64) {
    let mut prng = Prng::new(seed);
    for _ in 0..count {
        let kind = RequestShape::any(&mut prng, bytes_max);
        if prng.one_in(5) {
            ledger.send(&caller, peer(2), kind, TIMEOUT).unwrap();
        } else if prng.one_in(8) {
            let call = ledger.call(&caller, peer(2), kind, TIMEOUT);
            let timeout = Duration::from_micros(prng.below(2_000));
            if let Ok(outcome) = tokio::time::timeout(timeout, call).await {
                outcome.unwrap();
            }
        } else {
            ledger.call(&caller, peer(2), kind, TIMEOUT).await.unwrap();
        }
    }
}

async fn work_of_many(
    caller: &Endpoint,
    ledger: &Arc<RequestLedger>,
    tasks: u64,
    count: usize,
    bytes_max: u64,
) {
    let tasks =
        (0..tasks).map(|seed| tokio::spawn(work(caller.clone(), ledger.clone(), seed, count, bytes_max)));
    for task in tasks.collect::<Vec<_>>() {
        task.await.unwrap();
    }
}

async fn every_request_is_carried_out_once_however_links_are_cut(world: Fixture) {
    let (caller, server, relay, ledger) = relayed(&world, 11).await;
    relay.inject_faults(150_000);
    work_of_many(&caller, &ledger, 12, 40, 100_000).await;
    relay.inject_faults(0);
    eventually("one-way messages arrive", || ledger.is_settled()).await;
    ledger.check();
    assert!(relay.connections() > 8, "{} connections: hardly any was cut", relay.connections());
    eventually("nothing is in flight", || caller.status().peers[0].in_flight == 0).await;
    caller.close().await;
    server.close().await;
}

async fn links_that_die_in_their_handshake_lose_nothing(world: Fixture) {
    let limits = Limits { reconnect_max: Duration::from_millis(20), ..crate::world::relaxed_limits() };
    let (caller, _server, relay, ledger) = relayed(&Fixture { limits, ..world.clone() }, 12).await;
    ledger
        .call(&caller, peer(2), RequestShape { priority: Priority::Control, bulk: 0, reply: 0 }, TIMEOUT)
        .await
        .unwrap();
    relay.cut();
    relay.inject_faults(500);
    work_of_many(&caller, &ledger, 6, 6, 60).await;
    relay.inject_faults(0);
    eventually("one-way messages arrive", || ledger.is_settled()).await;
    ledger.check();
}

async fn a_network_that_stands_still_loses_nothing(world: Fixture) {
    let (caller, _server, relay, ledger) = relayed(&world, 13).await;
    let kind = RequestShape { priority: Priority::Meta, bulk: 100, reply: 5_000 };
    ledger.call(&caller, peer(2), kind, TIMEOUT).await.unwrap();
    relay.hold(true);
    let calls = (0..50).map(|_| ledger.call(&caller, peer(2), kind, TIMEOUT));
    let short = Duration::from_millis(20);
    let weather = async {
        // While the proxy stalls, a call with a short timeout fails.
        let late = ledger.call(&caller, peer(2), kind, short).await;
        assert!(matches!(late, Err(Error::Deadline { .. } | Error::Busy(_))), "{late:?}");
        relay.hold(false);
        ledger.call(&caller, peer(2), kind, TIMEOUT).await.unwrap();
        relay.hold(true);
        relay.cut();
        relay.hold(false);
    };
    let (outcomes, ()) = tokio::join!(futures_util::future::join_all(calls), weather);
    outcomes.into_iter().for_each(|outcome| outcome.unwrap());
    ledger.call(&caller, peer(2), kind, TIMEOUT).await.unwrap();
    ledger.check();
}

async fn what_was_sent_to_a_former_life_fails_and_the_rest_succeeds(world: Fixture) {
    let world = Fixture { limits: Limits { slots: [4; 4], ..crate::world::relaxed_limits() }, ..world };
    let (caller, server, relay, _) = relayed(&world, 14).await;
    let (never, asked) = silent();
    server.serve(ServiceId(101), never);
    let call = |channel| caller.call(peer(2), ServiceId(101), channel, message(b"x"), TIMEOUT);
    let sent = futures_util::future::join_all((0..4).map(|_| call(Priority::Lock)));
    let unsent = async {
        eventually("four requests run", || asked.load(SeqCst) == 4).await;
        let unsent = futures_util::future::join_all((0..6).map(|_| call(Priority::Lock)));
        let other = futures_util::future::join_all((0..3).map(|_| call(Priority::Data)));
        let weather = async {
            // Wait for the bulk lane's link: a handshake that finished after the restart would look like a second restart.
            eventually("the other requests run", || asked.load(SeqCst) == 7).await;
            relay.close(true);
            // Wait until the proxy's connections are closed, so that no unsent request reaches the old server.
            relay.ended().await;
            server.close().await;
            let next = world.endpoint(2).await;
            next.serve(ServiceId(101), service(|_, request| async move { request }));
            relay.set_target(next.address());
            relay.close(false);
            next
        };
        tokio::join!(unsent, other, weather)
    };
    let (sent, (unsent, _other, _next)) = tokio::join!(sent, unsent);
    for outcome in sent {
        assert!(matches!(outcome, Err(Error::Unreachable { .. })), "{outcome:?}");
    }
    for outcome in unsent {
        assert_eq!(outcome.unwrap(), message(b"x"));
    }
}

async fn a_connection_that_is_refused_fails_calls_at_once(world: Fixture) {
    let (caller, server, relay, ledger) = relayed(&world, 15).await;
    let (never, asked) = silent();
    server.serve(ServiceId(101), never);
    let calls = (0..40).map(|at| {
        let channel = if at % 2 == 0 { Priority::Control } else { Priority::Data };
        caller.call(peer(2), ServiceId(101), channel, message(b""), TIMEOUT)
    });
    let weather = async {
        eventually("all are under way", || asked.load(SeqCst) == 40).await;
        drop(relay);
    };
    let (outcomes, ()) = tokio::join!(futures_util::future::join_all(calls), weather);
    assert!(outcomes.iter().all(|outcome| matches!(outcome, Err(Error::Unreachable { .. }))), "{outcomes:?}");
    caller.set_address(peer(2), server.address());
    server.serve(ECHO, service(|_, request| async move { request }));
    ask(&caller, b"another session").await.unwrap();
    ledger.check();
}

/// The kernel reports the unreachable address at once, so relaying starts without the silence timeout.
async fn who_no_way_leads_to_is_reached_by_way_of_another(world: Fixture) {
    let nowhere = "240.0.0.1:7100".parse().unwrap();
    let (one, two, three) = (world.endpoint(1).await, world.endpoint(2).await, world.endpoint(3).await);
    three.serve(ECHO, service(|_, request| async move { request }));
    one.set_address(peer(2), two.address());
    two.set_address(peer(3), three.address());
    one.set_address(peer(3), nowhere);
    let answer = one.call(peer(3), ECHO, Priority::Control, message(b"x"), TIMEOUT).await;
    assert_eq!(answer.unwrap(), message(b"x"));
}
