//! Computes the keys that a user may access, and checks accesses against them.
//!
//! Every request is checked, so iterating over the user's roles and permissions would be too slow. Instead, they are
//! merged into a set of readable keys and a set of writable keys whenever a role changes, and a check is one search in
//! a set.
//!
//! A caller has proved its identity at some *auth revision*, and every change of users or roles raises that revision.
//! As in etcd, a request for keys needs a proof at the current revision; after [`Error::AuthOldRevision`], clients log
//! in again. For any other request, the proof only needs to be as recent as the user's password.

use super::access::Access;
use super::users::{Auth, Role, User};
use super::{Caller, ROOT};
use crate::lease::Leases;
use crate::outcome::Error;
use crate::types::key_set::KeySet;
use crate::types::{Bound, KeyRange, LeaseId};
use bytes::Bytes;
use mechi_proto::authpb::permission::Type;
use std::collections::BTreeMap;

/// The keys that a user may read and write: those of all its roles together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rights {
    /// Whether the user has the role root, which permits everything.
    is_root: bool,
    read: KeySet,
    write: KeySet,
}

/// Which of a user's two sets of keys an access needs.
#[derive(Clone, Copy)]
enum Mode {
    Read,
    Write,
}

/// A client's proof that it is the user `name`, made at an auth revision.
#[derive(Clone, Copy)]
struct Proof<'a> {
    name: &'a str,
    revision: u64,
}

impl Rights {
    /// Merges the permissions of the `granted` roles. A role that does not exist gives none.
    pub(super) fn new(granted: &[String], roles: &BTreeMap<String, Role>) -> Self {
        let is_root = granted.iter().any(|name| name == ROOT);
        let mut rights = Self { is_root, ..Self::default() };

        for role in granted.iter().filter_map(|name| roles.get(name)) {
            for permission in &role.key_permission {
                let keys = KeyRange::new(&permission.key, &permission.range_end);
                match Type::try_from(permission.perm_type) {
                    Ok(Type::Read) => rights.read.add(&keys),
                    Ok(Type::Write) => rights.write.add(&keys),
                    Ok(Type::Readwrite) => {
                        rights.read.add(&keys);
                        rights.write.add(&keys);
                    }
                    // A type that etcd does not know permits nothing.
                    Err(_) => {}
                }
            }
        }
        rights
    }

    fn keys(&self, mode: Mode) -> &KeySet {
        match mode {
            Mode::Read => &self.read,
            Mode::Write => &self.write,
        }
    }

    fn permit_keys(&self, mode: Mode, keys: &KeyRange) -> bool {
        self.is_root || self.keys(mode).covers(keys)
    }
}

impl Auth {
    /// Checks one access of a caller while authentication is enabled.
    ///
    /// The results and errors are those of `isOpPermitted` and `IsAdminPermitted` in etcd's `auth/store.go`, and of
    /// `requireAuthInfo` in its `v3_server.go`.
    pub(super) fn check<'a>(
        &'a self,
        caller: Caller<&str>,
        access: Access<'_>,
        leases: &'a Leases,
    ) -> Result<(), Error> {
        let proof = match caller {
            Caller::Member => return Ok(()),
            Caller::Anonymous | Caller::Certified { .. } => return Err(Error::UserEmpty),
            Caller::User { name, revision } | Caller::Remote { name, revision } => Proof { name, revision },
        };

        match access {
            Access::Read(keys) => require(self.current_rights(proof)?.permit_keys(Mode::Read, &keys)),
            Access::Write(keys) => require(self.current_rights(proof)?.permit_keys(Mode::Write, &keys)),
            Access::ReadLease(id) => self.check_lease(proof, Mode::Read, leases, id),
            Access::WriteLease(id) => self.check_lease(proof, Mode::Write, leases, id),
            Access::ReadLeases => self.check_attached_keys(proof, Mode::Read, |from| leases.key_from(from)),
            Access::User => self.proven_user(proof).map(|_| ()),
            Access::BeUser(name) => match self.proven_user(proof) {
                Ok(user) => require(user.rights.is_root || name == proof.name),
                // The caller's user does not exist. As in etcd, the caller may still look up its own name, and then
                // learns that there is no such user.
                Err(Error::PermissionDenied) => require(name == proof.name),
                Err(error) => Err(error),
            },
            Access::HaveRole(role) => {
                let user = self.proven_user(proof)?;
                require(user.rights.is_root || user.record.roles.iter().any(|granted| granted == role))
            }
            Access::Admin => match self.proven_user(proof) {
                Ok(user) => require(user.rights.is_root),
                // etcd reports a missing user as such only for admin requests.
                Err(Error::PermissionDenied) => Err(Error::UserNotFound),
                Err(error) => Err(error),
            },
        }
    }

    /// Checks whether a watch that was permitted may go on after a change of users or roles.
    ///
    /// Unlike a new request, it needs no newer proof of identity, unless the user's password has changed.
    pub(crate) fn check_watch(&self, caller: Caller<&str>, keys: &KeyRange) -> Result<(), Error> {
        if !self.is_enabled() {
            return super::permit_while_disabled(caller);
        }

        match caller {
            Caller::Member => Ok(()),
            Caller::Anonymous | Caller::Certified { .. } => Err(Error::UserEmpty),
            Caller::User { name, revision } | Caller::Remote { name, revision } => {
                let user = self.proven_user(Proof { name, revision })?;
                require(user.rights.permit_keys(Mode::Read, keys))
            }
        }
    }

    /// The first range at or above `from` that the caller might be permitted to read. A scan uses it to skip keys. It
    /// grants nothing: `permit` still decides.
    pub(crate) fn readable_from(&self, caller: Caller<&str>, from: &Bytes) -> Option<KeyRange> {
        if self.is_enabled()
            && let Caller::User { name, .. } | Caller::Remote { name, .. } = caller
            && let Some(user) = self.users().get(name)
            && !user.rights.is_root
        {
            return user.rights.read.first_from(from);
        }
        Some(KeyRange { from: from.clone(), to: Bound::Open })
    }

    /// Checks an access to the keys of one lease. A lease that does not exist has none.
    fn check_lease(&self, proof: Proof<'_>, mode: Mode, leases: &Leases, id: LeaseId) -> Result<(), Error> {
        self.check_attached_keys(proof, mode, |from| leases.get(id)?.key_from(from))
    }

    /// Checks an access to keys that are attached to leases. `key_from` returns the first attached key at or above its
    /// argument.
    fn check_attached_keys<'a>(
        &'a self,
        proof: Proof<'_>,
        mode: Mode,
        key_from: impl Fn(&'a [u8]) -> Option<&'a Bytes>,
    ) -> Result<(), Error> {
        // If no key is attached, or the user has the role root, the proof need not be at the current auth revision.
        let has_no_keys = key_from(b"").is_none();
        if has_no_keys || self.proven_user(proof).is_ok_and(|user| user.rights.is_root) {
            return Ok(());
        }

        require(self.current_rights(proof)?.keys(mode).covers_all(key_from))
    }

    /// The user's rights, for a request that accesses keys.
    ///
    /// # Errors
    ///
    /// [`Error::AuthOldRevision`] if any user or role has changed since the proof, and those of [`Auth::proven_user`].
    fn current_rights(&self, proof: Proof<'_>) -> Result<&Rights, Error> {
        if proof.revision < self.revision() {
            return Err(Error::AuthOldRevision);
        }
        Ok(&self.proven_user(proof)?.rights)
    }

    /// The user, if the proof is still valid for it. etcd skips this check for requests that access no key.
    ///
    /// # Errors
    ///
    /// - [`Error::PermissionDenied`] if there is no such user.
    /// - [`Error::AuthOldRevision`] if the user was created again, or got a new password, after the proof.
    fn proven_user(&self, proof: Proof<'_>) -> Result<&User, Error> {
        match self.users().get(proof.name) {
            None => Err(Error::PermissionDenied),
            Some(user) if proof.revision < user.since => Err(Error::AuthOldRevision),
            Some(user) => Ok(user),
        }
    }
}

fn require(is_permitted: bool) -> Result<(), Error> {
    if is_permitted { Ok(()) } else { Err(Error::PermissionDenied) }
}
