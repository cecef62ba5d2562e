//! Recognises etcd's errors by their messages, since the gRPC codes are not specific enough and partly wrong.

/// The kind of a server's error, from its exact message. etcd defines the messages in `api/v3rpc/rpctypes/error.go`.
///
/// # Examples
///
/// ```
/// use mechi_client::{Get, Kind};
///
/// # mechi_harness::fixtures::doc_test(async |client| {
/// let error = client.get_with(Get::key("color").revision(1_000_000)).await.unwrap_err();
/// assert_eq!(error.kind(), Kind::FutureRevision);
/// # Ok(()) });
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Kind {
    /// Any other message.
    Other,
    /// The key is empty.
    EmptyKey,
    /// A put with `ignore_value` or `ignore_lease` names a key that does not exist, or a Txn contains an empty
    /// operation.
    KeyNotFound,
    /// A put sets both a value and `ignore_value`.
    ValueProvided,
    /// A put sets both a lease and `ignore_lease`.
    LeaseProvided,
    /// More operations in one Txn than the server allows (by default 128).
    TooManyOps,
    /// One Txn that would write a key twice.
    DuplicateKey,
    /// The requested revision is compacted.
    Compacted,
    /// The requested revision does not exist yet.
    FutureRevision,
    /// The whole store is out of space, as when it exceeds `--quota-backend-bytes`.
    NoSpace,
    /// The lease does not exist.
    LeaseNotFound,
    /// A lease with this id exists already.
    LeaseExists,
    /// A TTL above 9,000,000,000 seconds.
    LeaseTtlTooLarge,
    /// The server is overloaded.
    TooManyRequests,
    /// A request above the server's limit (by default 1.5 MiB).
    RequestTooLarge,
    /// An unknown sort order or target.
    InvalidSortOption,
    /// The member knows no leader.
    NoLeader,
    /// The leader changed during the request.
    LeaderChanged,
    /// The member is not the leader, which the request needs.
    NotLeader,
    /// The leadership cannot be transferred to this member.
    BadLeaderTransferee,
    /// The server is stopping.
    Stopped,
    /// The request timed out on the server. Its outcome is unknown.
    Timeout,
    /// The members' data differs.
    Corrupt,
    /// The cluster's version does not support this.
    NotCapable,
    /// A learner does not serve this request.
    LearnerUnsupported,
    /// The member does not exist.
    MemberNotFound,
    /// A member with this id exists already.
    MemberExists,
    /// The membership change would endanger the quorum.
    UnhealthyCluster,
    /// The request has no token, and the server requires authentication.
    UserEmpty,
    /// The name or the password is wrong.
    AuthFailed,
    /// The user may not do this.
    PermissionDenied,
    /// Authentication is not enabled.
    AuthNotEnabled,
    /// The token is invalid or expired.
    InvalidAuthToken,
    /// Users or roles changed since the token was issued.
    OldAuthRevision,
    /// The user does not exist.
    UserNotFound,
    /// The user exists already.
    UserExists,
    /// The role does not exist.
    RoleNotFound,
    /// The role exists already.
    RoleExists,
    /// The server does not implement this call.
    Unimplemented,
    /// A prefix is at the limit of a quota rule on keys or bytes. The write had no effect; deletes make room.
    QuotaExceeded,
    /// A prefix is above the write rate of a quota rule. The write had no effect, and can be sent again later.
    WriteRateExceeded,
}

/// etcd's error messages, without their prefix `etcdserver: `.
const TEXTS: [(&str, Kind); 42] = [
    ("key is not provided", Kind::EmptyKey),
    ("key not found", Kind::KeyNotFound),
    ("value is provided", Kind::ValueProvided),
    ("lease is provided", Kind::LeaseProvided),
    ("too many operations in txn request", Kind::TooManyOps),
    ("duplicate key given in txn request", Kind::DuplicateKey),
    ("invalid sort option", Kind::InvalidSortOption),
    ("mvcc: required revision has been compacted", Kind::Compacted),
    ("mvcc: required revision is a future revision", Kind::FutureRevision),
    ("mvcc: database space exceeded", Kind::NoSpace),
    ("requested lease not found", Kind::LeaseNotFound),
    ("lease already exists", Kind::LeaseExists),
    ("too large lease TTL", Kind::LeaseTtlTooLarge),
    ("too many requests", Kind::TooManyRequests),
    ("request is too large", Kind::RequestTooLarge),
    ("no leader", Kind::NoLeader),
    ("leader changed", Kind::LeaderChanged),
    ("not leader", Kind::NotLeader),
    ("bad leader transferee", Kind::BadLeaderTransferee),
    ("server stopped", Kind::Stopped),
    ("request timed out", Kind::Timeout),
    ("request timed out, possibly due to previous leader failure", Kind::Timeout),
    ("request timed out, possibly due to connection lost", Kind::Timeout),
    ("request timed out, waiting for the applied index took too long", Kind::Timeout),
    ("corrupt cluster", Kind::Corrupt),
    ("not capable", Kind::NotCapable),
    ("rpc not supported for learner", Kind::LearnerUnsupported),
    ("member not found", Kind::MemberNotFound),
    ("member ID already exist", Kind::MemberExists),
    ("Peer URLs already exists", Kind::MemberExists),
    ("unhealthy cluster", Kind::UnhealthyCluster),
    ("re-configuration failed due to not enough started members", Kind::UnhealthyCluster),
    ("user name is empty", Kind::UserEmpty),
    ("authentication failed, invalid user ID or password", Kind::AuthFailed),
    ("permission denied", Kind::PermissionDenied),
    ("authentication is not enabled", Kind::AuthNotEnabled),
    ("invalid auth token", Kind::InvalidAuthToken),
    ("revision of auth store is old", Kind::OldAuthRevision),
    ("user name not found", Kind::UserNotFound),
    ("user name already exists", Kind::UserExists),
    ("role name not found", Kind::RoleNotFound),
    ("role name already exists", Kind::RoleExists),
];

impl Kind {
    /// Recognises a server's message.
    pub fn of(text: &str) -> Self {
        if let Some(text) = text.strip_prefix("etcdserver: ") {
            return TEXTS.iter().find(|(known, _)| *known == text).map_or(Self::Other, |(_, kind)| *kind);
        }

        // Mechi's own messages have details after the colon.
        match text.split_once(':') {
            Some(("prefix quota exceeded", _)) => Self::QuotaExceeded,
            Some(("prefix write rate exceeded", _)) => Self::WriteRateExceeded,
            _ => Self::Other,
        }
    }

    /// Recognises the reason of a refused watch. etcd sends a formatted gRPC error:
    /// `rpc error: code = … desc = etcdserver: …`.
    pub(crate) fn of_refusal(reason: &str) -> Self {
        Self::of(reason.rsplit("desc = ").next().unwrap_or(reason))
    }

    /// Whether a new token may help.
    pub(crate) fn is_about_token(self) -> bool {
        matches!(self, Self::InvalidAuthToken | Self::OldAuthRevision | Self::UserEmpty)
    }
}
