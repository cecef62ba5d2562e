//! The client's configuration.

use crate::limits;
use bytes::Bytes;
use std::path::PathBuf;
use std::time::Duration;

/// The configuration of a [`Client`](crate::Client). Every field has a default.
///
/// # Examples
///
/// ```
/// use mechi_client::Config;
/// use std::time::Duration;
///
/// let mut config = Config::new(["127.0.0.1:2379", "127.0.0.1:22379"]).credentials("app", "secret").require_leader();
/// assert_eq!(config.request_timeout, Some(Duration::from_secs(5)));
///
/// // Settings without a method are set as fields.
/// config.send_bytes_max = 10 << 20;
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The endpoints: `host:port`, `http://host:port`, `https://host:port`, `unix:///path` or `unixs:///path`.
    pub endpoints: Vec<String>,
    /// The timeout for connecting to an address. The TLS and HTTP/2 handshakes together then get this much time again.
    /// A DNS lookup is limited by this timeout or by `request_timeout`, whichever is longer.
    pub dial_timeout: Duration,
    /// The timeout of a call with all its retries; `None` for none.
    /// [`Client::with_timeout`](crate::Client::with_timeout) changes it for single calls.
    pub request_timeout: Option<Duration>,
    /// How long a connection in use may be silent before the client pings it; `None` disables pings. Values below 10 s
    /// are raised to 10 s, since etcd closes connections that ping too often.
    pub keep_alive_time: Option<Duration>,
    /// The timeout for the response to a ping, after which the connection counts as broken.
    pub keep_alive_timeout: Duration,
    /// The largest request message in bytes.
    pub send_bytes_max: usize,
    /// The largest response message in bytes.
    pub receive_bytes_max: usize,
    /// TLS settings for `https` endpoints; `None` for the system's root certificates.
    pub tls: Option<Tls>,
    /// The credentials for servers with authentication.
    pub credentials: Option<Credentials>,
    /// A token that is sent instead of logging in with the credentials.
    pub token: Option<FixedToken>,
    /// Lets servers without a leader refuse requests and end streams at once instead of waiting (etcd's `hasleader`).
    pub require_leader: bool,
    /// The seed for the jitter of back-offs. With a seed, the client also tries the endpoints in the given order. With
    /// `None`, both the jitter and the first endpoint are random.
    pub seed: Option<u64>,
}

/// TLS settings. Certificates and keys are PEM, given as bytes or as files.
///
/// The client reads files again for each new connection, so renewed certificates need no restart. While the new files
/// are invalid, for example because the certificate has been replaced but its key has not, the previous certificates
/// stay in use.
///
/// For a server with a self-signed certificate, trust that certificate as a CA.
///
/// # Examples
///
/// ```
/// use mechi_client::{Config, Tls};
///
/// let tls = Tls::default().ca_file("members-ca.crt").identity_files("client.crt", "client.key");
/// let config = Config::new(["https://10.0.0.1:2379"]).tls(tls);
/// assert!(config.tls.is_some());
/// ```
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Tls {
    /// The trusted CA certificates; `None` for the system's.
    pub ca: Option<Bytes>,
    /// A file with the trusted CA certificates, used instead of `ca`.
    pub ca_file: Option<PathBuf>,
    /// The client certificate, for servers that require one.
    pub identity: Option<Identity>,
    /// The files of the client certificate, used instead of `identity`.
    pub identity_files: Option<IdentityFiles>,
    /// The expected name in the server's certificate; `None` for the endpoint's host.
    pub server_name: Option<String>,
    /// Accepts any server certificate. See [`Tls::insecure_skip_verify`].
    pub insecure_skip_verify: bool,
}

/// A certificate chain and its private key, as PEM.
#[derive(Clone)]
pub struct Identity {
    /// The chain, the client's own certificate first.
    pub certificates: Bytes,
    /// The key: PKCS#8, PKCS#1 or SEC1.
    pub key: Bytes,
}

/// The files of an [`Identity`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityFiles {
    /// The file with the certificate chain.
    pub certificates: PathBuf,
    /// The file with the key.
    pub key: PathBuf,
}

/// A user's name and password.
#[derive(Clone)]
pub struct Credentials {
    /// The name.
    pub user: String,
    /// The password.
    pub password: String,
}

/// A token that was issued elsewhere.
#[derive(Clone)]
pub struct FixedToken(pub String);

impl Config {
    /// The default configuration with these endpoints.
    pub fn new<E: Into<String>>(endpoints: impl IntoIterator<Item = E>) -> Self {
        Self { endpoints: endpoints.into_iter().map(Into::into).collect(), ..Self::default() }
    }

    /// Sets the user and the password.
    pub fn credentials(mut self, user: impl Into<String>, password: impl Into<String>) -> Self {
        self.credentials = Some(Credentials { user: user.into(), password: password.into() });
        self
    }

    /// Sends this token with each call, such as a JWT that was issued elsewhere. The client then uses no credentials,
    /// and cannot renew the token.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(FixedToken(token.into()));
        self
    }

    /// Sets the TLS settings.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Sets the timeout of calls, including retries.
    pub fn request_timeout(mut self, timeout: impl Into<Option<Duration>>) -> Self {
        self.request_timeout = timeout.into();
        self
    }

    /// Sets the timeout for establishing a connection.
    pub fn dial_timeout(mut self, timeout: Duration) -> Self {
        self.dial_timeout = timeout;
        self
    }

    /// Sets how long a connection may be silent before it is pinged, and how long to wait for the ping's response.
    pub fn keep_alive(mut self, time: impl Into<Option<Duration>>, timeout: Duration) -> Self {
        self.keep_alive_time = time.into();
        self.keep_alive_timeout = timeout;
        self
    }

    /// Makes servers without a leader refuse at once.
    pub fn require_leader(mut self) -> Self {
        self.require_leader = true;
        self
    }

    /// Sets the seed of the jitter. The endpoints are then tried in the given order.
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            endpoints: vec!["127.0.0.1:2379".to_owned()],
            dial_timeout: limits::DIAL_TIMEOUT,
            request_timeout: Some(limits::REQUEST_TIMEOUT),
            keep_alive_time: Some(limits::KEEP_ALIVE_TIME),
            keep_alive_timeout: limits::KEEP_ALIVE_TIMEOUT,
            send_bytes_max: limits::SEND_BYTES_MAX,
            receive_bytes_max: limits::RECEIVE_BYTES_MAX,
            tls: None,
            credentials: None,
            token: None,
            require_leader: false,
            seed: None,
        }
    }
}

impl Tls {
    /// Trusts the certificates in `pem`.
    pub fn ca(pem: impl Into<Bytes>) -> Self {
        Self { ca: Some(pem.into()), ..Self::default() }
    }

    /// Sets the client certificate.
    pub fn identity(mut self, certificates: impl Into<Bytes>, key: impl Into<Bytes>) -> Self {
        self.identity = Some(Identity { certificates: certificates.into(), key: key.into() });
        self
    }

    /// Trusts the certificates in a file.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// Sets the files of the client certificate and its key.
    pub fn identity_files(mut self, certificates: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.identity_files = Some(IdentityFiles { certificates: certificates.into(), key: key.into() });
        self
    }

    /// Sets the expected name in the server's certificate.
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }

    /// Accepts any server certificate, for tests only: any machine between client and server can then read and change
    /// all requests, and take the password.
    pub fn insecure_skip_verify(mut self) -> Self {
        self.insecure_skip_verify = true;
        self
    }
}

// Written by hand, so that `{:?}` never prints keys or passwords.
impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls")
            .field("ca", &self.ca.is_some())
            .field("ca_file", &self.ca_file)
            .field("identity", &self.identity.is_some())
            .field("identity_files", &self.identity_files)
            .field("server_name", &self.server_name)
            .field("insecure_skip_verify", &self.insecure_skip_verify)
            .finish()
    }
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Identity(..)")
    }
}

impl std::fmt::Debug for FixedToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FixedToken(..)")
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").field("user", &self.user).finish_non_exhaustive()
    }
}
