//! Executes a page of the leader's calls, which it has sent as one request.

use super::ObjectError;
use super::server::ObjectServer;
use crate::rpc::{COPIES_PER_STORE, ObjectRequest, ObjectResponse};
use base::NodeId;
use bytes::Bytes;
use futures_util::{StreamExt, stream};

/// The response for a request that has failed.
pub fn failure(fault: &ObjectError) -> ObjectResponse {
    let errno = fault.errno();
    ObjectResponse {
        errno: errno.raw_os_error().unsigned_abs(),
        cause: if errno == rustix::io::Errno::IO { fault.to_string() } else { String::new() },
        is_out_of_service: matches!(fault, ObjectError::OutOfService(_)),
        ..ObjectResponse::default()
    }
}

pub async fn execute(server: &ObjectServer, from: NodeId, mut first: ObjectRequest) -> Vec<ObjectResponse> {
    let mut requests = vec![];
    for ObjectRequest { object, call, .. } in std::mem::take(&mut first.more) {
        requests.push(ObjectRequest { object, call, ..first.clone() });
    }
    requests.insert(0, first);
    let execute = |request| async move {
        let result = server.execute(from, request, Bytes::new()).await;
        result.map_or_else(|fault| failure(&fault), |(response, _)| response)
    };
    stream::iter(requests).map(execute).buffered(COPIES_PER_STORE).collect().await
}
