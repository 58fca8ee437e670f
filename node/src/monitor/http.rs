//! The monitor's HTTP server.

use super::RenderedPages;
use hyper::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, X_CONTENT_TYPE_OPTIONS};
use hyper::http::uri::Authority;
use hyper::server::conn::http1;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};

const CONNECTIONS_MAX: usize = 64;
/// A connection carries one request and is closed after this time.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
const PLAIN: &str = "text/plain; charset=utf-8";

pub async fn serve(
    listener: std::net::TcpListener,
    documents: watch::Receiver<Arc<RenderedPages>>,
) -> std::io::Result<()> {
    listener.set_nonblocking(true)?;
    let is_loopback = listener.local_addr()?.ip().is_loopback();
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(slot) = slots.clone().acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY).await;
            continue;
        };
        let documents = documents.clone();
        let service = hyper::service::service_fn(move |request| {
            std::future::ready(respond(&request, &documents.borrow(), is_loopback))
        });
        service::task::spawn(async move {
            let connection =
                http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
            let _ = tokio::time::timeout(CONNECTION_TIMEOUT, connection).await;
            drop(slot);
        });
    }
    Ok(())
}

/// Checks the request's host name, because a web page could point its own domain at loopback to read ours (DNS rebinding).
fn names_this_machine<B>(request: &Request<B>) -> bool {
    let Some(host) = request.headers().get(HOST) else { return true };
    Authority::try_from(host.as_bytes()).is_ok_and(|authority| {
        let host = authority.host();
        host.eq_ignore_ascii_case("localhost") || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
    })
}

fn respond<B>(
    request: &Request<B>,
    documents: &RenderedPages,
    is_loopback: bool,
) -> hyper::http::Result<Response<String>> {
    let (status, kind, body) = match request.uri().path() {
        _ if is_loopback && !names_this_machine(request) => {
            (StatusCode::MISDIRECTED_REQUEST, PLAIN, "use localhost or an IP address\n")
        }
        _ if ![Method::GET, Method::HEAD].contains(request.method()) => {
            (StatusCode::METHOD_NOT_ALLOWED, PLAIN, "this server is read-only\n")
        }
        "/" => (StatusCode::OK, "text/html; charset=utf-8", documents.page.as_str()),
        "/metrics" => (StatusCode::OK, prometheus::TEXT_FORMAT, documents.metrics.as_str()),
        _ => (StatusCode::NOT_FOUND, PLAIN, "there are only / and /metrics\n"),
    };
    Response::builder()
        .status(status)
        .header(CONTENT_TYPE, kind)
        .header(CACHE_CONTROL, "no-store")
        .header(X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(CONTENT_SECURITY_POLICY, "default-src 'none'; style-src 'unsafe-inline'")
        .body(body.to_owned())
}
