//! Where a member of a local cluster listens.

use crate::limits::LOCAL_ANSWER_BYTES_MAX;
use mechi_net::http;
use std::fmt;
use std::time::Duration;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_util::either::Either;

/// The timeout of an HTTP request to a member.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The address of one listener. It is displayed as a URL.
pub enum Address {
    /// A port of 127.0.0.1.
    Port(u16),
    /// A Unix socket, relative to the working directory, which is the cluster's folder. An absolute path might exceed
    /// the limit of 107 bytes, and would make the members in a copied folder connect to the original cluster.
    Socket(String),
}

impl Address {
    /// Sends a GET, and returns the response's body; `None` unless the status is 200.
    pub async fn get(&self, path: &str) -> Option<String> {
        let get = async {
            let stream = match self {
                Self::Port(port) => Either::Left(TcpStream::connect(("127.0.0.1", *port)).await?),
                Self::Socket(name) => Either::Right(UnixStream::connect(name).await?),
            };
            http::send(stream, http::request("localhost", path), String::new(), LOCAL_ANSWER_BYTES_MAX).await
        };
        let (status, body) = timeout(ANSWER_TIMEOUT, get).await.ok()?.ok()?;
        (status == 200).then(|| String::from_utf8_lossy(&body).into_owned())
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Port(port) => write!(f, "http://127.0.0.1:{port}"),
            Self::Socket(name) => write!(f, "unix://{name}"),
        }
    }
}
