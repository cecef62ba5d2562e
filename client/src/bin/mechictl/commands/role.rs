//! `role`: roles and their permissions.

use super::get::Extent;
use crate::call::Call;
use crate::cli::flags::Flags;
use crate::exit::{Exit, bad_args};
use crate::printers::Reply;
use crate::session::Session;
use mechi_client::Keys;
use mechi_client::proto::authpb::Permission;
use mechi_client::proto::authpb::permission::Type;

pub(super) async fn add(call: &mut Call) -> Result<(), Exit> {
    let name = name(call, "add")?;
    let session = Session::open(call).await?;
    let response = session.ask_or_exit(session.client_with_given_timeout().role_add(name.clone())).await?;
    session.print(&Reply::RoleAdd(name, response))
}

pub(super) async fn delete(call: &mut Call) -> Result<(), Exit> {
    let name = name(call, "delete")?;
    let session = Session::open(call).await?;
    let response = session.ask_or_exit(session.client_with_given_timeout().role_delete(name.clone())).await?;
    session.print(&Reply::RoleDelete(name, response))
}

pub(super) async fn get(call: &mut Call) -> Result<(), Exit> {
    let name = name(call, "get")?;
    let session = Session::open(call).await?;
    let response = session.ask_or_exit(session.client_with_given_timeout().role_get(name.clone())).await?;
    session.print(&Reply::RoleGet(name, response))
}

pub(super) async fn list(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(bad_args("role list command requires no arguments"));
    }
    let session = Session::open(call).await?;
    let response = session.ask_or_exit(session.client_with_given_timeout().role_list()).await?;
    session.print(&Reply::RoleList(response))
}

pub(super) async fn grant(call: &mut Call) -> Result<(), Exit> {
    if call.args().len() < 3 {
        let why = "role grant command requires role name, permission type, and key [endkey] as its argument";
        return Err(bad_args(why));
    }

    let type_name = call.text(1)?;
    let perm_type = match type_name.to_uppercase().as_str() {
        "READ" => Type::Read,
        "WRITE" => Type::Write,
        "READWRITE" => Type::Readwrite,
        _ => return Err(bad_args(format!("invalid permission type: {type_name}"))),
    };
    let keys = permission_keys(&call.flags, &call.args()[2..])?;
    let permission = Permission { perm_type: perm_type.into(), key: keys.key, range_end: keys.end };

    let session = Session::open(call).await?;
    let name = call.text(0)?;
    let response = session
        .ask_or_exit(session.client_with_given_timeout().role_grant_permission(name.clone(), permission))
        .await?;
    session.print(&Reply::RoleGrant(name, response))
}

pub(super) async fn revoke(call: &mut Call) -> Result<(), Exit> {
    if call.args().len() < 2 {
        let why = "role revoke-permission command requires role name and key [endkey] as its argument";
        return Err(bad_args(why));
    }

    let keys = permission_keys(&call.flags, &call.args()[1..])?;
    let given_key = call.args()[1].clone();
    let end = keys.end.to_vec();

    let session = Session::open(call).await?;
    let name = call.text(0)?;
    let response =
        session.ask_or_exit(session.client_with_given_timeout().role_revoke_permission(name.clone(), keys)).await?;
    session.print(&Reply::RoleRevoke(name, given_key, end, response))
}

fn name(call: &Call, command: &str) -> Result<String, Exit> {
    if call.args().len() != 1 {
        return Err(bad_args(format!("role {command} command requires role name as its argument")));
    }
    call.text(0)
}

/// The range of a permission, from the flags and from `words`: a key, and optionally the range's end.
fn permission_keys(flags: &Flags, words: &[Vec<u8>]) -> Result<Keys, Exit> {
    let is_prefix = flags.on("prefix");
    let is_from_key = flags.on("from-key");

    // An empty key stands for the smallest key, a zero byte. The argument for the range's end is then ignored.
    let key = words[0].as_slice();
    let end = if key.is_empty() { None } else { words.get(1) };

    match end {
        Some(_) if is_prefix => Err(bad_args("unexpected endkey argument with --prefix flag")),
        Some(_) if is_from_key => Err(bad_args("unexpected endkey argument with --from-key flag")),
        Some(end) => Ok(Extent::Until(end).keys(key)),
        None if is_prefix && is_from_key => Err(bad_args("--from-key and --prefix flags are mutually exclusive")),
        None if is_prefix => Ok(Extent::Prefix.keys(key)),
        None if is_from_key => Ok(Extent::FromKey.keys(key)),
        None if key.is_empty() => Ok(Extent::OneKey.keys(b"\0")),
        None => Ok(Extent::OneKey.keys(key)),
    }
}
