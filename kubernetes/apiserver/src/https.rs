//! A minimal HTTPS client that sends one JSON request per connection, to a webhook or to a control plane's API.

use crate::limits::ANSWER_BYTES_MAX;
use anyhow::{Context as _, Result, anyhow};
use axum::http::{StatusCode, Uri};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mechi_net::{Connector, http};
use mechi_pki::{Certificate, Check, Roots, Verifier};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::WantsClientCert;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, ConfigBuilder, Error};

/// The status of a response, and its body if that is JSON.
type Response = (StatusCode, Option<Value>);

/// The URL of a request, with the trust anchors and credentials to use for it.
pub struct Target<'a> {
    pub url: &'a str,
    /// The certificates of the trusted certificate authority, as base64-encoded PEM.
    pub authority: &'a str,
    pub token: Option<&'a str>,
    pub timeout: Duration,
}

/// The certificates of a PEM text as trust anchors.
pub fn roots(pem: &[u8]) -> Result<Roots> {
    Roots::of_pem(pem).context("there is no CA certificate in PEM")
}

/// Begins a client's configuration, which trusts these CAs.
pub(crate) fn tls(roots: Arc<Roots>) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    mechi_pki::client_builder().dangerous().with_custom_certificate_verifier(Arc::new(Verifier::new(roots)))
}

/// A client configuration that accepts any server certificate, and presents no client certificate.
pub(crate) fn unverified() -> Arc<ClientConfig> {
    let verifier = Arc::new(Verifier::new(Arc::new(AnyServer)));
    Arc::new(mechi_pki::client_builder().dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

#[derive(Debug)]
struct AnyServer;

impl Check for AnyServer {
    fn check(&self, _: &Certificate, _: &[Certificate], _: Option<&ServerName<'_>>, _: i64) -> Result<(), Error> {
        Ok(())
    }
}

/// Connects to a host and port, whose certificate must be for `name`.
pub(crate) async fn connect(
    (host, port): (&str, u16),
    name: &str,
    tls: Arc<ClientConfig>,
    timeout: Duration,
) -> Result<TlsStream<TcpStream>> {
    let connecting = tokio::time::timeout(timeout, async {
        let stream = Connector::new(timeout).connect(host, port).await?;
        Ok(TlsConnector::from(tls).connect(mechi_pki::server_name(name)?, stream).await?)
    });
    connecting.await.with_context(|| format!("no connection within {timeout:?}"))?
}

impl Target<'_> {
    /// Sends a POST if there is a body, and a GET otherwise. Returns the body of the response.
    ///
    /// # Errors
    ///
    /// Fails if no response arrives in time, if its status is not 200, or if its body is not JSON.
    pub async fn send(&self, body: Option<&Value>) -> Result<Value> {
        self.send_to(&[], body).await
    }

    /// Like [`Target::send`], but connects to the first working entry of `addresses`. The server's certificate must
    /// still be valid for the URL's host.
    pub(crate) async fn send_to(&self, addresses: &[(String, u16)], body: Option<&Value>) -> Result<Value> {
        let method = if body.is_some() { "POST" } else { "GET" };
        let (status, response) = self.exchange_with_timeout(method, addresses, body).await?;

        if status != 200 {
            let message = response.as_ref().and_then(|response| response["message"].as_str()).unwrap_or_default();
            return Err(anyhow!("{status} {message}").context(self.url.to_owned()));
        }
        response.context("the response is not JSON").with_context(|| self.url.to_owned())
    }

    /// Sends a request of any method; a PATCH is a merge patch. Returns the status, and the body if it is JSON.
    pub async fn call(&self, method: &str, body: Option<&Value>) -> Result<Response> {
        self.exchange_with_timeout(method, &[], body).await
    }

    async fn exchange_with_timeout(
        &self,
        method: &str,
        addresses: &[(String, u16)],
        body: Option<&Value>,
    ) -> Result<Response> {
        let response = match tokio::time::timeout(self.timeout, self.exchange(method, addresses, body)).await {
            Ok(response) => response,
            Err(elapsed) => Err(elapsed).context(format!("no response within {:?}", self.timeout)),
        };
        response.with_context(|| self.url.to_owned())
    }

    async fn exchange(&self, method: &str, addresses: &[(String, u16)], body: Option<&Value>) -> Result<Response> {
        let url: Uri = self.url.parse()?;
        let is_https = url.scheme_str() == Some("https");
        let host_and_port = url.authority().filter(|_| is_https).context("the URL is not https://HOST")?;

        let host = host_and_port.host().trim_matches(['[', ']']);
        let stream = self.connect_to_any(host, host_and_port.port_u16().unwrap_or(443), addresses).await?;

        // envtest generates URLs whose path starts with two slashes. Go's client collapses them, so we do too.
        let path = url.path_and_query().map_or("/", |path| path.as_str()).replace("//", "/");
        let media_type = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let mut request =
            http::request(host_and_port.as_str(), &path).method(method).header("content-type", media_type);
        if let Some(token) = self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }

        let response = http::send(stream, request, body.map(Value::to_string).unwrap_or_default(), ANSWER_BYTES_MAX);
        let (status, body) = response.await.map_err(anyhow::Error::from_boxed)?;
        Ok((StatusCode::from_u16(status)?, serde_json::from_slice(&body).ok()))
    }

    /// Tries the addresses in turn, each with an equal share of the timeout. If there are none, uses the URL's host.
    async fn connect_to_any(
        &self,
        url_host: &str,
        url_port: u16,
        addresses: &[(String, u16)],
    ) -> Result<TlsStream<TcpStream>> {
        let roots = roots(&BASE64_STANDARD.decode(self.authority)?)?;
        let tls = Arc::new(tls(Arc::new(roots)).with_no_client_auth());

        let Some(((last_host, last_port), earlier)) = addresses.split_last() else {
            return connect((url_host, url_port), url_host, tls, self.timeout).await;
        };

        let timeout_per_address = self.timeout / addresses.len() as u32;
        for (host, port) in earlier {
            if let Ok(stream) = connect((host, *port), url_host, tls.clone(), timeout_per_address).await {
                return Ok(stream);
            }
        }
        connect((last_host, *last_port), url_host, tls, timeout_per_address).await
    }
}
