//! Accepts connections: TLS, perhaps a client certificate, then HTTP/1.1 or HTTP/2.

use super::auth::User;
use super::faults::Peer;
use super::idle::{Activity, Busy};
use super::kubelet::Tunnels;
use super::{ApiServer, route};
use crate::limits::{CLOSE_MAX, CONNECTIONS_MAX, HANDSHAKE_MAX, READ_RETRY};
use axum::body::Body;
use futures_util::StreamExt as _;
use hyper::body::Body as _;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use mechi_pki::{Roots, Verifier};
use std::convert::Infallible;
use std::sync::Arc;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::server::NoServerSessionStorage;
use tokio_rustls::rustls::sign::SingleCertAndKey;

/// Configures TLS. Client certificates are optional, and are verified against the CAs in `clients`.
pub(crate) fn tls(presented: Arc<SingleCertAndKey>, clients: Roots) -> TlsAcceptor {
    let verifier = Verifier::new(Arc::new(clients.clone())).naming(&clients).optional();
    let mut config =
        mechi_pki::server_builder().with_client_cert_verifier(Arc::new(verifier)).with_cert_resolver(presented);

    // A resumed session would skip the check of a certificate that has expired since.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Arc::new(config).into()
}

/// Serves until it is dropped. At [`CONNECTIONS_MAX`], new connections wait in the kernel's queue.
pub(crate) async fn serve(api: Arc<ApiServer>, listener: TcpListener, tls: TlsAcceptor) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, _)) => {
                    connections.spawn(serve_connection(api.clone(), stream, tls.clone()));
                }
                Err(error) => {
                    tracing::warn!(%error, "no connection can be accepted");
                    tokio::time::sleep(READ_RETRY).await;
                }
            },
        }
    }
}

/// Serves one connection until the client closes it, it is idle, or a test restarts the API.
async fn serve_connection(api: Arc<ApiServer>, stream: TcpStream, tls: TlsAcceptor) {
    // If this fails, responses only take longer.
    let _ = stream.set_nodelay(true);

    let stream = match tokio::time::timeout(HANDSHAKE_MAX, tls.accept(stream)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            tracing::debug!(%error, "a TLS handshake failed");
            return;
        }
        Err(_) => return,
    };
    let certificate_user =
        stream.get_ref().1.peer_certificates().and_then(|chain| User::of_certificate(chain.first()?));

    let peer = Arc::new(Peer::default());
    let restart = api.faults.restart_of(peer.clone());
    let activity = Activity::default();
    let (tunnel_tx, mut tunnel_rx) = mpsc::channel(1);
    let service = service_fn(|mut request: hyper::Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(peer.clone());
        request.extensions_mut().insert(Tunnels(tunnel_tx.clone()));

        let api = api.clone();
        let certificate_user = certificate_user.clone();
        let busy = activity.begin();
        async move {
            let response = route::answer(&api, request.map(Body::new), certificate_user).await;
            Ok::<_, Infallible>(response.map(|body| busy_while_streaming(body, busy)))
        }
    });

    let http = auto::Builder::new(TokioExecutor::new());
    let mut serving = std::pin::pin!(http.serve_connection_with_upgrades(TokioIo::new(stream), service));
    tokio::select! {
        _ = serving.as_mut() => {
            // HTTP also ends when a request upgrades the connection. Its tunnel then goes on in this task.
            if let Ok(tunnel) = tunnel_rx.try_recv() {
                tunnel.await;
            }
        }
        () = activity.idle(api.idle_timeout) => {
            serving.as_mut().graceful_shutdown();
            // The connection is dropped even if the client does not complete the shutdown in time.
            let _ = tokio::time::timeout(CLOSE_MAX, serving).await;
        }
        () = restart => {}
    }
}

/// Keeps a connection busy until a body of unknown length, such as a watch or a log, has ended.
fn busy_while_streaming(body: Body, busy: Busy) -> Body {
    if body.size_hint().exact().is_some() {
        return body;
    }

    // The closure does nothing but own `busy`, which is thus dropped with the stream.
    Body::from_stream(body.into_data_stream().inspect(move |_| {
        let _owned = &busy;
    }))
}
