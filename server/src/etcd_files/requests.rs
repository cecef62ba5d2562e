//! Decodes the entries of etcd's WAL.

use super::members;
use anyhow::{Context, Result, bail};
use mechi_core::types::Index;
use mechi_etcd::wal;
use mechi_proto::etcdfilepb::{self, ConfChange, OldRequest};
use mechi_proto::etcdserverpb::Member;
use mechi_proto::mechipb::Command;
use mechi_proto::mechipb::command::Request;
use prost::Message;
use serde_json::Map;

/// What an entry asks for.
#[derive(Debug)]
pub(super) enum Step {
    /// A change of keys, leases, alarms or users, with its author. Passwords are still in etcd's form.
    Request(Box<Command>),
    /// A change of the members.
    ConfChange(ConfChange),
    /// A member publishes its name and its client URLs.
    Publish(Member),
    /// The members agree on the cluster's version.
    Version(String),
    /// A client writes a key of the v2 API.
    V2Write,
    /// Nothing that an import keeps.
    Nothing,
}

/// A step with the index of its entry.
#[derive(Debug)]
pub(super) struct LoggedStep {
    pub(super) index: Index,
    pub(super) step: Step,
}

impl Step {
    /// Decodes an entry.
    ///
    /// # Errors
    ///
    /// The entry is not in the format of any known version of etcd.
    pub(super) fn decode(entry: &etcdfilepb::Entry) -> Result<Self> {
        match entry.r#type {
            wal::REQUEST => {}
            wal::CONF_CHANGE => return Ok(Self::ConfChange(ConfChange::decode(entry.data.clone())?)),
            other => bail!("its type {other} is not known"),
        }

        // The entry does not say whether it holds a v3 or a v2 request, so try both.
        match etcdfilepb::Request::decode(entry.data.clone()) {
            Ok(request) => Ok(Self::from_v3(request)),
            Err(error) => match OldRequest::decode(entry.data.clone()) {
                Ok(request) if !request.method.is_empty() => Self::from_v2(&request),
                _ => Err(error.into()),
            },
        }
    }

    fn from_v3(mut request: etcdfilepb::Request) -> Self {
        if let Some(version) = request.cluster_version.take() {
            return Self::Version(version.text);
        }
        if let Some(publish) = request.publish.take() {
            let attributes = publish.attributes.unwrap_or_default();
            return Self::Publish(Member {
                id: publish.member_id,
                name: attributes.name,
                client_ur_ls: attributes.client_urls,
                ..Member::default()
            });
        }

        let header = request.header.take().unwrap_or_default();
        let Some(request) = client_request(request) else { return Self::Nothing };
        Self::Request(Box::new(Command {
            user: header.username,
            auth_revision: header.auth_revision,
            request: Some(request),
            ..Command::default()
        }))
    }

    /// Interprets a request of the v2 API, by which etcd up to 3.5 also publishes names and the cluster's version.
    fn from_v2(request: &OldRequest) -> Result<Self> {
        // The v2 store has etcd's own data below `/0`, and the keys of clients below `/1`.
        if request.path == "/0/version" {
            return Ok(Self::Version(request.value.clone()));
        }
        if request.path.starts_with("/1/") && matches!(request.method.as_str(), "PUT" | "POST") {
            return Ok(Self::V2Write);
        }

        let hex_id = request.path.strip_prefix("/0/members/").and_then(|rest| rest.strip_suffix("/attributes"));
        let Some(hex_id) = hex_id else { return Ok(Self::Nothing) };
        let mut fields: Map<_, _> = serde_json::from_str(&request.value).context("the attributes of a member")?;
        let id = u64::from_str_radix(hex_id, 16).context("the id of a member")?;
        fields.insert("id".into(), id.into());
        members::from_fields(&fields.into()).map(Self::Publish)
    }

    /// The client's request, if it is one.
    pub(super) fn request(&self) -> Option<&Request> {
        let Self::Request(command) = self else { return None };
        command.request.as_ref()
    }
}

/// Extracts whichever request field is set; `None` for a request that does not affect the imported state.
fn client_request(request: etcdfilepb::Request) -> Option<Request> {
    // All fields are named, so that a new one cannot be overlooked.
    let etcdfilepb::Request {
        header: _,
        id: _,
        cluster_version: _,
        publish: _,
        put,
        delete_range,
        txn,
        compaction,
        lease_grant,
        lease_revoke,
        alarm,
        lease_checkpoint,
        auth_enable,
        auth_disable,
        auth_user_add,
        auth_user_delete,
        auth_user_change_password,
        auth_user_grant_role,
        auth_user_revoke_role,
        auth_role_add,
        auth_role_delete,
        auth_role_grant_permission,
        auth_role_revoke_permission,
    } = request;

    let requests = [
        put.map(Request::Put),
        delete_range.map(Request::DeleteRange),
        txn.map(Request::Txn),
        compaction.map(Request::Compaction),
        lease_grant.map(Request::LeaseGrant),
        lease_revoke.map(Request::LeaseRevoke),
        alarm.map(Request::Alarm),
        lease_checkpoint.map(Request::LeaseCheckpoint),
        auth_enable.map(Request::AuthEnable),
        auth_disable.map(Request::AuthDisable),
        auth_user_add.map(Request::UserAdd),
        auth_user_delete.map(Request::UserDelete),
        auth_user_change_password.map(Request::UserChangePassword),
        auth_user_grant_role.map(Request::UserGrantRole),
        auth_user_revoke_role.map(Request::UserRevokeRole),
        auth_role_add.map(Request::RoleAdd),
        auth_role_delete.map(Request::RoleDelete),
        auth_role_grant_permission.map(Request::RoleGrantPermission),
        auth_role_revoke_permission.map(Request::RoleRevokePermission),
    ];
    requests.into_iter().flatten().next()
}
