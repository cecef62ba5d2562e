//! The HTTP client of object_store: names and certificates follow the rules of all other connections.

use super::limits::{ERROR_BYTES_MAX, IDLE_MAX, OBJECT_BYTES_MAX, SEND_BYTES_PER_SECOND_MIN, SILENCE_MAX};
use anyhow::{Context, Result, anyhow, ensure};
use http::header::HOST;
use http::{Response, Uri};
use http_body_util::BodyExt;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use mechi_net::Connector;
use mechi_pki::{Certificate, Roots, Verifier};
use object_store::ClientOptions;
use object_store::client::{HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpService};
use object_store::client::{HttpRequest, HttpRequestBody, HttpResponse};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::crypto::ring::default_provider;
use tokio_util::either::Either;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends requests over HTTP/1.1, and keeps the last connection. It follows no redirect and uses no proxy.
#[derive(Clone, Debug)]
pub(super) struct Transport {
    tls: Arc<ClientConfig>,
    idle: Arc<Mutex<Option<Idle>>>,
}

#[derive(Debug)]
struct Idle {
    origin: String,
    since: Instant,
    sender: SendRequest<HttpRequestBody>,
}

impl Transport {
    /// Trusts the certificates in `ca_file`, or else those of the system.
    pub(super) fn new(ca_file: Option<&str>) -> Result<Self> {
        let roots = match ca_file {
            Some(path) => {
                let bytes = std::fs::read(path).with_context(|| format!("read {path}"))?;
                mechi_pki::file::certificates(&bytes).map_err(|why| anyhow!("{path}: {why}"))?
            }
            None => {
                let system = rustls_native_certs::load_native_certs().certs;
                system.iter().filter_map(|der| Certificate::parse(der).ok()).collect()
            }
        };
        let tls = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier::new(Arc::new(Roots(roots)))))
            .with_no_client_auth();
        Ok(Self { tls: Arc::new(tls), idle: Arc::default() })
    }

    async fn open(&self, uri: &Uri) -> Result<SendRequest<HttpRequestBody>> {
        let host = uri.host().context("the URL has no host")?.trim_matches(['[', ']']);
        let is_secure = uri.scheme_str() != Some("http");
        let port = uri.port_u16().unwrap_or(if is_secure { 443 } else { 80 });
        let tcp = Connector::new(CONNECT_TIMEOUT).connect(host, port).await?;
        let stream = match is_secure {
            true => {
                let handshake = TlsConnector::from(self.tls.clone()).connect(mechi_pki::server_name(host)?, tcp);
                Either::Left(timeout(SILENCE_MAX, handshake).await.context("no TLS handshake")??)
            }
            false => Either::Right(tcp),
        };
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // Its error reaches the request.
        tokio::spawn(connection);
        Ok(sender)
    }

    async fn reuse(&self, origin: &str) -> Option<SendRequest<HttpRequestBody>> {
        let idle = self.idle.lock().take();
        let mut sender = idle.filter(|idle| idle.origin == origin && idle.since.elapsed() < IDLE_MAX)?.sender;
        timeout(CONNECT_TIMEOUT, sender.ready()).await.ok()?.ok()?;
        Some(sender)
    }

    async fn exchange(&self, mut request: HttpRequest) -> Result<HttpResponse> {
        let uri = request.uri().clone();
        let authority = uri.authority().context("the URL has no host")?.as_str();
        let origin = format!("{}://{authority}", uri.scheme_str().unwrap_or_default());
        let mut sender = match self.reuse(&origin).await {
            Some(sender) => sender,
            None => self.open(&uri).await?,
        };
        // The signature covers the host without its default port.
        let default_port = if uri.scheme_str() == Some("http") { ":80" } else { ":443" };
        request.headers_mut().insert(HOST, authority.strip_suffix(default_port).unwrap_or(authority).parse()?);
        *request.uri_mut() = uri.path_and_query().map_or("/", |path| path.as_str()).parse()?;
        let sending = Duration::from_secs((request.body().content_length() / SEND_BYTES_PER_SECOND_MIN) as u64);
        let response = timeout(SILENCE_MAX + sending, sender.send_request(request)).await.context("no response")??;
        let ((head, mut parts), mut body) = (response.into_parts(), Vec::new());
        let bytes_max = if head.status.is_success() { OBJECT_BYTES_MAX } else { ERROR_BYTES_MAX };
        while let Some(frame) = timeout(SILENCE_MAX, parts.frame()).await.context("the response stalls")? {
            body.extend_from_slice(&frame?.into_data().unwrap_or_default());
            ensure!(body.len() <= bytes_max, "a response with status {} has more than {bytes_max} bytes", head.status);
        }
        *self.idle.lock() = Some(Idle { origin, since: Instant::now(), sender });
        let body = if head.status.is_success() { body } else { error_code(&body).into() };
        Ok(Response::from_parts(head, body.into()))
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // object_store repeats a request after this kind of error, which is safe for all of ours.
        let failed = |error| HttpError::new_boxed(HttpErrorKind::Request, format!("{error:#}").into());
        self.exchange(request).await.map_err(failed)
    }
}

/// The code of an error response. The rest may repeat the request with its credentials, and must not reach a log.
fn error_code(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let code = text.split_once("<Code>").map_or("", |(_, rest)| rest);
    code.chars().take_while(char::is_ascii_alphanumeric).collect()
}
