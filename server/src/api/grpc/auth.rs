//! The Auth service: users, roles, permissions and logins.
//!
//! Changes go through the log. A password is hashed before it is proposed, so no log entry contains a plain password.

use crate::api::grpc::session::Session;
use crate::api::grpc::status::{Code, Status};
use crate::auth::password_queue::Applicant;
use crate::auth::secret::Secret;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mechi_core::auth::access::Accesses;
use mechi_core::limits::AUTH_BYTES_MAX;
use mechi_core::outcome::{Error, Response};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;

/// Defines handlers that propose their request as it is, and respond with only a header.
///
/// Each line has the form `handler: Command(RequestMessage) -> ResponseMessage;`.
macro_rules! change_handlers {
    ($($(#[$doc:meta])* $handler:ident: $command:ident($request:ident) -> $response:ident;)+) => {
        $(
            $(#[$doc])*
            pub async fn $handler(session: Session, request: pb::$request) -> Result<pb::$response, Status> {
                let header = propose_change(&session, Request::$command(request)).await?;
                Ok(pb::$response { header })
            }
        )+
    };
}

change_handlers! {
    /// `Auth.AuthEnable`.
    enable: AuthEnable(AuthEnableRequest) -> AuthEnableResponse;
    /// `Auth.AuthDisable`.
    disable: AuthDisable(AuthDisableRequest) -> AuthDisableResponse;
    /// `Auth.UserDelete`.
    user_delete: UserDelete(AuthUserDeleteRequest) -> AuthUserDeleteResponse;
    /// `Auth.UserGrantRole`.
    user_grant_role: UserGrantRole(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
    /// `Auth.UserRevokeRole`.
    user_revoke_role: UserRevokeRole(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse;
    /// `Auth.RoleAdd`.
    role_add: RoleAdd(AuthRoleAddRequest) -> AuthRoleAddResponse;
    /// `Auth.RoleDelete`.
    role_delete: RoleDelete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse;
    /// `Auth.RoleRevokePermission`.
    role_revoke_permission: RoleRevokePermission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse;
}

/// `Auth.RoleGrantPermission`. The grant replaces the role's permission for the same range.
///
/// The logged command follows etcd, whose log must replay to the same state: it replaces only the first permission that
/// begins at its key. If it has missed the old one, the range is revoked and granted again.
pub async fn role_grant_permission(
    session: Session,
    request: pb::AuthRoleGrantPermissionRequest,
) -> Result<pb::AuthRoleGrantPermissionResponse, Status> {
    let grant = || propose_change(&session, Request::RoleGrantPermission(request.clone()));
    let header = grant().await?;

    let (role, new) = (request.name.clone(), request.perm.clone().unwrap_or_default());
    let held = session.server.member.reads().state.read().auth.permissions(&role).unwrap_or_default();
    if !held.iter().any(|old| old.key == new.key && old.range_end == new.range_end && old.perm_type != new.perm_type) {
        return Ok(pb::AuthRoleGrantPermissionResponse { header });
    }

    let revoke = pb::AuthRoleRevokePermissionRequest { role, key: new.key, range_end: new.range_end };
    propose_change(&session, Request::RoleRevokePermission(revoke)).await?;
    Ok(pb::AuthRoleGrantPermissionResponse { header: grant().await? })
}

/// Proposes a change of users or roles, and returns the header of its response.
async fn propose_change(session: &Session, request: Request) -> Result<Option<pb::ResponseHeader>, Status> {
    match session.propose(request).await.map_err(reword_no_space)? {
        Response::Auth(mut header) => {
            session.fill_header(&mut header);
            Ok(header)
        }
        other => Err(Status::unexpected_response("change of users", &other)),
    }
}

/// Replaces the text of `NoSpace`, which would mislead operators into trying to compact and defragment. Users and roles
/// do not count against the store's quota, so here the error means that they have reached their own limit.
fn reword_no_space(status: Status) -> Status {
    if status.text() != Error::NoSpace.to_string() {
        return status;
    }

    let mib = AUTH_BYTES_MAX >> 20;
    let text = format!("users and roles would exceed their limit of {mib} MiB: delete users, roles or permissions");
    Status::new(Code::ResourceExhausted, text)
}

/// `Auth.UserAdd`.
pub async fn user_add(
    session: Session,
    mut request: pb::AuthUserAddRequest,
) -> Result<pb::AuthUserAddResponse, Status> {
    let password = Secret::new(std::mem::take(&mut request.password));
    request.hashed_password = if request.options.unwrap_or_default().no_password {
        String::new()
    } else {
        hash_password(&session, &request, &request.name, password).await?
    };

    let header = propose_change(&session, Request::UserAdd(request)).await?;
    Ok(pb::AuthUserAddResponse { header })
}

/// `Auth.UserChangePassword`. As in etcd, the request contains a password, or a password's hash in base64. With
/// neither, the user can no longer log in with a password.
pub async fn user_change_password(
    session: Session,
    mut request: pb::AuthUserChangePasswordRequest,
) -> Result<pb::AuthUserChangePasswordResponse, Status> {
    let password = Secret::new(std::mem::take(&mut request.password));
    request.hashed_password = if password.expose().is_empty() {
        decode_hash(&request.hashed_password)?
    } else {
        hash_password(&session, &request, &request.name, password).await?
    };

    let header = propose_change(&session, Request::UserChangePassword(request)).await?;
    Ok(pb::AuthUserChangePasswordResponse { header })
}

/// Hashes the new password of `user`, if the caller is permitted to send `request`.
async fn hash_password(
    session: &Session,
    request: &impl Accesses,
    user: &str,
    password: Secret<String>,
) -> Result<String, Error> {
    session.server.member.hash_password(&session.caller, request, applicant(session, user), password).await
}

/// Describes this call to the queue in which passwords wait to be hashed or verified.
fn applicant<'a>(session: &Session, user: &'a str) -> Applicant<'a> {
    Applicant { address: session.origin.address, user, request_bytes: session.request_bytes }
}

fn decode_hash(encoded: &str) -> Result<String, Error> {
    let hash = BASE64_STANDARD.decode(encoded).map_err(|_| Error::NoPasswordUser)?;
    String::from_utf8(hash).map_err(|_| Error::NoPasswordUser)
}

/// `Auth.Authenticate`.
pub async fn authenticate(
    session: Session,
    request: pb::AuthenticateRequest,
) -> Result<pb::AuthenticateResponse, Status> {
    let pb::AuthenticateRequest { name, password } = request;
    let token = session.server.member.log_in(applicant(&session, &name), Secret::new(password)).await?;

    let mut response = pb::AuthenticateResponse { header: None, token };
    session.fill_header(&mut response.header);
    Ok(response)
}

/// `Auth.AuthStatus`.
pub async fn status(session: Session, request: pb::AuthStatusRequest) -> Result<pb::AuthStatusResponse, Status> {
    let member = &session.server.member;
    let (header, (enabled, auth_revision)) =
        member.read_users(&session.caller, &request, |auth| Ok((auth.is_enabled(), auth.revision()))).await?;
    Ok(pb::AuthStatusResponse { header, enabled, auth_revision })
}

/// `Auth.UserGet`.
pub async fn user_get(session: Session, request: pb::AuthUserGetRequest) -> Result<pb::AuthUserGetResponse, Status> {
    let member = &session.server.member;
    let (header, roles) = member
        .read_users(&session.caller, &request, |auth| {
            let user = auth.users().get(&request.name).ok_or(Error::UserNotFound)?;
            Ok(user.record.roles.clone())
        })
        .await?;
    Ok(pb::AuthUserGetResponse { header, roles })
}

/// `Auth.UserList`.
pub async fn user_list(session: Session, request: pb::AuthUserListRequest) -> Result<pb::AuthUserListResponse, Status> {
    let member = &session.server.member;
    let (header, users) =
        member.read_users(&session.caller, &request, |auth| Ok(auth.users().keys().cloned().collect())).await?;
    Ok(pb::AuthUserListResponse { header, users })
}

/// `Auth.RoleGet`.
pub async fn role_get(session: Session, request: pb::AuthRoleGetRequest) -> Result<pb::AuthRoleGetResponse, Status> {
    let member = &session.server.member;
    let (header, perm) = member.read_users(&session.caller, &request, |auth| auth.permissions(&request.role)).await?;
    Ok(pb::AuthRoleGetResponse { header, perm })
}

/// `Auth.RoleList`.
pub async fn role_list(session: Session, request: pb::AuthRoleListRequest) -> Result<pb::AuthRoleListResponse, Status> {
    let member = &session.server.member;
    let (header, roles) =
        member.read_users(&session.caller, &request, |auth| Ok(auth.roles().keys().cloned().collect())).await?;
    Ok(pb::AuthRoleListResponse { header, roles })
}
