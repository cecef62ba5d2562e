//! The client's handle, and the macros that connect its methods to the generated stubs.

use crate::config::Config;
use crate::connection::Link;
use crate::error::Error;
use crate::pool::Pool;
use crate::token::Tokens;
use crate::watch::StreamHandle;
use mechi_proto::{etcdserverpb as pb, mechi, v3electionpb, v3lockpb};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// A client of one cluster. Clones share its connection, its token and its watch stream.
///
/// Many tasks can use it at once. It needs a tokio runtime with timer and I/O. The connection is closed when all
/// clones, watches and lease handles are dropped.
///
/// # Examples
///
/// ```
/// # mechi_harness::fixtures::doc_test(async |client| {
/// // Each task gets a clone, which is cheap.
/// let writer = client.clone();
/// tokio::spawn(async move { writer.put("color", "red").await }).await??;
///
/// let found = client.get("color").await?.expect("the task has written it");
/// assert_eq!(found.value, "red");
/// # Ok(()) });
/// ```
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Arc<Inner>,
    pub(crate) timeout: Option<Duration>,
}

/// The state that all clones of a client share.
pub(crate) struct Inner {
    pub(crate) pool: Pool,
    pub(crate) tokens: Arc<Tokens>,
    /// The handle of the task that serves the watch stream. The client's first watch starts the task.
    pub(crate) stream_handle: OnceLock<StreamHandle>,
}

impl Client {
    /// Checks the configuration and connects to the first endpoint that can be reached.
    ///
    /// # Errors
    ///
    /// - [`Error::Config`] if the configuration is invalid.
    /// - [`Error::Unavailable`] if no endpoint can be reached in one attempt each.
    /// - [`Error::Server`] if the server refuses the credentials.
    ///
    /// # Examples
    ///
    /// ```
    /// use mechi_client::{Client, Config};
    /// use std::time::Duration;
    ///
    /// # mechi_harness::fixtures::doc_test(async |client| {
    /// # let endpoint = client.endpoints()[0].clone();
    /// let config = Config::new([endpoint]).request_timeout(Duration::from_secs(30));
    /// let client = Client::connect(config).await?;
    /// assert_eq!(client.get("greeting").await?, None);
    /// # Ok(()) });
    /// ```
    pub async fn connect(config: Config) -> Result<Self, Error> {
        let client = Self::lazy(config)?;
        client.link().await?;
        Ok(client)
    }

    /// Checks the configuration without connecting. The client connects when it makes its first call.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the configuration is invalid.
    pub fn lazy(config: Config) -> Result<Self, Error> {
        let tokens = Arc::new(Tokens::new(&config)?);
        Self::with_tokens(config, tokens)
    }

    fn with_tokens(config: Config, tokens: Arc<Tokens>) -> Result<Self, Error> {
        let timeout = config.request_timeout;
        let inner = Inner { pool: Pool::new(config)?, tokens, stream_handle: OnceLock::new() };
        Ok(Self { inner: Arc::new(inner), timeout })
    }

    /// Returns a clone with another timeout for calls, including their retries; `None` for no timeout.
    pub fn with_timeout(&self, timeout: impl Into<Option<Duration>>) -> Self {
        Self { inner: self.inner.clone(), timeout: timeout.into() }
    }

    /// Returns a client of a single endpoint, for requests to one member. It has the same TLS settings and credentials.
    /// The endpoint does not have to be one of this client's.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the endpoint is invalid.
    ///
    /// # Examples
    ///
    /// ```
    /// # mechi_harness::fixtures::doc_test(async |client| {
    /// for endpoint in client.endpoints() {
    ///     let status = client.at(endpoint)?.status().await?;
    ///     assert_ne!(status.leader, 0, "{endpoint} has no leader");
    /// }
    /// # Ok(()) });
    /// ```
    pub fn at(&self, endpoint: &str) -> Result<Self, Error> {
        let mut config = Config::clone(&self.inner.pool.config);
        config.endpoints = vec![endpoint.to_owned()];

        let mut client = Self::with_tokens(config, self.inner.tokens.clone())?;
        client.timeout = self.timeout;
        Ok(client)
    }

    /// The configured endpoints.
    pub fn endpoints(&self) -> &[String] {
        &self.inner.pool.config.endpoints
    }

    /// The configuration.
    pub fn config(&self) -> &Config {
        &self.inner.pool.config
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("endpoints", &self.endpoints()).finish_non_exhaustive()
    }
}

/// Defines a method of [`Link`] for each service, which returns the service's generated stub.
macro_rules! stubs {
    ($($name:ident: $stub:path;)*) => {
        /// The generated stubs on this link, with the configured message sizes.
        impl Link {
            $(pub(crate) fn $name(self) -> $stub {
                let send_bytes_max = self.send_bytes_max;
                let receive_bytes_max = self.receive_bytes_max;
                <$stub>::new(self)
                    .max_encoding_message_size(send_bytes_max)
                    .max_decoding_message_size(receive_bytes_max)
            })*
        }
    };
}

stubs! {
    kv: pb::kv_client::KvClient<Link>;
    watch: pb::watch_client::WatchClient<Link>;
    lease: pb::lease_client::LeaseClient<Link>;
    cluster: pb::cluster_client::ClusterClient<Link>;
    maintenance: pb::maintenance_client::MaintenanceClient<Link>;
    auth: pb::auth_client::AuthClient<Link>;
    lock: v3lockpb::lock_client::LockClient<Link>;
    election: v3electionpb::election_client::ElectionClient<Link>;
    audit: mechi::v1::audit_client::AuditClient<Link>;
    usage: mechi::v1::usage_client::UsageClient<Link>;
    quota: mechi::v1::quota_client::QuotaClient<Link>;
    membership: mechi::v1::membership_client::MembershipClient<Link>;
    health: mechi_proto::health::health_client::HealthClient<Link>;
}

/// Defines a public method of [`Client`] for each unary call:
///
/// ```text
/// Write lease_revoke(id: i64) = lease.lease_revoke(pb::LeaseRevokeRequest { id }) -> pb::LeaseRevokeResponse;
/// ```
///
/// The first word, `Read` or `Write`, decides whether the call is retried. The method's name and arguments follow. The
/// right side names the stub, its method, the request and the type of the response.
macro_rules! calls {
    ($(
        $(#[$doc:meta])*
        $safety:ident $name:ident($($field:ident: $type:ty),*) =
            $service:ident.$method:ident($request:expr) -> $response:ty;
    )*) => {
        impl crate::Client {
            $(
                $(#[$doc])*
                pub async fn $name(&self, $($field: $type),*) -> Result<$response, crate::Error> {
                    let send = |link: crate::connection::Link, message| async move {
                        link.$service().$method(message).await
                    };
                    self.call(crate::call::Safety::$safety, $request, send).await
                }
            )*
        }
    };
}
pub(crate) use calls;
