//! What all calls share: the running member, and the flags that concern the services.

use crate::auth::Credentials;
use crate::limits::REPORT_WAIT_MAX;
use crate::member::handle::MemberHandle;
use crate::telemetry::traces::Traces;
use mechi_core::auth::Caller;
use mechi_core::auth::access::Checked;
use mechi_core::command::RequestLimits;
use mechi_core::limits::{GRPC_OVERHEAD_BYTES, REQUEST_BYTES_MAX, TXN_OPS_MAX};
use mechi_core::outcome::Error;
use mechi_proto::mechi::v1::{InspectRequest, LoadRequest, inspect_request::Topic};
use std::net::SocketAddr;
use std::sync::Arc;

/// The member that the handlers serve.
pub struct Server {
    /// The running member.
    pub member: MemberHandle,
    /// The flags.
    pub options: Options,
    /// The export of spans, if it is enabled.
    pub traces: Option<Arc<Traces>>,
}

impl Server {
    /// Whether a caller may see the names of clients: if it could ask for their load.
    pub async fn may_see_clients(&self, credentials: &Credentials, address: Option<SocketAddr>) -> bool {
        // An unknown token makes the member wait for a quorum.
        let Ok(Ok(caller)) = tokio::time::timeout(REPORT_WAIT_MAX, self.member.identify(credentials)).await else {
            return false;
        };

        let load = InspectRequest { topic: Some(Topic::Load(LoadRequest {})) };
        self.admit(address, caller, Checked::WithData).and_then(|caller| self.member.permit(&caller, &load)).is_ok()
    }

    /// Checks that the client at `address` may be served, and returns the caller on whose behalf its request runs.
    ///
    /// With [`Options::requires_authentication`], a client on another machine must be authenticated as a user, unless
    /// its request needs no permission check. Such a user is returned as a [`Caller::Remote`]. If authentication is
    /// disabled before the request's permissions are checked, a remote caller is denied everything.
    ///
    /// # Errors
    ///
    /// For such a client, `LocalClientsOnly` while authentication is disabled, and `UserEmpty` if it is not
    /// authenticated.
    pub(super) fn admit(&self, address: Option<SocketAddr>, caller: Caller, checked: Checked) -> Result<Caller, Error> {
        let is_remote = |address: SocketAddr| !address.ip().to_canonical().is_loopback();
        let needs_user = self.options.requires_authentication && address.is_some_and(is_remote);
        if !needs_user {
            return Ok(caller);
        }

        if !self.member.enforces_permissions() {
            return Err(Error::LocalClientsOnly);
        }
        match caller {
            Caller::User { name, revision } => Ok(Caller::Remote { name, revision }),
            _ if checked == Checked::Never => Ok(caller),
            _ => Err(Error::UserEmpty),
        }
    }
}

/// The settings of the services.
#[derive(Clone)]
pub struct Options {
    /// `--max-request-bytes`. A message that exceeds this plus gRPC's overhead is refused before it is read.
    pub max_request_bytes: usize,
    /// `--max-txn-ops`.
    pub max_txn_ops: usize,
    /// The shortest TTL of a lease, in seconds.
    pub lease_ttl_min: i64,
    /// Whether clients on other machines are refused while authentication is disabled.
    pub requires_authentication: bool,
    /// `--insecure-peers`.
    pub insecure_peers: bool,
    /// Whether the member serves only logins and snapshots, because it has found no quorum since its start.
    pub only_backups: bool,
    /// Where `--backup-to` puts the backups.
    pub backup_place: Option<mechi_proto::mechi::v1::BackupPlace>,
}

impl Options {
    /// The most bytes that one request message may have.
    pub fn message_bytes_max(&self) -> usize {
        self.max_request_bytes.saturating_add(GRPC_OVERHEAD_BYTES)
    }

    /// The limits against which a request is checked before it is proposed.
    pub fn request_limits(&self) -> RequestLimits {
        RequestLimits { txn_ops_max: self.max_txn_ops, request_bytes_max: self.max_request_bytes }
    }

    /// Computes the shortest TTL of a lease: one and a half election timeouts, rounded up to whole seconds.
    pub fn lease_ttl_min(election_timeout_ms: u64) -> i64 {
        let seconds = election_timeout_ms.saturating_mul(3).div_ceil(2 * 1000);
        i64::try_from(seconds).unwrap_or(i64::MAX)
    }
}

impl Default for Options {
    fn default() -> Self {
        let election_timeout_ms = 1000;
        Self {
            max_request_bytes: REQUEST_BYTES_MAX,
            max_txn_ops: TXN_OPS_MAX,
            requires_authentication: false,
            insecure_peers: false,
            only_backups: false,
            backup_place: None,
            lease_ttl_min: Self::lease_ttl_min(election_timeout_ms),
        }
    }
}
