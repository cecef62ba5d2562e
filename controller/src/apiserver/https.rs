//! Connects over TLS, and sends one request with JSON: to a webhook, or to a control plane's API.

use crate::apiserver::limits::ANSWER_BYTES_MAX;
use anyhow::{Context as _, Result, ensure};
use axum::http::{StatusCode, Uri};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mechi_net::{Connector, http};
use mechi_pki::{Certificate, Roots, Verifier, file};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::WantsClientCert;
use tokio_rustls::rustls::{ClientConfig, ConfigBuilder};

/// A server, and how to trust it.
pub struct Target<'a> {
    pub url: &'a str,
    /// The CA's certificates: PEM in base64.
    pub authority: &'a str,
    pub token: Option<&'a str>,
    pub timeout: Duration,
}

/// The certificates of a PEM text as trust anchors. As in Kubernetes, invalid ones are skipped.
pub fn roots(pem: &[u8]) -> Result<Roots> {
    let blocks = file::blocks(pem).into_iter().filter(|block| block.label == file::CERTIFICATE);
    let roots: Vec<_> = blocks.filter_map(|block| Certificate::parse(&block.der).ok()).collect();
    ensure!(!roots.is_empty(), "there is no CA certificate in PEM");
    Ok(Roots(roots))
}

/// Begins a client's configuration, which trusts these CAs.
pub(crate) fn tls(roots: Arc<Roots>) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    ClientConfig::builder().dangerous().with_custom_certificate_verifier(Arc::new(Verifier::new(roots)))
}

/// Connects to a host and port, whose certificate must be for `name`.
pub(crate) async fn connect(
    (host, port): (&str, u16),
    name: &str,
    tls: Arc<ClientConfig>,
    timeout: Duration,
) -> Result<TlsStream<TcpStream>> {
    let connected = tokio::time::timeout(timeout, async {
        let stream = Connector::new(timeout).connect(host, port).await?;
        Ok(TlsConnector::from(tls).connect(mechi_pki::server_name(name)?, stream).await?)
    });
    connected.await.with_context(|| format!("no connection within {timeout:?}"))?
}

impl Target<'_> {
    /// Posts the body, or without one gets the URL. Any status but 200 is an error.
    pub async fn send(&self, body: Option<&Value>) -> Result<Value> {
        self.send_to(&[], body).await
    }

    /// Like [`Target::send`], to the first of these hosts and ports that accepts a connection for the URL's host.
    pub(crate) async fn send_to(&self, addresses: &[(String, u16)], body: Option<&Value>) -> Result<Value> {
        let answer = tokio::time::timeout(self.timeout, self.exchange(addresses, body)).await;
        answer
            .with_context(|| format!("no response within {:?}", self.timeout))
            .and_then(|answer| answer)
            .with_context(|| self.url.to_owned())
    }

    async fn exchange(&self, addresses: &[(String, u16)], body: Option<&Value>) -> Result<Value> {
        let url: Uri = self.url.parse()?;
        let authority =
            url.authority().filter(|_| url.scheme_str() == Some("https")).context("the URL is not https://HOST")?;
        let name = authority.host().trim_matches(['[', ']']);
        let tls = Arc::new(tls(Arc::new(roots(&BASE64_STANDARD.decode(self.authority)?)?)).with_no_client_auth());
        let own = (name.to_owned(), authority.port_u16().unwrap_or(443));
        let (first, others) = addresses.split_first().unwrap_or((&own, &[]));
        let share = self.timeout / (others.len() as u32 + 1);
        let mut stream = connect((&first.0, first.1), name, tls.clone(), share).await;
        for (host, port) in others {
            if stream.is_err() {
                stream = connect((host, *port), name, tls.clone(), share).await;
            }
        }
        let stream = stream?;
        // envtest's URLs begin their path with two slashes, which Go's client joins.
        let path = url.path_and_query().map_or("/", |path| path.as_str()).replace("//", "/");
        let mut request = http::request(authority.as_str(), &path).header("content-type", "application/json");
        if let Some(token) = self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let response = http::send(stream, request, body.map(Value::to_string).unwrap_or_default(), ANSWER_BYTES_MAX);
        let (status, body) = response.await.map_err(anyhow::Error::from_boxed)?;
        let (status, body) = (StatusCode::from_u16(status)?, serde_json::from_slice::<Value>(&body));
        ensure!(status == 200, "{status} {}", body.unwrap_or_default()["message"].as_str().unwrap_or_default());
        body.context("the response is not JSON")
    }
}
