//! The relay node's side of relaying: copies bytes between an accepted connection and one dialled to its destination.

use crate::engine::RelayedConnection;
use crate::tcp::tune;
use std::io;
use std::sync::Arc;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Maximum of concurrently relayed connections; further ones are closed.
const RELAYED_MAX: usize = 64;
/// Buffer size for each direction.
const BUFFER_BYTES: usize = 256 << 10;

/// Relays connections, up to a fixed number at once.
pub struct RelayForwarder(Arc<Semaphore>);

impl Default for RelayForwarder {
    fn default() -> RelayForwarder {
        RelayForwarder(Arc::new(Semaphore::new(RELAYED_MAX)))
    }
}

impl RelayForwarder {
    /// A future that relays the connection until one end closes it; `None` if the limit is reached.
    pub fn forward(&self, relayed: RelayedConnection) -> Option<impl Future<Output = ()> + Send + use<>> {
        let place = self.0.clone().try_acquire_owned().ok()?;
        Some(async move {
            let to = relayed.to;
            if let Err(error) = copy_both_ways(relayed).await {
                tracing::debug!(%to, %error, "relayed connection closed");
            }
            drop(place);
        })
    }
}

async fn copy_both_ways(
    RelayedConnection { stream, early, to, connect, silence }: RelayedConnection,
) -> io::Result<()> {
    let mut here = TcpStream::from_std(stream.into())?;
    let mut there = timeout(connect, TcpStream::connect(to)).await??;
    tune(&here, silence)?;
    tune(&there, silence)?;
    there.write_all(&early).await?;
    tokio::io::copy_bidirectional_with_sizes(&mut here, &mut there, BUFFER_BYTES, BUFFER_BYTES).await?;
    Ok(())
}
