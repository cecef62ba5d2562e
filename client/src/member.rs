//! Client methods for mechictl that are not RPCs: they return the local addresses and a member's pages.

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

    /// Reads a path of the first endpoint by HTTP/1, in one attempt and on a connection of its own. It has no timeout.
    /// It sends the token if there is one, and never logs in.
    #[doc(hidden)] // For mechictl alone.
    pub async fn http_get(&self, path: &str, bytes_max: usize) -> Result<Bytes, http::Error> {
        match &self.inner.pool.first_endpoint().address {
            Address::Tcp(host, port) => {
                let stream = Connector::new(self.config().dial_timeout).connect(host, *port).await?;
                self.get_over(stream, path, bytes_max).await
            }
            Address::Unix(socket) => self.get_over(connect_unix(socket).await?, path, bytes_max).await,
        }
    }

    async fn get_over(&self, stream: impl http::Stream, path: &str, bytes_max: usize) -> Result<Bytes, http::Error> {
        let endpoint = self.inner.pool.first_endpoint();
        let mut request = http::request(&endpoint.authority(), path);
        if let Some(token) = self.inner.tokens.issued() {
            request = request.header("authorization", token);
        }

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
