//! Handles the gRPC connections of a member that serves no gRPC yet, as during a takeover from etcd.
//!
//! A gRPC client counts an endpoint as ready once HTTP/2's handshake is done, and would send its calls there. So these
//! connections are closed before the handshake. But a client backs off longer after each such failure, so a member that
//! may serve soon holds the connections open instead.

use crate::api::connection::{Error, Http2, Limits, Remote};
use axum::Router;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// What happens to a gRPC connection.
#[derive(Clone)]
pub(super) enum Unserved {
    /// It is closed at once.
    Close,
    /// It is held open, and closed when the token is cancelled.
    ///
    /// If the listener shuts down first, the connection gets the handshake and a GOAWAY. The client then resets its
    /// backoff, and dials again.
    HoldUntil(CancellationToken),
}

impl Http2 for Unserved {
    async fn serve(
        self,
        io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        _: Remote,
        _: Limits,
        mut shutdown: watch::Receiver<bool>,
    ) -> Result<(), Error> {
        let Self::HoldUntil(release) = self else { return Ok(()) };
        let is_released = release.run_until_cancelled(shutdown.wait_for(|stop| *stop)).await.is_none();
        if is_released {
            return Ok(());
        }

        // The handshake fails if the client has given up meanwhile, which is not a protocol error.
        if let Ok(mut connection) = h2::server::handshake(io).await {
            connection.abrupt_shutdown(h2::Reason::NO_ERROR);
            let _ = std::future::poll_fn(|cx| connection.poll_closed(cx)).await;
        }
        Ok(())
    }

    /// Ignores the routes, since no HTTP/2 request is served.
    fn with_http_routes(self, _: Router) -> Self {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Keepalive;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// The types of the frames that a client gets until its connection ends; `end` runs while that is held.
    async fn frames(end: impl FnOnce(&CancellationToken, &watch::Sender<bool>)) -> Vec<u8> {
        let (held, (shutdown, ends)) = (CancellationToken::new(), watch::channel(false));
        let (mut client, io) = tokio::io::duplex(1024);
        client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        let keepalive = Keepalive { interval: None, timeout: Default::default() };
        let limits = Limits { max_concurrent_streams: 1, keepalive };
        let mut served = Box::pin(Unserved::HoldUntil(held.clone()).serve(io, Remote::default(), limits, ends));
        assert!(futures_util::FutureExt::now_or_never(&mut served).is_none());
        end(&held, &shutdown);
        served.await.unwrap();
        let mut bytes = Vec::new();
        client.read_to_end(&mut bytes).await.unwrap();
        let starts = std::iter::successors(Some(0), |at| Some(at + 9 + usize::from(*bytes.get(at + 2)?)));
        starts.filter_map(|at| bytes.get(at + 3).copied()).collect()
    }

    #[tokio::test]
    async fn a_held_connection_gets_settings_and_goaway_at_the_switch_and_nothing_if_the_member_waits() {
        assert_eq!(frames(|_, shutdown| shutdown.send(true).unwrap()).await, [4, 7]);
        assert_eq!(frames(|held, _| held.cancel()).await, [0; 0]);
    }
}
