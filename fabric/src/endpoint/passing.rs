//! Passing connections on: bytes come and go between one that was accepted and one that is dialled for it.

use crate::engine::Passed;
use crate::tcp::tune;
use std::io;
use std::sync::Arc;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Connections that are passed on at once; one more is closed.
const PASSED_MAX: usize = 64;
/// Bytes under way in each direction.
const BUFFER_BYTES: usize = 256 << 10;

/// Who passes on, and how much he does at once.
pub struct Passing(Arc<Semaphore>);

impl Default for Passing {
    fn default() -> Passing {
        Passing(Arc::new(Semaphore::new(PASSED_MAX)))
    }
}

impl Passing {
    /// What is to be done for a connection, until one of its ends closes it; `None`: there are too many.
    pub fn pass(&self, passed: Passed) -> Option<impl Future<Output = ()> + Send + use<>> {
        let place = self.0.clone().try_acquire_owned().ok()?;
        Some(async move {
            let to = passed.to;
            if let Err(error) = pass(passed).await {
                tracing::debug!(%to, %error, "relayed connection closed");
            }
            drop(place);
        })
    }
}

async fn pass(Passed { stream, early, to, connect, silence }: Passed) -> io::Result<()> {
    let mut here = TcpStream::from_std(stream.into())?;
    let mut there = timeout(connect, TcpStream::connect(to)).await??;
    tune(&here, silence)?;
    tune(&there, silence)?;
    there.write_all(&early).await?;
    tokio::io::copy_bidirectional_with_sizes(&mut here, &mut there, BUFFER_BYTES, BUFFER_BYTES).await?;
    Ok(())
}
