//! Prometheus metrics and a status page. A thread samples the node's daemons; HTTP requests only read the last sample.

mod http;
mod metrics;
mod page;
mod sample;

use crate::Error;
use admin::SocketPaths;
use sample::{GraphHistory, Sample};
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The metrics text and the status page, rendered from one sample.
struct RenderedPages {
    metrics: String,
    page: String,
}

/// Serves until the process is killed.
///
/// # Errors
/// The listener, a thread or the runtime cannot be set up.
pub fn serve(sockets: SocketPaths, listener: TcpListener, interval: Duration) -> Result<(), Error> {
    let mut history = GraphHistory::default();
    let mut refresh = move || {
        let sample = Sample::take(&sockets);
        history.add(&sample);
        Arc::new(RenderedPages {
            metrics: metrics::render(&sample),
            page: page::render(&sample, &history, interval),
        })
    };
    let (sender, documents) = watch::channel(refresh());
    let sampler = move || {
        while !sender.is_closed() {
            std::thread::park_timeout(interval);
            sender.send_replace(refresh());
        }
    };
    std::thread::Builder::new()
        .name("sampler".into())
        .spawn(sampler)
        .map_err(Error::step("start a thread"))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(Error::step("start a runtime"))?;
    runtime.block_on(http::serve(listener, documents)).map_err(Error::step("accept connections"))
}
