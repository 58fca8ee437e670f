//! The `timeouts` service of the admin socket, which changes the cluster's timeouts.

use crate::daemon::admin::server::{is_owner, not_permitted, refuse};
use crate::error::{ClusterError, Error};
use admin::SocketPaths;
use admin::wire::Response;
use membership::Timeouts;
use service::local::{Access, Connection};
use service::{Context, Duplicate};

const SERVICE: &str = "timeouts";

pub fn start(context: &Context, membership: membership::Handle) -> Result<(), Duplicate> {
    context.local.register(SERVICE, Access::Cluster, move |connection| serve(connection, membership.clone()))
}

async fn serve(connection: Connection, membership: membership::Handle) {
    let (is_permitted, membership) = (is_owner(connection.peer), &membership);
    let set = |timeouts| async move {
        match is_permitted {
            true => membership.set_timeouts(timeouts).await.map_or_else(refuse, |()| Response::default()),
            false => not_permitted("change the cluster's timeouts"),
        }
    };
    connection.reply_to_each(set).await;
}

/// The client side: changes the settings through the node's daemon.
pub fn set(sockets: &SocketPaths, timeouts: Timeouts) -> Result<(), Error> {
    let reply =
        base::Client::open(&sockets.admin_socket(), SERVICE).and_then(|mut client| client.call(&timeouts));
    let Response { error, .. } = reply.map_err(Error::step("set the timeouts"))?;
    if error.is_empty() { Ok(()) } else { Err(ClusterError::Refused(error).into()) }
}
