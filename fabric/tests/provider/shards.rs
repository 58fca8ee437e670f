//! Endpoints with I/O threads, over real links.

use crate::world::{ECHO, Fixture, TIMEOUT, eventually, on_grounds, over, pattern, peer, service};
use fabric::{ClusterKey, Endpoint, IoThreads, Keys, Message, Provider, RdmaSettings, Rights};
use futures_util::future::{join, join_all};
use std::time::Instant;

const THREADS: usize = 2;
const PARTS: usize = 4;
const PART_BYTES: usize = 300_000;

/// Writes, reads back and echoes all parts at once.
async fn exchange(caller: &Endpoint, server: &Endpoint, seed: usize) {
    let bytes = pattern(PARTS * PART_BYTES, seed);
    let [source, copy, remote] = &[caller, caller, server].map(|end| end.register(bytes.len()).unwrap());
    source.span().fill(&bytes);
    let key = &remote.grant(peer(1), Rights::ALL).unwrap();
    let part = |at: usize| {
        let request = Message { bulk: bytes.slice(at..at + PART_BYTES), ..Message::default() };
        async move {
            caller.write(key, at as u64, &[source.part(at, PART_BYTES).unwrap()], TIMEOUT).await.unwrap();
            caller.read(key, at as u64, &[copy.part(at, PART_BYTES).unwrap()], TIMEOUT).await.unwrap();
            let reply = caller.call_unordered(peer(2), ECHO, request.clone(), 2 * PART_BYTES, TIMEOUT).await;
            assert!(reply.unwrap() == request);
        }
    };
    join_all((0..bytes.len()).step_by(PART_BYTES).map(part)).await;
    let mut back = vec![0; bytes.len()];
    copy.span().copy_to(&mut back);
    assert!(back == bytes);
}

async fn all_threads_carry_data_through_one_port_and_a_key_change(world: Fixture) {
    let (mut rdma, threads) = (RdmaSettings::default(), IoThreads { count: THREADS, cpus: None });
    rdma.encrypted = true;
    let [caller, server] =
        [1, 2].map(|node| Endpoint::bind_with_threads(world.config(node), &rdma, &threads).unwrap());
    server.serve(ECHO, service(|_, request| async { tokio::spawn(async { request }).await.unwrap() }));
    caller.set_address(peer(2), server.address());
    over(if world.variant.is_verbs() { Provider::Verbs } else { Provider::Tcp }, &caller).await;
    let (links, end, mut rounds) = (server.status().accepted + THREADS, Instant::now() + TIMEOUT, 0);
    while server.status().accepted < links {
        assert!(Instant::now() < end, "the routes do not open: {:#?}", server.status());
        exchange(&caller, &server, rounds).await;
        rounds += 1;
    }
    for end in [&server, &caller] {
        end.set_keys(Keys::one(ClusterKey::from_bytes([9; 32])));
    }
    join(exchange(&caller, &server, 100), async { caller.renew_links() }).await;
    eventually("the renewal", || !caller.is_renewing()).await;
    exchange(&caller, &server, 101).await;
    assert_eq!(server.status().refused.total(), 0);
    assert!(caller.status().peers[0].bytes_sent as usize > (rounds + 2) * PARTS * PART_BYTES);
    caller.close().await;
    eventually("the end of all links", || server.status().accepted == 0).await;
    server.close().await;
}

on_grounds!(
    [tcp, tcp_authenticated, verbs, verbs_encrypted]
        [all_threads_carry_data_through_one_port_and_a_key_change]
);
