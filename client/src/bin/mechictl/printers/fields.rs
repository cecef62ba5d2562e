//! `-w fields`: one line for each field, with strings quoted like Go.

use super::{Health, Reply, header};
use mechi_etcd::snapshot::Status;
use mechi_proto::authpb::permission::Type;
use mechi_proto::etcdserverpb::response_op::Response;
use mechi_proto::etcdserverpb::{self as pb, AlarmType};
use mechi_proto::mvccpb::KeyValue;
use mechi_proto::mvccpb::event::EventType;
use mechi_text::quote::quote;
use std::fmt::Display;

/// Formats a reply; `None` if etcdctl does not support this format for the reply.
pub(super) fn print(reply: &Reply) -> Option<String> {
    let mut out = Fields::default();
    match reply {
        Reply::Get(response) => out.get(response),
        Reply::Put(response) => out.put(response),
        Reply::Del(response) => out.del(response),
        Reply::Txn(response) => out.txn(response),
        Reply::Watch(response) => out.watch(response),
        Reply::Grant(response) => out.lease(&response.header, response.id, response.ttl),
        Reply::KeepAlive(response) => out.lease(&response.header, response.id, response.ttl),
        Reply::TimeToLive(response, _) => out.time_to_live(response),
        Reply::Leases(response) => out.leases(response),
        Reply::MemberList(response) => out.members(response),
        Reply::EndpointHealth(healths) => out.healths(healths),
        Reply::EndpointStatus(statuses) => out.statuses(statuses),
        Reply::EndpointHashKv(hashes) => out.hashes(hashes),
        Reply::SnapshotStatus(status, imitates_etcdctl) => out.snapshot(status, *imitates_etcdctl),
        Reply::Alarm(response) => out.alarms(response),
        Reply::RoleGet(_, response) => out.role(response),
        Reply::RoleList(response) => out.roles(response),

        Reply::Revoke(_, response) => out.header(&response.header),
        Reply::RoleAdd(_, response) => out.header(&response.header),
        Reply::RoleDelete(_, response) => out.header(&response.header),
        Reply::RoleGrant(_, response) => out.header(&response.header),
        Reply::RoleRevoke(.., response) => out.header(&response.header),
        Reply::UserAdd(_, response) => out.header(&response.header),
        Reply::UserPasswd(response) => out.header(&response.header),
        Reply::UserGrantRole(.., response) => out.header(&response.header),
        Reply::UserRevokeRole(.., response) => out.header(&response.header),
        Reply::UserDelete(_, response) => out.header(&response.header),

        Reply::MemberAdd(_)
        | Reply::MemberRemove(..)
        | Reply::MemberUpdate(..)
        | Reply::MemberPromote(..)
        | Reply::MoveLeader(..)
        | Reply::AuthStatus(_)
        | Reply::UserGet(..)
        | Reply::UserList(_) => return None,
    }
    Some(out.text)
}

#[derive(Default)]
struct Fields {
    text: String,
}

impl Fields {
    fn line(&mut self, line: impl Display) {
        self.text.push_str(&format!("{line}\n"));
    }

    fn field(&mut self, name: &str, value: impl Display) {
        self.line(format_args!("\"{name}\" : {value}"));
    }

    fn quoted(&mut self, name: &str, value: &[u8]) {
        self.field(name, quote(value));
    }

    fn header(&mut self, sent: &Option<pb::ResponseHeader>) {
        let header = header(sent);
        self.field("ClusterID", header.cluster_id);
        self.field("MemberID", header.member_id);
        self.field("Revision", header.revision);
        self.field("RaftTerm", header.raft_term);
    }

    fn key_value(&mut self, prefix: &str, kv: &KeyValue) {
        self.quoted(&format!("{prefix}Key"), &kv.key);
        self.field(&format!("{prefix}CreateRevision"), kv.create_revision);
        self.field(&format!("{prefix}ModRevision"), kv.mod_revision);
        self.field(&format!("{prefix}Version"), kv.version);
        self.quoted(&format!("{prefix}Value"), &kv.value);
        self.field(&format!("{prefix}Lease"), kv.lease);
    }

    fn get(&mut self, response: &pb::RangeResponse) {
        self.header(&response.header);
        for kv in &response.kvs {
            self.key_value("", kv);
        }
        self.field("More", response.more);
        self.field("Count", response.count);
    }

    fn put(&mut self, response: &pb::PutResponse) {
        self.header(&response.header);
        if let Some(kv) = &response.prev_kv {
            self.key_value("Prev", kv);
        }
    }

    fn del(&mut self, response: &pb::DeleteRangeResponse) {
        self.header(&response.header);
        self.field("Deleted", response.deleted);
        for kv in &response.prev_kvs {
            self.key_value("Prev", kv);
        }
    }

    fn txn(&mut self, response: &pb::TxnResponse) {
        self.header(&response.header);
        self.field("Succeeded", response.succeeded);
        for op in &response.responses {
            match &op.response {
                Some(Response::ResponseRange(range)) => self.get(range),
                Some(Response::ResponsePut(put)) => self.put(put),
                Some(Response::ResponseDeleteRange(delete)) => self.del(delete),
                other => self.quoted("Unknown", format!("{other:?}").as_bytes()),
            }
        }
    }

    fn watch(&mut self, response: &pb::WatchResponse) {
        self.header(&response.header);
        for event in &response.events {
            self.field("Type", if event.r#type() == EventType::Delete { "DELETE" } else { "PUT" });
            if let Some(kv) = &event.prev_kv {
                self.key_value("Prev", kv);
            }
            if let Some(kv) = &event.kv {
                self.key_value("", kv);
            }
        }
    }

    fn lease(&mut self, header: &Option<pb::ResponseHeader>, id: i64, ttl: i64) {
        self.header(header);
        self.field("ID", id);
        self.field("TTL", ttl);
    }

    fn time_to_live(&mut self, response: &pb::LeaseTimeToLiveResponse) {
        self.lease(&response.header, response.id, response.ttl);
        self.field("GrantedTTL", response.granted_ttl);
        for key in &response.keys {
            self.quoted("Key", key);
        }
    }

    fn leases(&mut self, response: &pb::LeaseLeasesResponse) {
        self.header(&response.header);
        for lease in &response.leases {
            self.field("ID", lease.id);
        }
    }

    fn members(&mut self, response: &pb::MemberListResponse) {
        self.header(&response.header);
        for member in &response.members {
            self.field("ID", member.id);
            self.quoted("Name", member.name.as_bytes());
            for url in &member.peer_ur_ls {
                self.quoted("PeerURL", url.as_bytes());
            }
            for url in &member.client_ur_ls {
                self.quoted("ClientURL", url.as_bytes());
            }
            self.field("IsLearner", member.is_learner);
            self.line("");
        }
    }

    fn healths(&mut self, healths: &[Health]) {
        for health in healths {
            self.quoted("Endpoint", health.endpoint.as_bytes());
            self.field("Health", health.healthy);
            self.field("Took", &health.took);
            self.field("Error", &health.error);
            self.line("");
        }
    }

    fn statuses(&mut self, statuses: &[(String, pb::StatusResponse)]) {
        for (endpoint, status) in statuses {
            self.header(&status.header);
            self.quoted("Version", status.version.as_bytes());
            self.field("DBSize", status.db_size);
            self.field("Leader", status.leader);
            self.field("IsLearner", status.is_learner);
            self.field("RaftIndex", status.raft_index);
            self.field("RaftTerm", status.raft_term);
            self.field("RaftAppliedIndex", status.raft_applied_index);
            self.field("Errors", format_args!("[{}]", status.errors.join(" ")));
            self.quoted("Endpoint", endpoint.as_bytes());
            self.line("");
        }
    }

    fn hashes(&mut self, hashes: &[(String, pb::HashKvResponse)]) {
        for (endpoint, response) in hashes {
            self.header(&response.header);
            self.quoted("Endpoint", endpoint.as_bytes());
            self.field("Hash", response.hash);
            self.line("");
        }
    }

    fn snapshot(&mut self, status: &Status, imitates_etcdctl: bool) {
        self.field("Hash", status.hash);
        self.field("Revision", status.revision);
        // etcdctl 3.5 counts all entries of the database file, while mechictl counts only the keys.
        self.field("Keys", if imitates_etcdctl { status.total_entries } else { status.total_keys });
        self.field("Size", status.total_bytes);
    }

    fn alarms(&mut self, response: &pb::AlarmResponse) {
        self.header(&response.header);
        for alarm in &response.alarms {
            self.field("MemberID", alarm.member_id);
            match AlarmType::try_from(alarm.alarm) {
                Ok(kind) => self.field("AlarmType", kind.as_str_name()),
                Err(_) => self.field("AlarmType", alarm.alarm),
            }
            self.line("");
        }
    }

    fn role(&mut self, response: &pb::AuthRoleGetResponse) {
        self.header(&response.header);
        for permission in &response.perm {
            let kind = Type::try_from(permission.perm_type).unwrap_or_default().as_str_name();
            // etcdctl prints two spaces after the colon of this field.
            self.field("PermType", format!(" {kind}"));
            self.quoted("Key", &permission.key);
            self.quoted("RangeEnd", &permission.range_end);
        }
    }

    fn roles(&mut self, response: &pb::AuthRoleListResponse) {
        self.header(&response.header);
        let roles: String = response.roles.iter().map(|role| format!(" {}", quote(role.as_bytes()))).collect();
        self.line(format!("\"Roles\" :{roles}"));
    }
}
