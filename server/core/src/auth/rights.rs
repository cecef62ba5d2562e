//! What a user may access, precomputed from its roles.

use super::access::Access;
use super::users::{Auth, Role, User};
use super::{Caller, ROOT};
use crate::key_set::KeySet;
use crate::lease::Leases;
use crate::outcome::Error;
use crate::types::{Bound, KeyRange};
use bytes::Bytes;
use mechi_proto::authpb::permission::Type;
use std::collections::BTreeMap;

/// The keys that a user may read and write: those of all its roles together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rights {
    /// The user has the role root.
    is_root: bool,
    read: KeySet,
    write: KeySet,
}

impl Rights {
    /// Merges the permissions of these roles; roles that do not exist give none.
    pub(super) fn new(granted: &[String], roles: &BTreeMap<String, Role>) -> Self {
        let mut rights = Self { is_root: granted.iter().any(|role| role == ROOT), ..Self::default() };
        for permission in granted.iter().filter_map(|role| roles.get(role)).flat_map(|role| &role.key_permission) {
            let keys = KeyRange::new(&permission.key, &permission.range_end);
            // A type that etcd does not know permits nothing.
            let kind = Type::try_from(permission.perm_type);
            if matches!(kind, Ok(Type::Read | Type::Readwrite)) {
                rights.read.add(&keys);
            }
            if matches!(kind, Ok(Type::Write | Type::Readwrite)) {
                rights.write.add(&keys);
            }
        }
        rights
    }
}

impl Auth {
    /// Checks one access of a client.
    ///
    /// - Source: etcd `auth/store.go`, `isOpPermitted` and `IsAdminPermitted`; `v3_server.go`, `requireAuthInfo`.
    pub(super) fn check<'a>(
        &'a self,
        caller: Caller<&str>,
        access: Access<'_>,
        leases: &'a Leases,
    ) -> Result<(), Error> {
        let (name, revision) = match caller {
            Caller::Member => return Ok(()),
            Caller::Anonymous => return Err(Error::UserEmpty),
            Caller::User { name, revision } | Caller::Remote { name, revision } => (name, revision),
        };
        let may = match access {
            Access::Read(keys) => self.rights(name, revision, |rights| rights.read.covers(&keys))?,
            Access::Write(keys) => self.rights(name, revision, |rights| rights.write.covers(&keys))?,
            Access::ReadLease(id) => {
                self.attached(name, revision, |from| leases.get(id)?.key_from(from), |rights| &rights.read)?
            }
            Access::WriteLease(id) => {
                self.attached(name, revision, |from| leases.get(id)?.key_from(from), |rights| &rights.write)?
            }
            Access::ReadLeases => self.attached(name, revision, |from| leases.key_from(from), |rights| &rights.read)?,
            Access::User => self.proven(name, revision).map(|_| true)?,
            Access::BeUser(user) => match self.proven(name, revision) {
                // As in etcd, a name without a user may learn that it has none.
                Err(Error::PermissionDenied) => user == name,
                proven => proven?.rights.is_root || user == name,
            },
            Access::HaveRole(role) => {
                let user = self.proven(name, revision)?;
                user.rights.is_root || user.record.roles.iter().any(|granted| granted == role)
            }
            Access::Admin => match self.proven(name, revision) {
                Err(Error::PermissionDenied) => return Err(Error::UserNotFound),
                user => user?.rights.is_root,
            },
        };
        if may { Ok(()) } else { Err(Error::PermissionDenied) }
    }

    /// Checks whether a watch that was permitted may go on after a change of users or roles.
    ///
    /// Unlike a new request it needs no newer proof of identity, unless the user's password was changed.
    pub(crate) fn check_watch(&self, caller: Caller<&str>, keys: &KeyRange) -> Result<(), Error> {
        match caller {
            _ if !self.is_enabled() => super::permit_while_disabled(caller),
            Caller::Member => Ok(()),
            Caller::Anonymous => Err(Error::UserEmpty),
            Caller::User { name, revision } | Caller::Remote { name, revision } => {
                let rights = &self.proven(name, revision)?.rights;
                if rights.is_root || rights.read.covers(keys) { Ok(()) } else { Err(Error::PermissionDenied) }
            }
        }
    }

    /// The first range at or above `from` that the caller may be able to read. It grants nothing: `permit` decides.
    pub(crate) fn readable_from(&self, caller: Caller<&str>, from: &Bytes) -> Option<KeyRange> {
        let user = match caller {
            Caller::User { name, .. } | Caller::Remote { name, .. } if self.is_enabled() => self.users().get(name),
            _ => None,
        };
        match user {
            Some(user) if !user.rights.is_root => user.rights.read.first_from(from),
            _ => Some(KeyRange { from: from.clone(), to: Bound::Open }),
        }
    }

    /// Whether a user may access keys: always with the role root, else if `covers` says so.
    ///
    /// - Errors: [`Error::AuthOldRevision`] if any user or role was changed since the proof of the identity.
    fn rights<'a>(&'a self, name: &str, revision: u64, covers: impl FnOnce(&'a Rights) -> bool) -> Result<bool, Error> {
        if revision < self.revision() {
            return Err(Error::AuthOldRevision);
        }
        let rights = &self.proven(name, revision)?.rights;
        Ok(rights.is_root || covers(rights))
    }

    /// Whether a user may access all keys that are attached to some leases; `next` returns the first such key at or
    /// above its argument. With the role root, or without attached keys, credentials of an older auth revision are
    /// enough.
    fn attached<'a>(
        &'a self,
        name: &str,
        revision: u64,
        next: impl Fn(&'a [u8]) -> Option<&'a Bytes>,
        allowed: fn(&Rights) -> &KeySet,
    ) -> Result<bool, Error> {
        if next(b"").is_none() || self.is_admin(name, revision) {
            return Ok(true);
        }
        self.rights(name, revision, |rights| allowed(rights).covers_all(next))
    }

    fn is_admin(&self, name: &str, revision: u64) -> bool {
        self.proven(name, revision).is_ok_and(|user| user.rights.is_root)
    }

    /// The user, if its credentials are still valid.
    ///
    /// - Errors: [`Error::PermissionDenied`] if it was deleted, [`Error::AuthOldRevision`] if it was made again or got a
    ///   new password since. etcd checks neither for requests that access no key.
    fn proven(&self, name: &str, revision: u64) -> Result<&User, Error> {
        match self.users().get(name) {
            None => Err(Error::PermissionDenied),
            Some(user) if revision < user.since => Err(Error::AuthOldRevision),
            Some(user) => Ok(user),
        }
    }
}
