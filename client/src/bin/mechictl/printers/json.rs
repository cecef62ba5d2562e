//! `-w json`: the JSON that etcdctl prints, which is Go's encoding of etcd's response types.

use super::{Health, Reply};
use crate::go::json::{Object, base64, list, list_or_null, string};
use mechi_etcd::snapshot::Status;
use mechi_proto::authpb::Permission;
use mechi_proto::etcdserverpb::response_op::Response;
use mechi_proto::etcdserverpb::{self as pb, ResponseHeader};
use mechi_proto::mvccpb::{Event, KeyValue};

/// Formats a reply as one line.
pub(super) fn print(reply: &Reply, hex: bool) -> String {
    let json = match reply {
        Reply::Get(response) => get(response),
        Reply::Put(response) => put(response),
        Reply::Del(response) => del(response),
        Reply::Txn(response) => txn(response),
        Reply::Watch(response) => watch(response),
        Reply::Grant(response) => grant(response),
        Reply::KeepAlive(response) => keep_alive(response),
        Reply::TimeToLive(response, _) => time_to_live(response),
        Reply::Leases(response) => leases(response),

        Reply::MemberAdd(response) => with_header(&response.header)
            .some("member", response.member.as_ref(), member)
            .list("members", &response.members, member)
            .end(),
        Reply::MemberRemove(_, response) => members(&response.header, &response.members),
        Reply::MemberUpdate(_, response) => members(&response.header, &response.members),
        Reply::MemberPromote(_, response) => members(&response.header, &response.members),
        Reply::MemberList(response) if hex => members_in_hex(response),
        Reply::MemberList(response) => members(&response.header, &response.members),

        Reply::EndpointHealth(healths) => list(healths, health),
        Reply::EndpointStatus(statuses) => by_endpoint(statuses, "Status", status),
        Reply::EndpointHashKv(hashes) => by_endpoint(hashes, "HashKV", hash),
        Reply::SnapshotStatus(status, imitates_etcdctl) => snapshot(status, *imitates_etcdctl),
        Reply::Alarm(response) => with_header(&response.header).list("alarms", &response.alarms, alarm).end(),

        Reply::AuthStatus(response) => with_header(&response.header)
            .flag("enabled", response.enabled)
            .number("authRevision", response.auth_revision)
            .end(),
        Reply::RoleGet(_, response) => with_header(&response.header).list("perm", &response.perm, permission).end(),
        Reply::RoleList(response) => names(&response.header, "roles", &response.roles),
        Reply::UserGet(_, response) => names(&response.header, "roles", &response.roles),
        Reply::UserList(response) => names(&response.header, "users", &response.users),

        Reply::Revoke(_, response) => with_header(&response.header).end(),
        Reply::MoveLeader(.., response) => with_header(&response.header).end(),
        Reply::RoleAdd(_, response) => with_header(&response.header).end(),
        Reply::RoleDelete(_, response) => with_header(&response.header).end(),
        Reply::RoleGrant(_, response) => with_header(&response.header).end(),
        Reply::RoleRevoke(.., response) => with_header(&response.header).end(),
        Reply::UserAdd(_, response) => with_header(&response.header).end(),
        Reply::UserDelete(_, response) => with_header(&response.header).end(),
        Reply::UserPasswd(response) => with_header(&response.header).end(),
        Reply::UserGrantRole(.., response) => with_header(&response.header).end(),
        Reply::UserRevokeRole(.., response) => with_header(&response.header).end(),
    };
    json + "\n"
}

/// An object whose first field is the header.
fn with_header(header: &Option<ResponseHeader>) -> Object {
    Object::new().some("header", header.as_ref(), |header| header_fields(&Some(*header)).end())
}

/// An object that begins with the fields of the header.
fn header_fields(header: &Option<ResponseHeader>) -> Object {
    let header = super::header(header);
    Object::new()
        .number("cluster_id", header.cluster_id)
        .number("member_id", header.member_id)
        .number("revision", header.revision)
        .number("raft_term", header.raft_term)
}

fn key_value(kv: &KeyValue) -> String {
    Object::new()
        .bytes("key", &kv.key)
        .number("create_revision", kv.create_revision)
        .number("mod_revision", kv.mod_revision)
        .number("version", kv.version)
        .bytes("value", &kv.value)
        .number("lease", kv.lease)
        .end()
}

fn get(response: &pb::RangeResponse) -> String {
    with_header(&response.header)
        .list("kvs", &response.kvs, key_value)
        .flag("more", response.more)
        .number("count", response.count)
        .end()
}

fn put(response: &pb::PutResponse) -> String {
    with_header(&response.header).some("prev_kv", response.prev_kv.as_ref(), key_value).end()
}

fn del(response: &pb::DeleteRangeResponse) -> String {
    with_header(&response.header)
        .number("deleted", response.deleted)
        .list("prev_kvs", &response.prev_kvs, key_value)
        .end()
}

fn txn(response: &pb::TxnResponse) -> String {
    with_header(&response.header).flag("succeeded", response.succeeded).list("responses", &response.responses, op).end()
}

/// Formats one response of a transaction. Go stores a protobuf `oneof` in a field of its own, so the JSON has an extra
/// level, `Response`.
fn op(op: &pb::ResponseOp) -> String {
    let inner = match &op.response {
        Some(Response::ResponseRange(response)) => Object::new().raw("response_range", get(response)),
        Some(Response::ResponsePut(response)) => Object::new().raw("response_put", put(response)),
        Some(Response::ResponseDeleteRange(response)) => Object::new().raw("response_delete_range", del(response)),
        Some(Response::ResponseTxn(response)) => Object::new().raw("response_txn", txn(response)),
        None => return Object::new().raw("Response", "null").end(),
    };
    Object::new().raw("Response", inner.end()).end()
}

fn watch(response: &pb::WatchResponse) -> String {
    Object::new()
        .raw("Header", header_fields(&response.header).end())
        .raw("Events", list(&response.events, event))
        .raw("CompactRevision", response.compact_revision)
        .raw("Canceled", response.canceled)
        .raw("Created", response.created)
        .end()
}

fn event(event: &Event) -> String {
    Object::new()
        .number("type", event.r#type)
        .some("kv", event.kv.as_ref(), key_value)
        .some("prev_kv", event.prev_kv.as_ref(), key_value)
        .end()
}

// etcd's client has its own response types for leases. Their JSON has the header's fields at the top level, and
// includes the other fields even when they are zero.

fn grant(response: &pb::LeaseGrantResponse) -> String {
    header_fields(&response.header)
        .raw("ID", response.id)
        .raw("TTL", response.ttl)
        .raw("Error", string(&response.error))
        .end()
}

fn keep_alive(response: &pb::LeaseKeepAliveResponse) -> String {
    header_fields(&response.header).raw("ID", response.id).raw("TTL", response.ttl).end()
}

fn time_to_live(response: &pb::LeaseTimeToLiveResponse) -> String {
    header_fields(&response.header)
        .raw("id", response.id)
        .raw("ttl", response.ttl)
        .raw("granted-ttl", response.granted_ttl)
        .raw("keys", list_or_null(&response.keys, |key| base64(key)))
        .end()
}

fn leases(response: &pb::LeaseLeasesResponse) -> String {
    let leases = list(&response.leases, |lease| Object::new().raw("id", lease.id).end());
    header_fields(&response.header).raw("leases", leases).end()
}

fn members(header: &Option<ResponseHeader>, members: &[pb::Member]) -> String {
    with_header(header).list("members", members, member).end()
}

fn member(member: &pb::Member) -> String {
    finish_member(Object::new().number("ID", member.id), member)
}

/// Adds the fields after a member's id.
fn finish_member(object: Object, member: &pb::Member) -> String {
    object
        .text("name", &member.name)
        .list("peerURLs", &member.peer_ur_ls, |url| string(url))
        .list("clientURLs", &member.client_ur_ls, |url| string(url))
        .flag("isLearner", member.is_learner)
        .end()
}

/// The members with ids as hexadecimal strings, like etcdctl 3.7: programs that parse numbers as floating point would
/// round them. We do not imitate etcdctl 3.5 here: it writes the term in hexadecimal without quotes, which is invalid
/// JSON from term 10 on.
fn members_in_hex(response: &pb::MemberListResponse) -> String {
    let in_hex = |id: u64| format!("\"{id:x}\"");

    let sent = super::header(&response.header);
    let header = Object::new()
        .raw("cluster_id", in_hex(sent.cluster_id))
        .raw("member_id", in_hex(sent.member_id))
        .number("raft_term", sent.raft_term);

    let member = |member: &pb::Member| finish_member(Object::new().raw("ID", in_hex(member.id)), member);
    Object::new().raw("header", header.end()).list("members", &response.members, member).end()
}

fn health(health: &Health) -> String {
    Object::new()
        .raw("endpoint", string(&health.endpoint))
        .raw("health", health.healthy)
        .raw("took", string(&health.took))
        .text("error", &health.error)
        .end()
}

/// An array with an object for each endpoint, whose response is in the field `name`.
fn by_endpoint<T>(responses: &[(String, T)], name: &str, json: fn(&T) -> String) -> String {
    list(responses, |(endpoint, response)| {
        Object::new().raw("Endpoint", string(endpoint)).raw(name, json(response)).end()
    })
}

fn status(response: &pb::StatusResponse) -> String {
    with_header(&response.header)
        .text("version", &response.version)
        .number("dbSize", response.db_size)
        .number("leader", response.leader)
        .number("raftIndex", response.raft_index)
        .number("raftTerm", response.raft_term)
        .number("raftAppliedIndex", response.raft_applied_index)
        .list("errors", &response.errors, |why| string(why))
        .number("dbSizeInUse", response.db_size_in_use)
        .flag("isLearner", response.is_learner)
        .end()
}

fn hash(response: &pb::HashKvResponse) -> String {
    with_header(&response.header)
        .number("hash", response.hash)
        .number("compact_revision", response.compact_revision)
        .end()
}

/// In `totalKey`, etcdctl 3.5 counts all entries of the database file, while mechictl counts only the keys.
fn snapshot(status: &Status, imitates_etcdctl: bool) -> String {
    let object = Object::new()
        .raw("hash", status.hash)
        .raw("revision", status.revision)
        .raw("totalKey", if imitates_etcdctl { status.total_entries } else { status.total_keys })
        .raw("totalSize", status.total_bytes);

    if imitates_etcdctl { object.end() } else { object.raw("version", string(&status.version)).end() }
}

fn alarm(alarm: &pb::AlarmMember) -> String {
    Object::new().number("memberID", alarm.member_id).number("alarm", alarm.alarm).end()
}

/// A response with a list of roles or users in `field`.
fn names(header: &Option<ResponseHeader>, field: &str, names: &[String]) -> String {
    with_header(header).list(field, names, |name| string(name)).end()
}

fn permission(permission: &Permission) -> String {
    Object::new()
        .number("permType", permission.perm_type)
        .bytes("key", &permission.key)
        .bytes("range_end", &permission.range_end)
        .end()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_in_hex_are_json_at_every_term() {
        let header = ResponseHeader { cluster_id: u64::MAX, member_id: 0xa1, revision: 0, raft_term: 12 };
        let member = pb::Member {
            id: u64::MAX - 1,
            name: "a \"b\"".into(),
            peer_ur_ls: vec!["http://p:1".into()],
            client_ur_ls: vec!["http://c:1".into()],
            is_learner: true,
        };
        let reply = Reply::MemberList(pb::MemberListResponse { header: Some(header), members: vec![member] });
        let want = concat!(
            r#"{"header":{"cluster_id":"ffffffffffffffff","member_id":"a1","raft_term":12},"members":["#,
            r#"{"ID":"fffffffffffffffe","name":"a \"b\"","peerURLs":["http://p:1"],"clientURLs":["http://c:1"],"#,
            r#""isLearner":true}]}"#,
            "\n"
        );
        assert_eq!(print(&reply, true), want);
    }
}
