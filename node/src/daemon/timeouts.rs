//! The `timeouts` service of the admin socket: one request with the new settings, one reply.

use crate::admin::server::{Connection, is_owner, next_frame, not_permitted, refuse};
use crate::error::Error;
use admin::SocketPaths;
use admin::wire::Response;
use base::{FrameReader, encode_frame};
use membership::Timeouts;
use pm::rights::{Right, Rights};
use std::io;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

pub const SERVICE: &str = "timeouts";
/// How long each side waits for the other's message.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Handles one connection.
pub async fn serve(connection: Connection, membership: membership::Handle) -> io::Result<()> {
    let Connection { mut stream, mut reader, peer, .. } = connection;
    let Some(wanted) = timeout(TIMEOUT, next_frame(&mut stream, &mut reader)).await?? else { return Ok(()) };
    let rights = Rights::of(peer.pid().unwrap_or(0).cast_unsigned());
    let reply = if is_owner(peer) && rights.is_none_or(|rights| rights.include(Right::Cluster)) {
        membership.set_timeouts(wanted).await.map_or_else(refuse, |()| Response::default())
    } else {
        not_permitted("change the cluster's timeouts")
    };
    stream.write_all(&encode_frame(&reply)).await
}

/// The client side: changes the settings through the node's daemon.
pub fn set(place: &SocketPaths, timeouts: Timeouts) -> Result<(), Error> {
    let request = async {
        let mut stream = super::connect_service(&place.admin_socket(), SERVICE).await?;
        stream.write_all(&encode_frame(&timeouts)).await?;
        let reply =
            timeout(TIMEOUT, next_frame::<Response>(&mut stream, &mut FrameReader::default())).await??;
        reply.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let reply =
        runtime.and_then(|runtime| runtime.block_on(request)).map_err(Error::step("set the timeouts"))?;
    if reply.error.is_empty() { Ok(()) } else { Err(Error::Said(reply.error)) }
}
