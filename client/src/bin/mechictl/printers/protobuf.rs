//! `-w protobuf`: the encoded response.

use super::Reply;
use mechi_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use prost::Message;

/// Encodes a reply; `None` if it is not a single message.
pub(super) fn print(reply: &Reply) -> Option<Vec<u8>> {
    // For leases etcdctl writes only the header.
    let header_only = |header: &Option<ResponseHeader>| super::header(header).encode_to_vec();
    Some(match reply {
        Reply::Get(response) => response.encode_to_vec(),
        Reply::Put(response) => response.encode_to_vec(),
        Reply::Del(response) => response.encode_to_vec(),
        Reply::Txn(response) => response.encode_to_vec(),
        Reply::Watch(response) => {
            // etcd's client removes these fields.
            WatchResponse { watch_id: 0, cancel_reason: String::new(), fragment: false, ..response.clone() }
                .encode_to_vec()
        }
        Reply::Grant(response) => header_only(&response.header),
        Reply::KeepAlive(response) => header_only(&response.header),
        Reply::TimeToLive(response, _) => header_only(&response.header),
        Reply::Leases(response) => header_only(&response.header),
        Reply::MemberAdd(response) => response.encode_to_vec(),
        Reply::MemberRemove(_, response) => response.encode_to_vec(),
        Reply::MemberUpdate(_, response) => response.encode_to_vec(),
        Reply::MemberPromote(_, response) => response.encode_to_vec(),
        Reply::MemberList(response) => response.encode_to_vec(),
        Reply::MoveLeader(.., response) => response.encode_to_vec(),
        Reply::Alarm(response) => response.encode_to_vec(),
        Reply::AuthStatus(response) => response.encode_to_vec(),
        Reply::RoleAdd(_, response) => response.encode_to_vec(),
        Reply::RoleGet(_, response) => response.encode_to_vec(),
        Reply::RoleDelete(_, response) => response.encode_to_vec(),
        Reply::RoleList(response) => response.encode_to_vec(),
        Reply::RoleGrant(_, response) => response.encode_to_vec(),
        Reply::RoleRevoke(.., response) => response.encode_to_vec(),
        Reply::UserAdd(_, response) => response.encode_to_vec(),
        Reply::UserGet(_, response) => response.encode_to_vec(),
        Reply::UserDelete(_, response) => response.encode_to_vec(),
        Reply::UserList(response) => response.encode_to_vec(),
        Reply::UserPasswd(response) => response.encode_to_vec(),
        Reply::UserGrantRole(.., response) => response.encode_to_vec(),
        Reply::UserRevokeRole(.., response) => response.encode_to_vec(),
        Reply::Revoke(..)
        | Reply::EndpointHealth(_)
        | Reply::EndpointStatus(_)
        | Reply::EndpointHashKv(_)
        | Reply::SnapshotStatus(..) => {
            return None;
        }
    })
}
