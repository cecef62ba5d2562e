//! A client of the API for a kubeconfig's current context. Each request has a connection of its own.
//!
//! kube-client refuses what kubectl takes: wrapped base64 in a kubeconfig, and a missing file in KUBECONFIG.

use super::kubeconfig::{Context, Kubeconfig};
use super::limits::{REQUEST_MAX, RESPONSE_BYTES_MAX};
use anyhow::{Context as _, Error, Result, bail, ensure};
use axum::body::{Body, to_bytes};
use axum::http::uri::Authority;
use axum::http::{Request, Response, StatusCode, Uri};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use mechi_model::json::Json;
use mechi_model::rules::schema::decode::decode_base64;
use mechi_net::{Connector, http};
use mechi_pki::{Certificate, Verifier, file};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::sign::SingleCertAndKey;

#[derive(Clone)]
pub struct Client {
    /// `HOST:PORT`.
    pub(super) server: String,
    /// The name or address that the server's certificate must have.
    host: String,
    /// The CA's certificates in PEM.
    pub(super) authority: String,
    /// The client's own certificate, if it has one.
    pub(super) certificate: Option<Certificate>,
    token: Option<String>,
    tls: TlsConnector,
}

/// A certificate and its private key, both in PEM.
pub(super) struct Identity {
    pub(super) certificate: String,
    pub(super) key: String,
}

impl Client {
    /// A client for a kubeconfig's current context.
    pub fn read(kubeconfig: &Kubeconfig) -> Result<Self> {
        kubeconfig.current_context().and_then(Self::new).with_context(|| format!("read the kubeconfig {kubeconfig}"))
    }

    fn new(Context { cluster, user }: Context) -> Result<Self> {
        let authority =
            read_pem(&cluster, "certificate-authority")?.context("its cluster has no certificate authority")?;
        let (tls, certificate) = tls_config(&authority, &user)?;

        let token = read_token(&user)?;
        ensure!(token.is_some() || certificate.is_some(), "its user has neither a token nor a client certificate");

        let server = parse_server(cluster.text("server")).context("its server is not https://HOST:PORT")?;
        let host = match cluster.text("tls-server-name") {
            "" => server.host().trim_matches(['[', ']']),
            name => name,
        };
        mechi_pki::server_name(host).with_context(|| format!("its server's name {host:?} is invalid"))?;
        Ok(Self {
            server: format!("{}:{}", server.host(), server.port_u16().unwrap_or(443)),
            host: host.to_owned(),
            // The text around the certificates may be in any encoding.
            authority: String::from_utf8_lossy(&authority).into_owned(),
            certificate,
            token,
            tls: Arc::new(tls).into(),
        })
    }

    /// The text of a kubeconfig for the same server, and for another identity.
    pub(super) fn kubeconfig(&self, identity: &Identity) -> String {
        let cluster = json!({
            "server": format!("https://{}", self.server),
            "tls-server-name": self.host,
            "certificate-authority-data": BASE64_STANDARD.encode(&self.authority),
        });
        let user = json!({
            "client-certificate-data": BASE64_STANDARD.encode(&identity.certificate),
            "client-key-data": BASE64_STANDARD.encode(&identity.key),
        });
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "node",
            "clusters": [{"name": "mechi", "cluster": cluster}],
            "users": [{"name": "node", "user": user}],
            "contexts": [{"name": "node", "context": {"cluster": "mechi", "user": "node"}}],
        });
        format!("{config:#}\n")
    }

    /// Opens a TCP connection to the server, without TLS.
    pub(super) async fn connect(&self) -> Result<TcpStream> {
        Ok(timeout(REQUEST_MAX, Connector::new(REQUEST_MAX).connect_to(&self.server)).await??)
    }

    /// Reads an object; `None` if it does not exist.
    pub(super) async fn get(&self, path: &str) -> Result<Option<Value>> {
        self.send_json("GET", path, &Value::Null).await
    }

    /// Sends a request, whose body may be null. Returns `None` for the status 404.
    pub(super) async fn send_json(&self, method: &str, path: &str, body: &Value) -> Result<Option<Value>> {
        let exchange = async {
            let response = self.start_json_request(method, path, body).await?;
            if response.status() == StatusCode::NOT_FOUND {
                return Ok(None);
            }
            read_json(response, RESPONSE_BYTES_MAX).await.map(Some)
        };
        self.with_timeout(method, path, REQUEST_MAX, exchange).await
    }

    /// Sends a request without a body, and parses the response. Fails on any error status, after `wait_max`, or if the
    /// response exceeds `bytes_max`.
    pub async fn fetch_json_within(
        &self,
        method: &str,
        path: &str,
        wait_max: Duration,
        bytes_max: usize,
    ) -> Result<Value> {
        let exchange = async {
            let response = self.start_json_request(method, path, &Value::Null).await?;
            read_json(response, bytes_max).await
        };
        self.with_timeout(method, path, wait_max, exchange).await
    }

    /// Sends a GET, which must succeed, and returns the body as a stream. The caller bounds its time and size.
    pub(super) async fn stream(&self, path: &str) -> Result<Body> {
        successful_body(self.start_json_request("GET", path, &Value::Null).await?).await
    }

    /// The server's URL.
    pub fn url(&self) -> String {
        format!("https://{}", self.server)
    }

    /// Sends a request with JSON, and returns when the response's head has arrived.
    async fn start_json_request(&self, method: &str, path: &str, body: &Value) -> Result<Response<Body>> {
        let body = if body.is_null() { Body::empty() } else { body.to_string().into() };
        let request = Request::builder().method(method).uri(path).header("content-type", "application/json");
        self.forward(request.body(body)?).await
    }

    /// Sends any request on a new connection, with the user's credentials. The caller bounds its time and size.
    pub async fn forward(&self, mut request: Request<Body>) -> Result<Response<Body>> {
        let stream = self.tls.connect(mechi_pki::server_name(&self.host)?, self.connect().await?).await?;
        request.headers_mut().insert("host", self.server.parse()?);
        if let Some(token) = &self.token {
            request.headers_mut().insert("authorization", format!("Bearer {token}").parse()?);
        }

        let (_, response) = http::open(stream, request).await.map_err(Error::from_boxed)?;
        Ok(response.map(Body::new))
    }

    /// Bounds the time of an exchange, and names the request in its errors.
    async fn with_timeout<T>(
        &self,
        method: &str,
        path: &str,
        wait_max: Duration,
        exchange: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let result = match timeout(wait_max, exchange).await {
            Ok(result) => result,
            Err(elapsed) => Err(elapsed).context(format!("no response within {wait_max:?}")),
        };
        result.with_context(|| format!("{method} https://{}{path}", self.server))
    }
}

/// Builds the settings of TLS, with the user's certificate if there is one. It also returns that certificate.
fn tls_config(authority: &[u8], user: &Value) -> Result<(ClientConfig, Option<Certificate>)> {
    // Mechi's verifier follows Go's rules, so that it accepts the certificates that kubectl accepts.
    let roots = mechi_pki::Roots::of_pem(authority).context("there is no CA certificate in PEM")?;
    let verifier = Arc::new(Verifier::new(Arc::new(roots)));
    let builder = mechi_pki::client_builder().dangerous().with_custom_certificate_verifier(verifier);

    let chain = read_pem(user, "client-certificate")?;
    let key = read_pem(user, "client-key")?;
    let (Some(chain), Some(key)) = (chain, key) else {
        return Ok((builder.with_no_client_auth(), None));
    };

    let chain = file::certificates(&chain).map_err(Error::msg)?;
    let key = file::private_key(&key).map_err(Error::msg)?;
    let certified_key = mechi_pki::certified_key(&chain, key).context("the key does not belong to the certificate")?;
    let config = builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified_key)));
    Ok((config, chain.into_iter().next()))
}

/// Reads PEM from the field `NAME-data`, or else from the file that the field `NAME` names.
fn read_pem(section: &Value, name: &str) -> Result<Option<Vec<u8>>> {
    let data = section.text(&format!("{name}-data"));
    if !data.is_empty() {
        // The decoder's error would show a byte of the data, which may be a key.
        let pem = decode_base64(data).ok().with_context(|| format!("{name}-data is not base64"))?;
        return Ok(Some(pem));
    }

    match section.text(name) {
        "" => Ok(None),
        file => std::fs::read(file).map(Some).with_context(|| format!("read {file:?}")),
    }
}

/// The user's token. As for kubectl, an empty one counts as none.
fn read_token(user: &Value) -> Result<Option<String>> {
    let token = match user.text("tokenFile") {
        "" => user.text("token").to_owned(),
        file => std::fs::read_to_string(file).with_context(|| format!("read {file:?}"))?.trim().to_owned(),
    };
    Ok(if token.is_empty() { None } else { Some(token) })
}

/// The host and port of a URL with HTTPS and without a path.
fn parse_server(url: &str) -> Option<Authority> {
    let url: Uri = url.parse().ok()?;
    if url.scheme_str() != Some("https") || url.path() != "/" {
        return None;
    }
    url.authority().cloned()
}

async fn read_json(response: Response<Body>, bytes_max: usize) -> Result<Value> {
    let bytes = to_bytes(successful_body(response).await?, bytes_max).await?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// The body of a successful response. Any other response becomes an error with the server's message.
async fn successful_body(response: Response<Body>) -> Result<Body> {
    let code = response.status();
    if code.is_success() {
        return Ok(response.into_body());
    }

    let bytes = to_bytes(response.into_body(), RESPONSE_BYTES_MAX).await?;
    let status: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    bail!("{code}: {}", printable_message(&status))
}

/// The message of a `Status`. Control characters are replaced, so that a server cannot inject terminal escape
/// sequences.
pub(super) fn printable_message(status: &Value) -> String {
    status.text("message").replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn authority() -> Result<String> {
        Ok(rcgen::generate_simple_self_signed(["ca.test".to_owned()])?.cert.pem())
    }

    /// A kubeconfig in YAML. `authority_data` has the lines of a block.
    fn kubeconfig(authority_data: &str, token: &str) -> String {
        let authority_data = authority_data.replace('\n', "\n      ");
        format!(
            "current-context: one
contexts:
- {{name: one, context: {{cluster: one, user: one}}}}
users:
- {{name: one, user: {{token: '{token}'}}}}
clusters:
- name: one
  cluster:
    server: https://127.0.0.1:6443
    certificate-authority-data: |
      {authority_data}
"
        )
    }

    fn read(bytes: impl AsRef<[u8]>) -> Result<Client> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(file.path(), bytes)?;
        Client::read(&Kubeconfig::at(file.path()))
    }

    fn wrapped_base64(bytes: &[u8]) -> String {
        bytes.chunks(57).map(|line| BASE64_STANDARD.encode(line)).collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn a_kubeconfig_is_read_in_each_encoding_and_with_wrapped_base64() -> Result<()> {
        let authority = authority()?;
        let text = kubeconfig(&wrapped_base64(authority.as_bytes()), "secret");
        let of_windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));

        let little_endian = of_windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big_endian = of_windows.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [text.into_bytes(), of_windows.into_bytes(), little_endian, big_endian] {
            let client = read(bytes)?;
            assert_eq!(client.authority, authority);
            assert_eq!(client.token.as_deref(), Some("secret"));
        }
        Ok(())
    }

    #[test]
    fn a_comment_in_the_authority_need_not_be_utf_8() -> Result<()> {
        let authority = authority()?;
        let with_comment = [b"# M\xfcnchen\n", authority.as_bytes()].concat();
        let client = read(kubeconfig(&wrapped_base64(&with_comment), "secret"))?;
        assert!(client.authority.ends_with(&authority));
        Ok(())
    }

    #[test]
    fn the_name_in_the_servers_certificate_may_differ_from_its_address() -> Result<()> {
        let text = kubeconfig(&wrapped_base64(authority()?.as_bytes()), "secret");
        assert_eq!(read(&text)?.host, "127.0.0.1");
        assert_eq!(read(text + "    tls-server-name: api.test\n")?.host, "api.test");
        Ok(())
    }

    #[test]
    fn bad_base64_and_an_empty_token_are_refused_by_name() -> Result<()> {
        let refusal = |text: String| read(text).err().map(|error| error.root_cause().to_string());
        let bad_base64 = refusal(kubeconfig("not base64", "secret"));
        assert_eq!(bad_base64.as_deref(), Some("certificate-authority-data is not base64"));

        let no_token = refusal(kubeconfig(&wrapped_base64(authority()?.as_bytes()), ""));
        assert_eq!(no_token.as_deref(), Some("its user has neither a token nor a client certificate"));
        Ok(())
    }
}
