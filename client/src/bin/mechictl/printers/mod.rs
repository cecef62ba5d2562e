//! Formats replies in the formats of `--write-out`.

mod fields;
pub(crate) mod humanize;
mod json;
mod protobuf;
mod simple;
mod table;
mod terminal;

use crate::exit::{BAD_FEATURE, Exit};
use crate::quoting;
use mechi_etcd::snapshot::Status;
use mechi_proto::etcdserverpb as pb;
use pb::ResponseHeader;

/// A reply, with the parts of the request that the output needs.
#[derive(Clone, Debug)]
pub(crate) enum Reply {
    Get(pb::RangeResponse),
    Put(pb::PutResponse),
    Del(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Watch(pb::WatchResponse),
    Grant(pb::LeaseGrantResponse),
    Revoke(i64, pb::LeaseRevokeResponse),
    KeepAlive(pb::LeaseKeepAliveResponse),
    /// The response, and whether the lease's keys were requested.
    TimeToLive(pb::LeaseTimeToLiveResponse, bool),
    Leases(pb::LeaseLeasesResponse),
    MemberAdd(pb::MemberAddResponse),
    MemberRemove(u64, pb::MemberRemoveResponse),
    MemberUpdate(u64, pb::MemberUpdateResponse),
    MemberPromote(u64, pb::MemberPromoteResponse),
    MemberList(pb::MemberListResponse),
    EndpointHealth(Vec<Health>),
    EndpointStatus(Vec<(String, pb::StatusResponse)>),
    EndpointHashKv(Vec<(String, pb::HashKvResponse)>),
    /// The status, and whether to print it as etcdctl 3.5 does.
    SnapshotStatus(Status, bool),
    /// The ids of the old and the new leader, and the response.
    MoveLeader(u64, u64, pb::MoveLeaderResponse),
    Alarm(pb::AlarmResponse),
    AuthStatus(pb::AuthStatusResponse),
    RoleAdd(String, pb::AuthRoleAddResponse),
    RoleGet(String, pb::AuthRoleGetResponse),
    RoleDelete(String, pb::AuthRoleDeleteResponse),
    RoleList(pb::AuthRoleListResponse),
    RoleGrant(String, pb::AuthRoleGrantPermissionResponse),
    /// The role, the key, and the end of the range.
    RoleRevoke(String, Vec<u8>, Vec<u8>, pb::AuthRoleRevokePermissionResponse),
    UserAdd(String, pb::AuthUserAddResponse),
    UserGet(String, pb::AuthUserGetResponse),
    UserDelete(String, pb::AuthUserDeleteResponse),
    UserList(pb::AuthUserListResponse),
    UserPasswd(pb::AuthUserChangePasswordResponse),
    UserGrantRole(String, String, pb::AuthUserGrantRoleResponse),
    UserRevokeRole(String, String, pb::AuthUserRevokeRoleResponse),
}

/// The health of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Health {
    pub(crate) endpoint: String,
    pub(crate) healthy: bool,
    /// The latency, formatted like a Go duration.
    pub(crate) took: String,
    /// Why the endpoint is unhealthy; empty if it is healthy.
    pub(crate) error: String,
}

/// The output for standard output and standard error.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Printed {
    pub(crate) out: Vec<u8>,
    pub(crate) err: String,
}

impl From<Vec<u8>> for Printed {
    fn from(out: Vec<u8>) -> Self {
        Self { out, err: String::new() }
    }
}

impl From<String> for Printed {
    fn from(out: String) -> Self {
        out.into_bytes().into()
    }
}

/// `--write-out`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Simple,
    Fields,
    Json,
    Protobuf,
    Table,
}

/// A format with its options.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Printer {
    pub(crate) format: Format,
    /// `--hex`.
    pub(crate) hex: bool,
    /// `--print-value-only`.
    pub(crate) value_only: bool,
    /// Whether to use the colours and layout for terminals.
    pub(crate) terminal: bool,
    /// Whether the output must equal etcdctl's byte for byte.
    pub(crate) imitates_etcdctl: bool,
}

impl Printer {
    /// Creates a printer for the format with this name.
    pub(crate) fn new(format: &str, hex: bool, terminal: bool, imitates_etcdctl: bool) -> Result<Self, Exit> {
        let format = match format {
            "simple" => Format::Simple,
            "fields" => Format::Fields,
            "json" => Format::Json,
            "protobuf" => Format::Protobuf,
            "table" => Format::Table,
            _ => return Err(Exit::new(BAD_FEATURE, "unsupported output format")),
        };
        Ok(Self { format, hex, value_only: false, terminal, imitates_etcdctl })
    }

    /// Formats a reply.
    pub(crate) fn format(&self, reply: &Reply) -> Result<Printed, Exit> {
        let (name, printed): (&str, Option<Printed>) = match self.format {
            Format::Simple if self.terminal => ("simple", Some(terminal::print(reply, self))),
            Format::Simple => ("simple", Some(simple::print(reply, self))),
            Format::Fields => ("fields", fields::print(reply).map(Printed::from)),
            Format::Json if self.imitates_etcdctl => ("json", Some(json::print(reply, self.hex).into())),
            Format::Json => ("json", Some(quoting::json(&json::print(reply, self.hex)).into())),
            Format::Protobuf => ("protobuf", protobuf::print(reply).map(Printed::from)),
            Format::Table => ("table", table::print(reply, self.terminal).map(Printed::from)),
        };

        printed.ok_or_else(|| Exit::new(BAD_FEATURE, format!("{name} not supported as output format")))
    }

    /// Prints a reply to the two streams.
    pub(crate) fn print(&self, reply: &Reply) -> Result<(), Exit> {
        let printed = self.format(reply)?;
        crate::output::out(printed.out);
        if !printed.err.is_empty() {
            crate::output::complain(printed.err.trim_end_matches('\n'));
        }
        Ok(())
    }
}

/// Returns the response header, or an all-zero header if the server sent none.
fn header(header: &Option<ResponseHeader>) -> ResponseHeader {
    header.unwrap_or_default()
}
