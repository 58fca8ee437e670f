//! The `views` service of the admin socket: streams the current membership view, then each newer one.
//!
//! Invariant: epochs only grow on one connection. A slow client may miss views, but never the newest.

use crate::daemon::admin::table;
use admin::wire::Response;
use base::encode_frame;
use membership::View;
use service::local::Access;
use service::{Context, Duplicate};
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::watch;

pub fn start(context: &Context) -> Result<(), Duplicate> {
    let (views, node) = (context.views.clone(), context.node.0);
    context
        .local
        .register("views", Access::Cluster, move |connection| serve(connection.stream, views.clone(), node))
}

/// Streams views until the client disconnects or membership ends. `local` is this node's number.
async fn serve(mut stream: UnixStream, mut views: watch::Receiver<Arc<View>>, local: u32) {
    let mut nothing = [0];
    loop {
        let view = Some(table::view(&views.borrow_and_update()));
        let frame = encode_frame(&Response { view, local, ..Response::default() });
        if stream.write_all(&frame).await.is_err() {
            return;
        }
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            // The client sends nothing, so any read result means that it is gone.
            _ = stream.read(&mut nothing) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::FrameReader;
    use service::local::next_frame;

    fn view(epoch: u64) -> Arc<View> {
        Arc::new(View { epoch, ..View::default() })
    }

    #[tokio::test]
    async fn the_present_view_and_every_newer_one_are_told_until_the_client_goes() {
        let (mut client, server) = UnixStream::pair().unwrap();
        let (out, views) = watch::channel(view(3));
        let told = service::task::spawn(serve(server, views, 7));
        let mut reader = FrameReader::default();
        for epoch in [3, 4, 9] {
            if epoch > 3 {
                out.send_replace(view(epoch));
            }
            let reply: Response = next_frame(&mut client, &mut reader).await.unwrap().unwrap();
            assert_eq!((reply.view.unwrap().epoch, reply.local), (epoch, 7));
        }
        drop(client);
        told.await.unwrap();
        assert!(out.is_closed());
    }

    #[tokio::test]
    async fn it_ends_with_the_membership() {
        let (mut client, server) = UnixStream::pair().unwrap();
        let (out, views) = watch::channel(view(1));
        let told = service::task::spawn(serve(server, views, 1));
        let mut reader = FrameReader::default();
        assert!(next_frame::<Response>(&mut client, &mut reader).await.unwrap().is_some());
        drop(out);
        assert!(next_frame::<Response>(&mut client, &mut reader).await.unwrap().is_none());
        told.await.unwrap();
    }
}
