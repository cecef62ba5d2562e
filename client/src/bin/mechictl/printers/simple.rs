//! `-w simple`: plain text.

use super::table::Table;
use super::{Printed, Printer, Reply};
use mechi_proto::authpb::Permission;
use mechi_proto::authpb::permission::Type;
use mechi_proto::etcdserverpb::response_op::Response;
use mechi_proto::etcdserverpb::{self as pb, AlarmType};
use mechi_proto::mvccpb::KeyValue;
use mechi_proto::mvccpb::event::EventType;

pub(super) fn print(reply: &Reply, printer: &Printer) -> Printed {
    let mut out = Vec::new();
    match reply {
        Reply::EndpointHealth(healths) => return health(healths),
        Reply::Get(response) => get(response, printer, &mut out),
        Reply::Put(response) => put(response, printer, &mut out),
        Reply::Del(response) => del(response, printer, &mut out),
        Reply::Txn(response) => txn(response, printer, &mut out),
        Reply::Watch(response) => watch(response, printer, &mut out),
        Reply::TimeToLive(response, with_keys) => time_to_live(response, *with_keys, &mut out),
        Reply::Alarm(response) => alarms(response, &mut out),
        Reply::AuthStatus(response) => {
            line(&mut out, format!("Authentication Status: {}", response.enabled));
            line(&mut out, format!("AuthRevision: {}", response.auth_revision));
        }
        Reply::RoleGet(name, response) => role(name, &response.perm, &mut out),
        Reply::RoleRevoke(role, key, end, _) => revoked(role, key, end, &mut out),
        Reply::RoleList(response) => lines(&mut out, &response.roles),
        Reply::UserList(response) => lines(&mut out, &response.users),
        Reply::UserGet(name, response) => {
            let roles: String = response.roles.iter().map(|role| format!(" {role}")).collect();
            line(&mut out, format!("User: {name}"));
            line(&mut out, format!("Roles:{roles}"));
        }
        Reply::MemberList(_) | Reply::EndpointStatus(_) | Reply::EndpointHashKv(_) | Reply::SnapshotStatus(..) => {
            for row in Table::of(reply).expect("these four have rows").rows {
                line(&mut out, row.join(", "));
            }
        }
        other => line(&mut out, sentence(other)),
    }
    out.into()
}

/// Formats the replies that are a single sentence.
fn sentence(reply: &Reply) -> String {
    let cluster = |header: &Option<pb::ResponseHeader>| super::header(header).cluster_id;
    match reply {
        Reply::Grant(response) => format!("lease {:016x} granted with TTL({}s)", response.id, response.ttl),
        Reply::Revoke(id, _) => format!("lease {id:016x} revoked"),
        Reply::KeepAlive(response) => format!("lease {:016x} keepalived with TTL({})", response.id, response.ttl),
        Reply::Leases(response) => {
            let ids: String = response.leases.iter().map(|lease| format!("\n{:016x}", lease.id)).collect();
            format!("found {} leases{ids}", response.leases.len())
        }
        Reply::MemberAdd(response) => {
            let id = response.member.as_ref().map_or(0, |member| member.id);
            format!("Member {id:16x} added to cluster {:16x}", cluster(&response.header))
        }
        Reply::MemberRemove(id, response) => {
            format!("Member {id:16x} removed from cluster {:16x}", cluster(&response.header))
        }
        Reply::MemberUpdate(id, response) => {
            format!("Member {id:16x} updated in cluster {:16x}", cluster(&response.header))
        }
        Reply::MemberPromote(id, response) => {
            format!("Member {id:16x} promoted in cluster {:16x}", cluster(&response.header))
        }
        Reply::MoveLeader(from, to, _) => format!("Leadership transferred from {from:x} to {to:x}"),
        Reply::RoleAdd(role, _) => format!("Role {role} created"),
        Reply::RoleDelete(role, _) => format!("Role {role} deleted"),
        Reply::RoleGrant(role, _) => format!("Role {role} updated"),
        Reply::UserAdd(user, _) => format!("User {user} created"),
        Reply::UserDelete(user, _) => format!("User {user} deleted"),
        Reply::UserPasswd(_) => "Password updated".into(),
        Reply::UserGrantRole(user, role, _) => format!("Role {role} is granted to user {user}"),
        Reply::UserRevokeRole(user, role, _) => format!("Role {role} is revoked from user {user}"),
        other => unreachable!("{other:?} is more than one sentence"),
    }
}

fn line(out: &mut Vec<u8>, text: impl AsRef<[u8]>) {
    out.extend_from_slice(text.as_ref());
    out.push(b'\n');
}

fn lines(out: &mut Vec<u8>, texts: &[String]) {
    for text in texts {
        line(out, text);
    }
}

fn key_value(kv: &KeyValue, printer: &Printer, out: &mut Vec<u8>) {
    let form = |bytes: &[u8]| if printer.hex { hex(bytes) } else { bytes.to_vec() };
    if !printer.value_only {
        line(out, form(&kv.key));
    }
    line(out, form(&kv.value));
}

fn hex(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().flat_map(|byte| format!("\\x{byte:02x}").into_bytes()).collect()
}

fn get(response: &pb::RangeResponse, printer: &Printer, out: &mut Vec<u8>) {
    for kv in &response.kvs {
        key_value(kv, printer, out);
    }
}

fn put(response: &pb::PutResponse, printer: &Printer, out: &mut Vec<u8>) {
    line(out, "OK");
    if let Some(kv) = &response.prev_kv {
        key_value(kv, printer, out);
    }
}

fn del(response: &pb::DeleteRangeResponse, printer: &Printer, out: &mut Vec<u8>) {
    line(out, response.deleted.to_string());
    for kv in &response.prev_kvs {
        key_value(kv, printer, out);
    }
}

fn txn(response: &pb::TxnResponse, printer: &Printer, out: &mut Vec<u8>) {
    line(out, if response.succeeded { "SUCCESS" } else { "FAILURE" });
    for op in &response.responses {
        line(out, "");
        match &op.response {
            Some(Response::ResponseRange(response)) => get(response, printer, out),
            Some(Response::ResponsePut(response)) => put(response, printer, out),
            Some(Response::ResponseDeleteRange(response)) => del(response, printer, out),
            other => line(out, format!("unexpected response {other:?}")),
        }
    }
}

fn watch(response: &pb::WatchResponse, printer: &Printer, out: &mut Vec<u8>) {
    for event in &response.events {
        line(out, if event.r#type() == EventType::Delete { "DELETE" } else { "PUT" });
        for kv in event.prev_kv.iter().chain(&event.kv) {
            key_value(kv, printer, out);
        }
    }
}

fn time_to_live(response: &pb::LeaseTimeToLiveResponse, with_keys: bool, out: &mut Vec<u8>) {
    let pb::LeaseTimeToLiveResponse { id, ttl, granted_ttl, .. } = *response;
    if granted_ttl == 0 && ttl == -1 {
        line(out, format!("lease {id:016x} already expired"));
        return;
    }

    let mut text = format!("lease {id:016x} granted with TTL({granted_ttl}s), remaining({ttl}s)").into_bytes();
    if with_keys {
        text.extend_from_slice(b", attached keys([");
        text.extend_from_slice(&response.keys.join(&b' '));
        text.extend_from_slice(b"])");
    }
    line(out, text);
}

/// Alarms in Go's text format, which omits zero fields and ends each field with a space.
fn alarms(response: &pb::AlarmResponse, out: &mut Vec<u8>) {
    for alarm in &response.alarms {
        let member = if alarm.member_id == 0 { String::new() } else { format!("memberID:{} ", alarm.member_id) };
        let kind = match AlarmType::try_from(alarm.alarm) {
            Ok(AlarmType::None) => String::new(),
            Ok(kind) => format!("alarm:{} ", kind.as_str_name()),
            Err(_) => format!("alarm:{} ", alarm.alarm),
        };
        line(out, format!("{member}{kind}"));
    }
}

fn health(healths: &[super::Health]) -> Printed {
    let mut printed = Printed::default();
    for health in healths {
        let endpoint = &health.endpoint;
        if health.error.is_empty() {
            let took = &health.took;
            line(&mut printed.out, format!("{endpoint} is healthy: successfully committed proposal: took = {took}"));
        } else {
            let why = &health.error;
            printed.err += &format!("{endpoint} is unhealthy: failed to commit proposal: {why}\n");
        }
    }
    printed
}

fn role(name: &str, permissions: &[Permission], out: &mut Vec<u8>) {
    line(out, format!("Role {name}"));
    for (title, kind) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
        line(out, title);
        for permission in permissions {
            let granted = permission.perm_type();
            if granted == kind || granted == Type::Readwrite {
                range(permission, out);
            }
        }
    }
}

fn range(permission: &Permission, out: &mut Vec<u8>) {
    let key = &permission.key[..];
    let end = &permission.range_end[..];
    let text = match end {
        b"" => [b"\t", key].concat(),
        b"\0" => [b"\t[", key, b", <open ended>"].concat(),
        end => [b"\t[", key, b", ", end, b")"].concat(),
    };

    let is_prefix = !end.is_empty() && mechi_client::prefix_end(key) == end;
    let prefix = if is_prefix { [b" (prefix ", key, b")"].concat() } else { Vec::new() };
    line(out, [text, prefix].concat());
}

fn revoked(role: &str, key: &[u8], end: &[u8], out: &mut Vec<u8>) {
    let role = role.as_bytes();
    let what = match end {
        b"" => [b"key ", key].concat(),
        b"\0" => [b"range [", key, b", <open ended>"].concat(),
        end => [b"range [", key, b", ", end, b")"].concat(),
    };
    line(out, [b"Permission of ", &what[..], b" is revoked from role ", role].concat());
}
