//! The HTTP client through which object_store sends its requests.
//!
//! It resolves names and verifies certificates by the same rules as all other connections of Mechi. It bounds every
//! wait and every response, and keeps credentials out of the texts of errors.

use super::retry::{Transient, is_busy};
use super::xml;
use crate::backup::limits::{
    ERROR_BYTES_MAX, IDLE_CONNECTIONS_MAX, IDLE_MAX, OBJECT_BYTES_MAX, SEND_BYTES_PER_SECOND_MIN, SILENCE_MAX,
};
use anyhow::{Context, Result, anyhow, ensure};
use http::header::{AUTHORIZATION, HOST, PROXY_AUTHORIZATION};
use http::{Request, Response, StatusCode, Uri};
use http_body_util::BodyExt;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use mechi_net::Connector;
use mechi_pki::{Certificate, Roots, Verifier};
use object_store::ClientOptions;
use object_store::client::{HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpService};
use object_store::client::{HttpRequest, HttpRequestBody, HttpResponse};
use parking_lot::Mutex;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_util::either::Either;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends requests over HTTP/1.1, and keeps its connections. It follows no redirect.
///
/// Requests are already signed when they arrive here. The transport adds only the `Host` header, spelled as it was
/// signed, and the credentials for a proxy.
#[derive(Clone, Debug)]
pub(super) struct Transport {
    tls: Arc<ClientConfig>,
    proxies: Arc<Matcher>,
    idle: Arc<Mutex<Vec<Idle>>>,
}

/// A connection that waits for its next request.
#[derive(Debug)]
struct Idle {
    /// The scheme, the host and the port.
    origin: String,
    since: Instant,
    sender: SendRequest<HttpRequestBody>,
}

impl Transport {
    /// Trusts the certificates in `ca_file`, or else those of the system.
    pub(super) fn new(ca_file: Option<&str>, proxies: Matcher) -> Result<Self> {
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

        let tls = mechi_pki::client_builder()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier::new(Arc::new(Roots(roots)))))
            .with_no_client_auth();
        Ok(Self { tls: Arc::new(tls), proxies: Arc::new(proxies), idle: Arc::default() })
    }

    /// The proxy for a URL. Requests to this machine and to the cloud's metadata services (link-local addresses and
    /// `fd00:ec2::/32`) never use a proxy.
    fn proxy(&self, uri: &Uri) -> Option<Intercept> {
        let host = uri.host()?;
        let is_metadata = match host.trim_matches(['[', ']']).parse() {
            Ok(IpAddr::V4(ip)) => ip.is_link_local(),
            Ok(IpAddr::V6(ip)) => ip.segments()[..2] == [0xfd00, 0xec2],
            Err(_) => false,
        };
        if is_local(host) || is_metadata { None } else { self.proxies.intercept(uri) }
    }

    /// Opens a connection to the host of `uri`, directly or through `proxy`.
    async fn open(&self, uri: &Uri, proxy: Option<&Intercept>) -> Result<SendRequest<HttpRequestBody>> {
        let (host, port) = host_and_port(uri)?;
        let connect = async |(host, port)| Connector::new(CONNECT_TIMEOUT).connect(host, port).await;

        let stream = match proxy {
            None => Either::Left(connect((host, port)).await?),
            Some(proxy) => {
                let via = format!("the proxy {}", proxy.uri());
                ensure!(is_plain_http(proxy.uri()), "{via} must have an http:// URL");
                let tcp = connect(host_and_port(proxy.uri())?).await.context(via.clone())?;

                // A proxy forwards plain requests itself. TLS needs a tunnel.
                if is_plain_http(uri) {
                    Either::Left(tcp)
                } else {
                    let authority = format!("{}:{port}", uri.host().unwrap_or(host));
                    let attempt = timeout(SILENCE_MAX, tunnel(tcp, proxy, authority)).await;
                    let tunnel = attempt.context("no response").context(via.clone())?;
                    Either::Right(tunnel.context(via)?)
                }
            }
        };
        if is_plain_http(uri) {
            return handshake(stream).await;
        }

        let tls = TlsConnector::from(self.tls.clone()).connect(mechi_pki::server_name(host)?, stream);
        let stream = timeout(SILENCE_MAX, tls).await.context("no TLS handshake")??;
        handshake(stream).await
    }

    /// Takes the newest idle connection to `origin`, if that still works.
    async fn reuse(&self, origin: &str) -> Option<SendRequest<HttpRequestBody>> {
        let mut sender = {
            let mut idle = self.idle.lock();
            idle.retain(|idle| idle.since.elapsed() < IDLE_MAX);
            let newest = idle.iter().rposition(|idle| idle.origin == origin)?;
            idle.remove(newest).sender
        };

        timeout(CONNECT_TIMEOUT, sender.ready()).await.ok()?.ok()?;
        Some(sender)
    }

    /// Keeps a connection for the next request.
    fn keep(&self, origin: String, sender: SendRequest<HttpRequestBody>) {
        let mut idle = self.idle.lock();
        if idle.len() == IDLE_CONNECTIONS_MAX {
            idle.remove(0);
        }
        idle.push(Idle { origin, since: Instant::now(), sender });
    }

    /// Sends a request, and reads its whole response.
    async fn exchange(&self, mut request: HttpRequest) -> Result<Response<Vec<u8>>> {
        let uri = request.uri().clone();
        let authority = uri.authority().context("the URL has no host")?.as_str();
        let origin = format!("{}://{authority}", uri.scheme_str().unwrap_or_default());
        let proxy = self.proxy(&uri);

        let mut sender = match self.reuse(&origin).await {
            Some(sender) => sender,
            None => self.open(&uri, proxy.as_ref()).await?,
        };

        // The signature covers the host in lower case, and without its default port.
        let default_port = if is_plain_http(&uri) { ":80" } else { ":443" };
        let host = authority.strip_suffix(default_port).unwrap_or(authority);
        request.headers_mut().insert(HOST, host.to_ascii_lowercase().parse()?);

        // A proxy that forwards the request needs its whole URL. A server gets only the path.
        match &proxy {
            Some(proxy) if is_plain_http(&uri) => add_proxy_credentials(&mut request, proxy),
            _ => *request.uri_mut() = uri.path_and_query().map_or("/", |path| path.as_str()).parse()?,
        }

        let send_time = Duration::from_secs((request.body().content_length() / SEND_BYTES_PER_SECOND_MIN) as u64);
        let response =
            timeout(SILENCE_MAX + send_time, sender.send_request(request)).await.context("no response")??;
        let response = read_body(response).await?;

        self.keep(origin, sender);
        Ok(response)
    }
}

/// Reads the body of a response, within the bounds of its size and of each wait.
async fn read_body(response: Response<hyper::body::Incoming>) -> Result<Response<Vec<u8>>> {
    let (head, mut frames) = response.into_parts();
    let bytes_max = if head.status.is_success() { OBJECT_BYTES_MAX } else { ERROR_BYTES_MAX };

    let mut body = Vec::new();
    while let Some(frame) = timeout(SILENCE_MAX, frames.frame()).await.context("the response stalls")? {
        body.extend_from_slice(&frame?.into_data().unwrap_or_default());
        ensure!(body.len() <= bytes_max, "a response with status {} has more than {bytes_max} bytes", head.status);
    }
    Ok(Response::from_parts(head, body))
}

fn add_proxy_credentials(request: &mut HttpRequest, proxy: &Intercept) {
    if let Some(credentials) = proxy.basic_auth() {
        request.headers_mut().insert(PROXY_AUTHORIZATION, credentials.clone());
    }
}

/// Checks and normalizes a response, so that object_store cannot misread it. Returns an error if the request should be
/// retried.
fn interpret(response: Response<Vec<u8>>, is_listing: bool, secrets: &[String]) -> Result<HttpResponse, Transient> {
    let (mut head, body) = response.into_parts();
    let status = head.status;
    if status.is_success() && !is_listing {
        return Ok(Response::from_parts(head, body.into()));
    }

    let body = String::from_utf8_lossy(&body);
    if status.is_success() {
        xml::check_listing(&body).map_err(Transient::Invalid)?;
        return Ok(Response::from_parts(head, xml::without_foreign_names(&body).into_bytes().into()));
    }

    let code = xml::element(&body, "Code");
    let mut text = xml::explanation(&body, secrets);
    if is_busy(status, code) {
        return Err(Transient::Busy(format!("status {status}: {text}")));
    }
    if code == Some("ExpiredToken") {
        return Err(Transient::Expired(format!("status {status}: {text}")));
    }
    if status == StatusCode::NOT_FOUND && code.is_none() {
        return Err(Transient::Unanswered(format!("status {status} without a code of S3, as from a proxy")));
    }

    // object_store would discard the explanation in a redirect's body, so report the redirect as a bad request.
    if status.is_redirection() {
        text = format!("a redirect with status {}, which is not followed: {text}", status.as_u16());
        head.status = StatusCode::BAD_REQUEST;
    }
    if head.status == StatusCode::BAD_REQUEST
        && let Some(region) = head.headers.get("x-amz-bucket-region")
    {
        text += &format!(" (the bucket's region, for AWS_REGION, is {region:?})");
    }
    Ok(Response::from_parts(head, text.into_bytes().into()))
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let secrets = secrets(&request);
        let is_listing = request.uri().query().is_some_and(|query| query.split('&').any(|pair| pair == "list-type=2"));

        let response = self.exchange(request).await.map_err(|error| Transient::Unanswered(format!("{error:#}")));
        let response = response.and_then(|response| interpret(response, is_listing, &secrets));
        response.map_err(|cause| HttpError::new(HttpErrorKind::Request, cause))
    }
}

/// Whether the host of a URL is this machine.
pub(super) fn is_local(host: &str) -> bool {
    host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

fn is_plain_http(uri: &Uri) -> bool {
    uri.scheme_str() == Some("http")
}

/// The host and the port of a URL.
fn host_and_port(uri: &Uri) -> Result<(&str, u16)> {
    let host = uri.host().context("the URL has no host")?.trim_matches(['[', ']']);
    let default_port = if is_plain_http(uri) { 80 } else { 443 };
    Ok((host, uri.port_u16().unwrap_or(default_port)))
}

/// Begins HTTP/1.1 on a stream, and spawns the task that drives the connection.
async fn handshake(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<SendRequest<HttpRequestBody>> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // An error of the connection reaches the request, so the task needs no handle.
    tokio::spawn(connection.with_upgrades());
    Ok(sender)
}

/// Asks a proxy for a connection to `authority`.
async fn tunnel(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    proxy: &Intercept,
    authority: String,
) -> Result<TokioIo<hyper::upgrade::Upgraded>> {
    let mut request = Request::connect(&authority).header(HOST, &authority).body(HttpRequestBody::empty())?;
    add_proxy_credentials(&mut request, proxy);

    let response = handshake(stream).await?.send_request(request).await?;
    ensure!(response.status().is_success(), "it refuses CONNECT {authority} with status {}", response.status());
    Ok(TokioIo::new(hyper::upgrade::on(response).await?))
}

/// The credentials in a request, which an error response may repeat.
fn secrets(request: &HttpRequest) -> Vec<String> {
    let header = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
    let authorization = header(AUTHORIZATION.as_str());
    let identity_token = request.uri().query().and_then(|query| value_after(query, "WebIdentityToken=", '&'));
    let session_token = header("x-amz-security-token");
    let encryption_key = header("x-amz-server-side-encryption-customer-key");
    let key_id = authorization.and_then(|text| value_after(text, "Credential=", '/'));

    // Secrets are redacted in this order. The key id comes last: it is part of the authorization header, which would no
    // longer match once the id was redacted.
    let secrets = [authorization, identity_token, session_token, encryption_key, key_id];
    secrets.into_iter().flatten().map(str::to_owned).collect()
}

/// The text between `label` and the next `separator`.
fn value_after<'a>(text: &'a str, label: &str, separator: char) -> Option<&'a str> {
    let (_, rest) = text.split_once(label)?;
    rest.split(separator).next()
}
