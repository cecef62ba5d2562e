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
use http::header::AUTHORIZATION;
use http::{Response, StatusCode};
use http_body_util::BodyExt;
use mechi_pki::{Certificate, Roots, Verifier};
use object_store::ClientOptions;
use object_store::client::{HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpService};
use object_store::client::{HttpRequest, HttpResponse};
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Body, Client, NoProxy, Proxy, redirect};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// The time to look up and connect to a host without TLS. It is short, since outside a cloud the metadata service never
/// responds. A slow lookup goes on for the retry.
const PLAIN_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// This machine and the clouds' metadata services, for which no proxy is used.
const NEVER_PROXIED: &str = "localhost,127.0.0.0/8,::1,169.254.0.0/16,fd00:ec2::/32";

/// The values of the variables that name proxies. Those that are not set are empty.
pub(super) struct Proxies<'a> {
    pub(super) http: &'a str,
    pub(super) https: &'a str,
    pub(super) exceptions: &'a str,
}

/// Sends requests, which are already signed, over HTTP/1.1. It follows no redirect.
#[derive(Clone, Debug)]
pub(super) struct Transport {
    http: Route,
    https: Route,
}

/// The client for one scheme.
#[derive(Clone, Debug)]
struct Route {
    client: Client,
    /// Tells the reader of an error that a proxy may be the cause. It omits the proxy's URL, which may hold a password.
    note: String,
}

impl Transport {
    /// Trusts the certificates in `ca_file`, or else those of the system.
    pub(super) fn new(ca_file: Option<&str>, proxies: &Proxies<'_>) -> Result<Self> {
        let roots = roots(ca_file).context("AWS_CA_BUNDLE")?;
        let tls = mechi_pki::client_builder()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier::new(Arc::new(roots))))
            .with_no_client_auth();

        let route = |variable: &str, proxy: &str, connect_timeout| {
            let builder = Client::builder()
                .tls_backend_preconfigured(tls.clone())
                .dns_resolver(SharedLookups)
                .connect_timeout(connect_timeout)
                .pool_idle_timeout(IDLE_MAX)
                .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
                .redirect(redirect::Policy::none())
                .no_proxy();
            if proxy.is_empty() {
                return anyhow::Ok(Route { client: builder.build()?, note: String::new() });
            }

            // A proxy that cannot be read must not be bypassed.
            let unreadable = || format!("{variable} is not the URL of a proxy");
            ensure!(!has_unescaped_password(proxy), "{}: escape `/`, `?` and `#` before the `@`", unreadable());
            let exceptions = NoProxy::from_string(&format!("{NEVER_PROXIED},{}", proxies.exceptions));
            let client = Proxy::all(proxy).and_then(|proxy| builder.proxy(proxy.no_proxy(exceptions)).build());
            let client = client.ok().with_context(unreadable)?;
            Ok(Route { client, note: format!(" ({variable} names a proxy)") })
        };
        Ok(Self {
            http: route("http_proxy", proxies.http, PLAIN_CONNECT_TIMEOUT)?,
            https: route("https_proxy", proxies.https, SILENCE_MAX)?,
        })
    }
}

impl Route {
    /// Sends a request, and reads its whole response.
    async fn exchange(&self, request: HttpRequest) -> Result<Response<Vec<u8>>> {
        let send_time = Duration::from_secs((request.body().content_length() / SEND_BYTES_PER_SECOND_MIN) as u64);

        // The URL may hold a token, so the errors do not show it.
        let sending = async { self.client.execute(request.map(Body::wrap).try_into()?).await };
        let response = timeout(SILENCE_MAX + send_time, sending).await.context("no response")?;
        read_body(response.map_err(reqwest::Error::without_url)?.into()).await
    }
}

/// Whether a URL's parser would take the start of its credentials for the host, and so give them to a name server.
fn has_unescaped_password(url: &str) -> bool {
    let without_scheme = url.split_once("://").map_or(url, |(_, rest)| rest);
    without_scheme.rsplit_once('@').is_some_and(|(credentials, _)| credentials.contains(['/', '?', '#']))
}

fn roots(ca_file: Option<&str>) -> Result<Roots> {
    let Some(path) = ca_file else {
        let system = rustls_native_certs::load_native_certs().certs;
        return Ok(Roots(system.iter().filter_map(|der| Certificate::parse(der).ok()).collect()));
    };

    let bytes = std::fs::read(path).with_context(|| format!("read {path}"))?;
    mechi_pki::file::certificates(&bytes).map(Roots).map_err(|why| anyhow!("{path}: {why}"))
}

/// Resolves names with [`mechi_net::lookup`], so that a dead name server takes no thread from file I/O.
struct SharedLookups;

impl Resolve for SharedLookups {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move { Ok(Box::new(mechi_net::lookup(name.as_str(), 0).await?.into_iter()) as Addrs) })
    }
}

/// Reads the body of a response, within the bounds of its size and of each wait.
async fn read_body(response: Response<Body>) -> Result<Response<Vec<u8>>> {
    let (head, mut frames) = response.into_parts();
    let bytes_max = if head.status.is_success() { OBJECT_BYTES_MAX } else { ERROR_BYTES_MAX };

    let mut body = Vec::new();
    while let Some(frame) = timeout(SILENCE_MAX, frames.frame()).await.context("the response stalls")? {
        body.extend_from_slice(&frame.map_err(reqwest::Error::without_url)?.into_data().unwrap_or_default());
        ensure!(body.len() <= bytes_max, "a response with status {} has more than {bytes_max} bytes", head.status);
    }
    Ok(Response::from_parts(head, body))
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

        let route = if request.uri().scheme_str() == Some("http") { &self.http } else { &self.https };
        let response = route.exchange(request).await;
        let response = response.map_err(|error| Transient::Unanswered(format!("{error:#}{}", route.note)));
        let response = response.and_then(|response| interpret(response, is_listing, &secrets));
        response.map_err(|cause| HttpError::new(HttpErrorKind::Request, cause))
    }
}

/// Whether the host of a URL is this machine.
pub(super) fn is_local(host: &str) -> bool {
    host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_that_cannot_be_read_is_refused_without_its_password() {
        let transport = |https| Transport::new(None, &Proxies { http: "", https, exceptions: "" });
        for proxy in ["http://u:123/secret@proxy", "secret?x@proxy:3128", "http://u:secret@[proxy"] {
            let refusal = format!("{:#}", transport(proxy).unwrap_err());
            assert!(refusal.starts_with("https_proxy is not") && !refusal.contains("secret"), "{refusal}");
        }
        assert!(transport("http://u:123%2Fsecret@proxy:3128/").is_ok());
    }
}
