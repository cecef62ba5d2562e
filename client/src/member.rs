//! Client methods for mechictl that are not RPCs: they return the local addresses and a member's metrics.

use crate::client::Client;
use crate::connection::connect_unix;
use crate::endpoint::Address;
use bytes::Bytes;
use mechi_net::{Connector, http};
use std::net::SocketAddr;

impl Client {
    /// The local addresses of the client's current TCP connections.
    #[doc(hidden)] // For mechictl alone.
    pub fn local_addresses(&self) -> Vec<SocketAddr> {
        self.inner.pool.local_addresses()
    }

    /// Reads `/metrics` of the first endpoint, in one attempt and on a connection of its own. It has no timeout.
    #[doc(hidden)] // For mechictl alone.
    pub async fn metrics(&self, bytes_max: usize) -> Result<Bytes, http::Error> {
        match &self.inner.pool.first_endpoint().address {
            Address::Tcp(host, port) => {
                let stream = Connector::new(self.config().dial_timeout).connect(host, *port).await?;
                self.metrics_over(stream, bytes_max).await
            }
            Address::Unix(path) => self.metrics_over(connect_unix(path).await?, bytes_max).await,
        }
    }

    async fn metrics_over(&self, stream: impl http::Stream, bytes_max: usize) -> Result<Bytes, http::Error> {
        let endpoint = self.inner.pool.first_endpoint();
        let request = http::request(&endpoint.authority(), "/metrics");

        let (status, body) = match &self.inner.pool.tls {
            Some(tls) if endpoint.is_secure => {
                let server_name = tls.server_name(endpoint.host())?;
                let connector = tls.connector().await;
                let stream = connector.with_alpn(vec![b"http/1.1".to_vec()]).connect(server_name, stream).await?;
                http::send(stream, request, String::new(), bytes_max).await?
            }
            _ => http::send(stream, request, String::new(), bytes_max).await?,
        };

        if status != 200 {
            return Err(format!("HTTP status {status}").into());
        }
        Ok(body)
    }
}
