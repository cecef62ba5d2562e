//! The replicated part of authentication: users, roles, and the authorization of requests.
//!
//! If each handler checked permissions itself, a single forgotten check would be a security hole. Instead, every
//! request message declares its accesses ([`access`]), and one function, [`permit`], compares them with what the user's
//! roles allow (`rights`). The users and roles are part of the replicated state ([`users`]).
//!
//! Passwords, tokens and certificates are the server's job. It hands the result to the core as a [`Caller`].
//!
//! Invariant: a request for keys is checked on the same state that it reads or writes. A revoked permission therefore
//! stops every write that follows it in the log, on all members alike.

pub mod access;
mod rights;
pub mod users;

use crate::lease::Leases;
use crate::outcome::Error;
use access::Accesses;
use bytes::Bytes;
use mechi_proto::mechipb::Command;
use std::sync::Arc;
use users::Auth;

/// The name of the user and of the role that may do everything.
pub const ROOT: &str = "root";

/// The author of a request. `N` is the type of its name: owned where a caller is stored, borrowed where it is checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Caller<N = Arc<str>> {
    /// A client that has not proved its identity. While authentication is disabled, that is every client.
    #[default]
    Anonymous,
    /// An anonymous client whose certificate has this name. It has no rights by it, but is recorded as the author of
    /// its changes.
    Certified {
        /// The certificate's common name.
        name: N,
    },
    /// A client that has proved to be this user.
    User {
        /// The user's name.
        name: N,
        /// The auth revision (a counter of changes to users and roles) at which the client proved its identity.
        revision: u64,
    },
    /// A user on another machine, if this member is protected from the network only by passwords. This caller is
    /// refused while authentication is disabled, since the member would otherwise be open to anyone. The log records it
    /// as a [`Caller::User`].
    Remote {
        /// The user's name.
        name: N,
        /// The auth revision (a counter of changes to users and roles) at which the client proved its identity.
        revision: u64,
    },
    /// The member itself, which needs no permission.
    Member,
}

impl Caller {
    /// Borrows the name.
    pub fn as_ref(&self) -> Caller<&str> {
        match self {
            Self::Anonymous => Caller::Anonymous,
            Self::Certified { name } => Caller::Certified { name },
            Self::User { name, revision } => Caller::User { name, revision: *revision },
            Self::Remote { name, revision } => Caller::Remote { name, revision: *revision },
            Self::Member => Caller::Member,
        }
    }

    /// Records the caller in a command for the log. [`Caller::of`] reads it back.
    pub fn sign(&self, command: &mut Command) {
        match self {
            Self::Anonymous => {}
            // Without an auth revision, the command stays anonymous for the check of permissions.
            Self::Certified { name } => command.user = name.as_ref().to_owned(),
            Self::User { name, revision } | Self::Remote { name, revision } => {
                command.user = name.as_ref().to_owned();
                command.auth_revision = *revision;
            }
            Self::Member => command.internal = true,
        }
    }
}

impl<'a> Caller<&'a str> {
    /// The author of a command.
    pub fn of(command: &'a Command) -> Self {
        match command {
            Command { internal: true, .. } => Self::Member,
            Command { auth_revision: 0, .. } => Self::Anonymous,
            Command { user, auth_revision, .. } => Self::User { name: user, revision: *auth_revision },
        }
    }
}

/// Permits or refuses a request, on the state that `auth` and `leases` belong to. No other code decides this.
///
/// # Errors
///
/// In etcd's order: [`Error::UserEmpty`], [`Error::AuthOldRevision`], [`Error::PermissionDenied`]. While authentication
/// is disabled, the only error is [`Error::LocalClientsOnly`].
#[inline]
pub fn permit(auth: &Auth, leases: &Leases, caller: Caller<&str>, request: &impl Accesses) -> Result<(), Error> {
    if !auth.is_enabled() {
        return permit_while_disabled(caller);
    }
    if matches!(caller, Caller::Member) {
        return Ok(());
    }
    request.accesses(&mut |access| auth.check(caller, access, leases))
}

#[inline]
fn permit_while_disabled(caller: Caller<&str>) -> Result<(), Error> {
    match caller {
        Caller::Remote { .. } => Err(Error::LocalClientsOnly),
        Caller::Anonymous | Caller::Certified { .. } | Caller::User { .. } | Caller::Member => Ok(()),
    }
}

/// A change of the simple tokens, which every member keeps outside of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenEvent {
    /// A user got a token.
    Granted {
        /// The hash of its random part.
        hash: Bytes,
        /// The user.
        user: String,
    },
    /// A user was deleted or got a new password: its tokens are void.
    Voided {
        /// The user.
        user: String,
    },
    /// Authentication was disabled: all tokens are void.
    AllVoided,
}

#[cfg(test)]
mod tests;
