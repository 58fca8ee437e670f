use super::*;
use crate::model::checksum;
use crate::rpc::{TRANSFER_BYTES_MAX as SMALL, WRITE_BYTES_MAX as LARGE};
use futures_util::FutureExt;

async fn endpoint() -> Endpoint {
    let (local, key) = (Peer { node: NodeId(1), role: Role::Data }, fabric::ClusterKey::from_bytes([7; 32]));
    Endpoint::bind(fabric::Config::new(local, ([127, 0, 0, 1], 0).into(), key, "test")).await.unwrap()
}

#[tokio::test]
async fn an_unanswered_request_loses_its_key() {
    let endpoint = endpoint().await;
    let pool = Pools::new(Some(&endpoint), 4).plain;
    let (mut client, server) = (Buffer::or_heap(pool.take(1).await, 0), pool.take(1).await.unwrap());
    let exposure = client.expose();
    let remote = exposure.grant(NodeId(1), 0..SMALL).unwrap();
    let key = fabric::RemoteKey::decode(remote.key[..].try_into().unwrap()).unwrap();
    let push = async |byte| {
        let span = server.place.span(0..1).unwrap();
        span.fill(&[byte]);
        endpoint.write(&key, remote.offset, &[span], ATTEMPT_TIMEOUT).await
    };
    exposure.request_sent();
    push(1).await.unwrap();
    drop(exposure);
    push(2).await.unwrap_err();
    assert_eq!(client[0], 1);
}

#[tokio::test(start_paused = true)]
async fn a_pool_is_bounded_and_neither_borrowers_nor_small_buffers_starve_a_large_one() {
    let pool = Pools::new(Some(&endpoint().await), 12).plain;
    let borrowed = Vec::from_iter(std::iter::from_fn(|| pool.borrow(SMALL)));
    assert_eq!(borrowed.len(), 8);
    let small = pool.take(SMALL).await.unwrap();
    let mut large = Box::pin(pool.take(LARGE));
    assert!((&mut large).now_or_never().is_none() && pool.take(SMALL).now_or_never().is_none());
    drop(small);
    let _large = large.await.unwrap();
    assert!(pool.take_unless_stalled(SMALL).await.is_none());
    assert!(pool.take_unless_stalled(SMALL).now_or_never().is_some(), "each request waits anew");
}

#[tokio::test]
async fn memory_that_a_failed_transfer_may_still_write_is_not_handed_out() {
    let pool = Pools::new(Some(&endpoint().await), 4).plain;
    let mut failed = pool.take(SMALL).await.unwrap();
    let late = failed.place.span(0..1).unwrap();
    failed.filled_by(async { None }).await;
    drop(failed);
    let next = Buffer::or_heap(pool.take(LARGE).await, 0);
    late.fill(&[1]);
    assert_eq!(next[0], 0);
}

#[tokio::test]
async fn work_that_has_begun_outlives_its_caller() {
    let ((go, wait), (done, ended)) = (tokio::sync::oneshot::channel(), tokio::sync::oneshot::channel());
    let transport = Transport::Fabric(endpoint().await);
    assert!(transport.finish(async { done.send(wait.await) }).now_or_never().is_none());
    go.send(7).unwrap();
    assert_eq!(ended.await, Ok(Ok(7)));
}

#[test]
fn a_payload_in_parts_has_the_bytes_and_checksums_of_a_whole_one() {
    let mut random = base::Prng::new(1);
    let bytes = Bytes::from_iter((0..30_000).map(|_| random.below(256) as u8));
    for _ in 0..200 {
        let mut cut =
            || [1, 2_048, 4_096].map(|unit| random.below(30_000) / unit * unit)[random.below(3) as usize];
        let (offset, mut cuts, mut ends) = (cut(), [0, cut(), cut(), cut(), 30_000], [cut(), cut()]);
        cuts.sort_unstable();
        ends.sort_unstable();
        let parts = cuts.windows(2).map(|cut| bytes.slice(cut[0] as usize..cut[1] as usize).into());
        let range = ends[0] as usize..ends[1] as usize;
        let slice = WritePayload::from_iter(parts).slice(range.clone());
        assert_eq!(slice.bytes(), bytes[range.clone()]);
        assert_eq!(slice.checksums(offset), checksum::of_range(offset, &bytes[range]));
    }
}
