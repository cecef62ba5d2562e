//! The outcome of a command: a response, or an error in etcd's words.
//!
//! [`Error`] is an answer for the client. If it occurs before the command is proposed, nothing has changed. If it
//! occurs in apply, every member gets the same error. After a timeout or a change of leadership the outcome is unknown.
//! [`Fatal`] means that this member can no longer be trusted, and stops.

pub mod quota_excess;

use crate::limits::{JOIN_TOKENS_MAX, MEMBERS_MAX, QUOTA_DEPTH_MAX, QUOTA_PREFIX_BYTES_MAX, QUOTA_RULES_MAX};
use crate::outcome::quota_excess::Excess;
use crate::types::Index;
use mechi_proto::etcdserverpb as pb;
use thiserror::Error as ThisError;

/// The answer to one command, without the parts of the header that only the answering member knows.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs)]
pub enum Response {
    Put(pb::PutResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Compaction(pb::CompactionResponse),
    LeaseGrant(pb::LeaseGrantResponse),
    LeaseRevoke(pb::LeaseRevokeResponse),
    Alarm(pb::AlarmResponse),
    /// Users, roles or their enforcement changed; etcd's answers to these requests hold only this header.
    Auth(Option<pb::ResponseHeader>),
    /// The token is granted at this index.
    TokenGranted(Index),
    /// A configuration change, or a member's own command, was applied; there is no other answer.
    Internal,
}

/// An error for the client; its text is etcd's, byte for byte, since clients match on it.
///
/// The texts are in etcd's `api/v3rpc/rpctypes/error.go`. The gRPC codes are in the server's `grpc/status.rs`.
#[derive(Clone, Debug, PartialEq, Eq, ThisError)]
#[allow(missing_docs)]
pub enum Error {
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    #[error("etcdserver: key not found")]
    KeyNotFound,
    #[error("etcdserver: value is provided")]
    ValueProvided,
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    #[error("etcdserver: too many operations in txn request")]
    TooManyOps,
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    #[error("etcdserver: invalid client api version")]
    InvalidClientApiVersion,
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    #[error("etcdserver: request is too large")]
    RequestTooLarge,
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    #[error("etcdserver: too large lease TTL")]
    LeaseTtlTooLarge,
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    #[error("etcdserver: member not found")]
    MemberNotFound,
    #[error("etcdserver: member ID already exist")]
    MemberExists,
    #[error("etcdserver: Peer URLs already exists")]
    PeerUrlsExist,
    #[error("etcdserver: given member URLs are invalid")]
    MemberUrlsInvalid,
    #[error("etcdserver: can only promote a learner member")]
    MemberNotLearner,
    #[error("etcdserver: can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
    #[error("etcdserver: too many learner members in cluster")]
    TooManyLearners,
    /// Not an error of etcd, which does not limit the number of members.
    #[error("the cluster has {MEMBERS_MAX} members already, which is the limit")]
    TooManyMembers,
    #[error("the join token is unknown, used or expired: `mechictl member token` creates a new one")]
    InvalidJoinToken,
    #[error("the cluster has {JOIN_TOKENS_MAX} join tokens already, which is the limit: wait until one expires")]
    TooManyJoinTokens,
    /// A quota rule refuses the write. The text of `NoSpace` would mislead operators into compacting and defragmenting.
    #[error("{0}")]
    QuotaExceeded(Box<Excess>),
    #[error(
        "a quota rule needs a limit, and a prefix of 1 to {QUOTA_PREFIX_BYTES_MAX} bytes. For folders, the prefix \
         is empty or ends with /, and is followed by at most {QUOTA_DEPTH_MAX} levels"
    )]
    InvalidQuotaRule,
    #[error(
        "the cluster has {QUOTA_RULES_MAX} quota rules already, which is the limit: one with */ covers many folders"
    )]
    TooManyQuotaRules,
    #[error("there is no such quota rule: `mechictl quota list` shows them")]
    QuotaRuleNotFound,
    #[error("authentication is disabled, so this member serves only clients on its own machine")]
    LocalClientsOnly,
    #[error("etcdserver: re-configuration failed due to not enough started members")]
    NotEnoughStartedMembers,
    /// A configuration change is in progress, or the leader was elected too recently to rule that out.
    #[error("etcdserver: unhealthy cluster")]
    UnhealthyCluster,
    #[error("etcdserver: not leader")]
    NotLeader,
    #[error("etcdserver: bad leader transferee")]
    BadLeaderTransferee,
    #[error("etcdserver: no leader")]
    NoLeader,
    #[error("etcdserver: leader changed")]
    LeaderChanged,
    #[error("etcdserver: server stopped")]
    Stopped,
    #[error("etcdserver: request timed out")]
    Timeout,
    #[error("etcdserver: request timed out, waiting for the applied index took too long")]
    TimeoutWaitAppliedIndex,
    /// Not an error of etcd, whose leader does not check proposals of other members.
    #[error("the leader refused the batch that holds this request, its outcome is unknown: see the leader's log")]
    BatchRefused,
    #[error("etcdserver: corrupt cluster")]
    Corrupt,
    #[error("etcdserver: watch canceled")]
    WatchCanceled,
    /// Not every member supports the request yet.
    #[error("etcdserver: not capable")]
    NotCapable,
    #[error("etcdserver: user name is empty")]
    UserEmpty,
    #[error("etcdserver: user name already exists")]
    UserExists,
    #[error("etcdserver: user name not found")]
    UserNotFound,
    #[error("etcdserver: role name is empty")]
    RoleEmpty,
    #[error("etcdserver: role name already exists")]
    RoleExists,
    #[error("etcdserver: role name not found")]
    RoleNotFound,
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    #[error("etcdserver: permission not given")]
    PermissionNotGiven,
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    #[error("etcdserver: root user does not exist")]
    RootUserNotFound,
    #[error("etcdserver: root user does not have root role")]
    RootRoleNotGranted,
    #[error("etcdserver: invalid auth management")]
    InvalidAuthManagement,
    #[error("etcdserver: authentication is not enabled")]
    AuthNotEnabled,
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    AuthFailed,
    #[error("etcdserver: invalid auth token")]
    InvalidAuthToken,
    #[error("etcdserver: revision of auth store is old")]
    AuthOldRevision,
    /// etcd's API defines no error for this case, so clients get only this text.
    #[error("auth: authentication failed, password was given for no password user")]
    NoPasswordUser,
    #[error("bcrypt: password length exceeds 72 bytes")]
    PasswordTooLong,
}

/// This member can no longer be trusted: it stops, and a person or a restart repairs it.
#[derive(Debug, ThisError)]
pub enum Fatal {
    /// The log or a snapshot could not be read or written.
    #[error("{context}: {source}")]
    Io {
        /// The operation, with the file's name.
        context: String,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// Bytes on disk are not what was written.
    #[error("corrupt {what} in {file} at byte {offset}: {detail}")]
    Corrupt {
        /// The structure that is damaged.
        what: &'static str,
        /// The file's path.
        file: String,
        /// The place in the file.
        offset: u64,
        /// The expected and the found content.
        detail: String,
    },
    /// The log lacks entries that this member has acknowledged, as after its directory was restored from a backup.
    #[error(
        "this data directory is older than what the member has acknowledged: that reaches up to entry \
         {acknowledged}, the WAL up to entry {last}. It is a restored backup or a copy, and has forgotten votes and \
         writes that the cluster relies on, so the member does not take part. If --data-dir is wrong, correct it. \
         Otherwise run `mechictl member replace` for this member against the others, move the directory aside, and \
         start the member as that command says"
    )]
    Outdated {
        /// The last entry that the member is known to have acknowledged.
        acknowledged: Index,
        /// The last entry in its log.
        last: Index,
    },
    /// A majority has lost committed entries, and has gone on without them.
    #[error(
        "the leader lacks entries that this member has committed, up to entry {committed}: the other members have \
         lost acknowledged writes, as by damaged or restored files, and have gone on without them. Keep this data \
         directory, and save those writes with `mechi export`. Then run `mechictl member replace` for this member \
         against the others, or restore the export on all members, which loses what they have written since"
    )]
    LeaderLacks {
        /// This member's commit index.
        committed: Index,
    },
    /// The cluster's feature level is higher than this version supports.
    #[error(
        "the cluster has feature level {needed}, and this version of mechi supports {}: start a newer version",
        crate::feature_level::LEVEL
    )]
    TooOld {
        /// The cluster's feature level.
        needed: u32,
    },
    /// The database failed, or its content is wrong; the next open rebuilds it.
    #[error("engine lost: {0}")]
    EngineLost(String),
    /// Only a bug can cause this.
    #[error("bug: {0}")]
    Bug(String),
}
