//! The Auth service: users, roles, permissions and logins.

use crate::api::grpc::Session;
use crate::api::grpc::kv::unexpected;
use crate::api::grpc::status::Status;
use crate::auth::secret::Secret;
use crate::auth::turns::Applicant;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mechi_core::auth::access::Accesses;
use mechi_core::outcome::{Error, Response};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;

/// Defines a method that changes users or roles through the log. Its answer is only a header.
macro_rules! changes {
    ($($(#[$doc:meta])* $name:ident: $command:ident($request:ident) -> $answer:ident;)+) => {
        $($(#[$doc])*
        pub async fn $name(session: Session, request: pb::$request) -> Result<pb::$answer, Status> {
            Ok(pb::$answer { header: change(&session, Request::$command(request)).await? })
        })+
    };
}

changes! {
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
    /// `Auth.RoleGrantPermission`.
    role_grant_permission: RoleGrantPermission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse;
    /// `Auth.RoleRevokePermission`.
    role_revoke_permission: RoleRevokePermission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse;
}

async fn change(session: &Session, request: Request) -> Result<Option<pb::ResponseHeader>, Status> {
    match session.propose(request).await? {
        Response::Auth(mut header) => {
            session.fill(&mut header);
            Ok(header)
        }
        other => Err(unexpected("change of users", &other)),
    }
}

/// `Auth.UserAdd`: the log gets the password's hash.
pub async fn user_add(
    session: Session,
    mut request: pb::AuthUserAddRequest,
) -> Result<pb::AuthUserAddResponse, Status> {
    let password = Secret::new(std::mem::take(&mut request.password));
    request.hashed_password = match request.options.unwrap_or_default().no_password {
        true => String::new(),
        false => hashed(&session, &request, &request.name, password).await?,
    };
    Ok(pb::AuthUserAddResponse { header: change(&session, Request::UserAdd(request)).await? })
}

/// `Auth.UserChangePassword`: takes a password, or its hash in base64 as etcd does. With neither, the user can no longer
/// log in with a password.
pub async fn user_change_password(
    session: Session,
    mut request: pb::AuthUserChangePasswordRequest,
) -> Result<pb::AuthUserChangePasswordResponse, Status> {
    let password = Secret::new(std::mem::take(&mut request.password));
    request.hashed_password = match password.expose().is_empty() {
        true => decoded(&request.hashed_password)?,
        false => hashed(&session, &request, &request.name, password).await?,
    };
    let header = change(&session, Request::UserChangePassword(request)).await?;
    Ok(pb::AuthUserChangePasswordResponse { header })
}

async fn hashed(
    session: &Session,
    request: &impl Accesses,
    user: &str,
    password: Secret<String>,
) -> Result<String, Error> {
    session.server.member.hash_password(&session.caller, request, applicant(session, user), password).await
}

fn applicant<'a>(session: &Session, user: &'a str) -> Applicant<'a> {
    Applicant { address: session.origin.address, user, request_bytes: session.request_bytes }
}

fn decoded(hash: &str) -> Result<String, Error> {
    let hash = BASE64_STANDARD.decode(hash).ok().and_then(|hash| String::from_utf8(hash).ok());
    hash.ok_or(Error::NoPasswordUser)
}

/// `Auth.Authenticate`.
pub async fn authenticate(
    session: Session,
    request: pb::AuthenticateRequest,
) -> Result<pb::AuthenticateResponse, Status> {
    let pb::AuthenticateRequest { name, password } = request;
    let token = session.server.member.log_in(applicant(&session, &name), Secret::new(password)).await?;
    let mut response = pb::AuthenticateResponse { header: None, token };
    session.fill(&mut response.header);
    Ok(response)
}

/// `Auth.AuthStatus`.
pub async fn status(session: Session, request: pb::AuthStatusRequest) -> Result<pb::AuthStatusResponse, Status> {
    let read =
        session.server.member.read_users(&session.caller, &request, |auth| Ok((auth.is_enabled(), auth.revision())));
    let (header, (enabled, auth_revision)) = read.await?;
    Ok(pb::AuthStatusResponse { header, enabled, auth_revision })
}

/// `Auth.UserGet`.
pub async fn user_get(session: Session, request: pb::AuthUserGetRequest) -> Result<pb::AuthUserGetResponse, Status> {
    let read = session.server.member.read_users(&session.caller, &request, |auth| {
        auth.users().get(&request.name).map(|user| user.record.roles.clone()).ok_or(Error::UserNotFound)
    });
    let (header, roles) = read.await?;
    Ok(pb::AuthUserGetResponse { header, roles })
}

/// `Auth.UserList`.
pub async fn user_list(session: Session, request: pb::AuthUserListRequest) -> Result<pb::AuthUserListResponse, Status> {
    let read =
        session.server.member.read_users(&session.caller, &request, |auth| Ok(auth.users().keys().cloned().collect()));
    let (header, users) = read.await?;
    Ok(pb::AuthUserListResponse { header, users })
}

/// `Auth.RoleGet`.
pub async fn role_get(session: Session, request: pb::AuthRoleGetRequest) -> Result<pb::AuthRoleGetResponse, Status> {
    let read = session.server.member.read_users(&session.caller, &request, |auth| auth.permissions(&request.role));
    let (header, perm) = read.await?;
    Ok(pb::AuthRoleGetResponse { header, perm })
}

/// `Auth.RoleList`.
pub async fn role_list(session: Session, request: pb::AuthRoleListRequest) -> Result<pb::AuthRoleListResponse, Status> {
    let read =
        session.server.member.read_users(&session.caller, &request, |auth| Ok(auth.roles().keys().cloned().collect()));
    let (header, roles) = read.await?;
    Ok(pb::AuthRoleListResponse { header, roles })
}
