//! etcd's log entries as entries of this program's log.

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mechi_core::command;
use mechi_core::effect::{Entry, EntryKind};
use mechi_proto::etcdfilepb::{self, OldRequest};
use mechi_proto::mechipb::command::Request;
use mechi_proto::mechipb::{Batch, Command};
use prost::Message;
use ring::digest::{SHA256, digest};

/// The type of an entry that holds a request.
const NORMAL: i32 = 0;

/// The boot of the requests' author: earlier than the first start of any member.
const BOOT: u64 = 1;

/// The length of bcrypt's salt.
const SALT_BYTES: usize = 16;

/// Converts the entries. Each keeps its index and term; one without a request that matters here is empty.
///
/// - Errors: the entry that no version of etcd wrote.
pub(super) fn entries(entries: &[etcdfilepb::Entry], author: u64) -> Result<Vec<Entry>> {
    let convert = |(number, entry): (usize, &etcdfilepb::Entry)| {
        let command = command(entry).with_context(|| format!("entry {} of the log", entry.index))?;
        let batch = |command| Batch {
            member: author,
            boot: BOOT,
            number: number as u64 + 1,
            wall_ms: 0,
            commands: vec![command],
        };
        Ok(Entry {
            index: entry.index,
            term: entry.term,
            kind: EntryKind::Normal,
            data: command.map(|command| command::encode(&batch(command))).unwrap_or_default(),
        })
    };
    entries.iter().enumerate().map(convert).collect()
}

fn command(entry: &etcdfilepb::Entry) -> Result<Option<Command>> {
    if entry.r#type != NORMAL || entry.data.is_empty() {
        return Ok(None);
    }
    let request = match etcdfilepb::Request::decode(entry.data.clone()) {
        Ok(request) => request,
        // Older etcd versions publish members with such requests. Skip them: the imported cluster has new members.
        Err(_) if OldRequest::decode(entry.data.clone()).is_ok_and(|old| !old.path.is_empty()) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let header = request.header.clone().unwrap_or_default();
    let asked = Command { id: 1, user: header.username, auth_revision: header.auth_revision, ..Command::default() };
    Ok(kind(request, entry.index)?.map(|request| Command { request: Some(request), ..asked }))
}

/// The request that is set; `None` for one that changes nothing here.
fn kind(request: etcdfilepb::Request, index: u64) -> Result<Option<Request>> {
    let etcdfilepb::Request {
        header: _,
        id: _,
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
    let user_add = auth_user_add.map(|mut user| {
        user.hashed_password = hash(&user.hashed_password, &user.password, &user.name, index)?;
        user.password.clear();
        anyhow::Ok(user)
    });
    let change_password = auth_user_change_password.map(|mut user| {
        user.hashed_password = hash(&user.hashed_password, &user.password, &user.name, index)?;
        user.password.clear();
        anyhow::Ok(user)
    });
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
        user_add.transpose()?.map(Request::UserAdd),
        auth_user_delete.map(Request::UserDelete),
        change_password.transpose()?.map(Request::UserChangePassword),
        auth_user_grant_role.map(Request::UserGrantRole),
        auth_user_revoke_role.map(Request::UserRevokeRole),
        auth_role_add.map(Request::RoleAdd),
        auth_role_delete.map(Request::RoleDelete),
        auth_role_grant_permission.map(Request::RoleGrantPermission),
        auth_role_revoke_permission.map(Request::RoleRevokePermission),
    ];
    Ok(requests.into_iter().flatten().next())
}

/// The bcrypt hash of a user's password. etcd 3.4 logged the password itself; its salt is made from the entry, so that every
/// member that imports it gets the same hash.
fn hash(hashed: &str, password: &str, name: &str, index: u64) -> Result<String> {
    if !hashed.is_empty() || password.is_empty() {
        let hash = STANDARD.decode(hashed).context("the hash of a password")?;
        return String::from_utf8(hash).context("the hash of a password");
    }
    let source = digest(&SHA256, format!("{index} {name}").as_bytes());
    let salt: [u8; SALT_BYTES] = source.as_ref()[..SALT_BYTES].try_into().expect("a digest is longer");
    Ok(bcrypt::hash_with_salt(password, bcrypt::DEFAULT_COST, salt)?.to_string())
}
