//! Sends the calls about many objects as one request to each store.

use super::Stores;
use crate::model::StoreNumber;
use crate::peers::RemoteAccessGuard;
use crate::rpc::{COPIES_PER_STORE, ObjectCall, ObjectRequest, ObjectResponse};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use std::collections::BTreeMap;
use std::time::Duration;

/// The most calls in one request.
const CALLS_MAX: usize = 64;
/// How long a page waits for one object's lock, client or invalidation. After that, the object is repaired alone.
pub const PAGE_PATIENCE: Duration = Duration::from_secs(2);

pub fn by_store<T>(items: impl IntoIterator<Item = (StoreNumber, T)>) -> BTreeMap<StoreNumber, Vec<T>> {
    let mut groups = BTreeMap::<_, Vec<T>>::new();
    items.into_iter().for_each(|(store, item)| groups.entry(store).or_default().push(item));
    groups
}

impl Stores {
    /// Makes the `call` of each item. Returns those whose call has succeeded, with the responses.
    pub async fn call_each<T>(
        &self,
        items: BTreeMap<StoreNumber, Vec<T>>,
        call: impl Fn(&T) -> ObjectRequest,
    ) -> Vec<(T, ObjectResponse)> {
        let of_store = |(store, items): (StoreNumber, Vec<T>)| {
            let calls = Vec::from_iter(items.iter().map(&call));
            async move { items.into_iter().zip(self.send(store, calls).await) }
        };
        let all = join_all(items.into_iter().map(of_store)).await.into_iter().flatten();
        all.filter_map(|(item, response)| Some((item, response.filter(|response| response.errno == 0)?)))
            .collect()
    }

    /// Returns the responses to the first calls, or to all unless a request has failed.
    async fn send(&self, store: StoreNumber, calls: Vec<ObjectRequest>) -> Vec<Option<ObjectResponse>> {
        let is_rebuild =
            calls.first().is_some_and(|first| matches!(first.call, Some(ObjectCall::Rebuild(_))));
        let _turn = if is_rebuild { Some(self.turn_as_source(store).await) } else { None };
        let (mut responses, mut calls) = (Vec::new(), calls.into_iter());
        while let Some(first) = calls.next() {
            let more = Vec::from_iter(calls.by_ref().take(CALLS_MAX - 1));
            let response = self.request(store, ObjectRequest { more: more.clone(), ..first }).await;
            match response {
                // A store of release 0.3 executes only the first call.
                Some(response) if response.page.is_empty() => {
                    let others = stream::iter(more).map(|call| self.request(store, call));
                    responses.push(Some(response));
                    responses.extend(others.buffered(COPIES_PER_STORE).collect::<Vec<_>>().await);
                }
                Some(response) => responses.extend(response.page.into_iter().map(Some)),
                None => break,
            }
        }
        responses
    }

    async fn request(&self, store: StoreNumber, request: ObjectRequest) -> Option<ObjectResponse> {
        let (request, guard) = (ObjectRequest { is_direct: true, ..request }, RemoteAccessGuard::default());
        Some(self.leader.peers.object(store, request, Default::default(), &guard).await.ok()?.0)
    }
}
