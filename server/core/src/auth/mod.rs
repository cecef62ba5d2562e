//! Authentication's replicated part: users, roles, and the authorization of requests.
//!
//! In reading order: [`access`] (what each request accesses), `rights` (what a user may access), [`users`] (the state).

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

/// The author of a request. `N` is its name: owned where it is kept, borrowed where it is checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Caller<N = Arc<str>> {
    /// A client without a proof of its identity; every client while authentication is disabled.
    #[default]
    Anonymous,
    /// A client that has proved to be this user.
    User {
        /// The user's name.
        name: N,
        /// The auth revision of the proof.
        revision: u64,
    },
    /// A user on another machine, at a member that only passwords protect. It has no permission while authentication is
    /// disabled. The log knows it as a [`Caller::User`].
    Remote {
        /// The user's name.
        name: N,
        /// The auth revision of the proof.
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
            Self::User { name, revision } => Caller::User { name, revision: *revision },
            Self::Remote { name, revision } => Caller::Remote { name, revision: *revision },
            Self::Member => Caller::Member,
        }
    }

    /// Names the caller in a command for the log.
    pub fn sign(&self, command: &mut Command) {
        match self {
            Self::Anonymous => {}
            Self::User { name, revision } | Self::Remote { name, revision } => {
                (command.user, command.auth_revision) = (name.as_ref().to_owned(), *revision);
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
/// - Errors, in etcd's order: [`Error::UserEmpty`], [`Error::AuthOldRevision`], [`Error::PermissionDenied`]. While
///   authentication is disabled, only [`Error::LocalClientsOnly`].
#[inline]
pub fn permit(auth: &Auth, leases: &Leases, caller: Caller<&str>, request: &impl Accesses) -> Result<(), Error> {
    match caller {
        _ if !auth.is_enabled() => permit_while_disabled(caller),
        Caller::Member => Ok(()),
        _ => request.accesses(&mut |access| auth.check(caller, access, leases)),
    }
}

#[inline]
fn permit_while_disabled(caller: Caller<&str>) -> Result<(), Error> {
    if matches!(caller, Caller::Remote { .. }) { Err(Error::LocalClientsOnly) } else { Ok(()) }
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
