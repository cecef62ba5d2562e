//! Serves `/metrics` and `/healthz` on loopback.

use crate::limits::{REQUEST_BYTES_MAX, SCRAPE_MAX, SCRAPES_MAX};
use crate::metrics::Metrics;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

/// The delay after a connection could not be accepted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Starts the server. Returns its address and task.
///
/// # Errors
///
/// Fails if the address is in use, or is not a loopback address: the server has neither TLS nor authentication.
pub async fn serve(address: SocketAddr, metrics: Arc<Metrics>) -> io::Result<(SocketAddr, JoinHandle<()>)> {
    if !address.ip().is_loopback() {
        return Err(io::Error::other(
            "only loopback addresses can be served, since metrics have neither TLS nor a login",
        ));
    }

    let listener = TcpListener::bind(address).await?;
    let bound = listener.local_addr()?;
    Ok((bound, tokio::spawn(accept_connections(listener, metrics))))
}

/// Serves up to [`SCRAPES_MAX`] connections at a time, each for at most [`SCRAPE_MAX`].
async fn accept_connections(listener: TcpListener, metrics: Arc<Metrics>) {
    let permits = Arc::new(Semaphore::new(SCRAPES_MAX));
    loop {
        let Ok(permit) = permits.clone().acquire_owned().await else { return };
        let Ok((stream, _)) = listener.accept().await else {
            // The cause may be temporary, such as too many open files.
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };

        let metrics = metrics.clone();
        tokio::spawn(async move {
            let _ = tokio::time::timeout(SCRAPE_MAX, serve_connection(stream, &metrics)).await;
            drop(permit);
        });
    }
}

/// Answers one request, and closes the connection.
async fn serve_connection(stream: TcpStream, metrics: &Metrics) -> hyper::Result<()> {
    let service = service_fn(|request: Request<Incoming>| ready(respond(&request, metrics)));

    let mut http = http1::Builder::new();
    http.keep_alive(false).half_close(true).max_buf_size(REQUEST_BYTES_MAX);
    http.serve_connection(TokioIo::new(stream), service).await
}

fn respond(request: &Request<Incoming>, metrics: &Metrics) -> hyper::http::Result<Response<String>> {
    let (status, body) = match (request.method().as_str(), request.uri().path()) {
        ("GET", "/metrics") => (200, metrics.text()),
        ("GET", "/healthz") => (200, "ok".to_owned()),
        ("GET", _) => (404, "there are /metrics and /healthz\n".to_owned()),
        _ => (405, "only GET\n".to_owned()),
    };

    Response::builder().status(status).header("content-type", "text/plain; version=0.0.4; charset=utf-8").body(body)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    async fn ask(address: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(address).await.expect("it listens");
        stream.write_all(request.as_bytes()).await.expect("it reads");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.expect("it answers");
        answer
    }

    #[tokio::test]
    async fn metrics_are_served_on_loopback_only() {
        let metrics = Arc::new(Metrics::default());
        metrics.set("mechi_control_nodes", &[], 3.0);
        let anywhere = serve(([0, 0, 0, 0], 0).into(), metrics.clone()).await;
        assert!(anywhere.is_err_and(|error| error.to_string().contains("only loopback")));
        let (address, _task) = serve(([127, 0, 0, 1], 0).into(), metrics).await.expect("a free port");
        let answer = ask(address, "GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n").await;
        assert!(answer.starts_with("HTTP/1.1 200 OK\r\n") && answer.ends_with("mechi_control_nodes 3\n"), "{answer}");
        assert!(ask(address, "GET /healthz HTTP/1.1\r\n\r\n").await.ends_with("\r\n\r\nok"));
        assert!(ask(address, "GET / HTTP/1.1\r\n\r\n").await.starts_with("HTTP/1.1 404 "));
        assert!(ask(address, "POST /metrics HTTP/1.1\r\n\r\n").await.starts_with("HTTP/1.1 405 "));
    }
}
