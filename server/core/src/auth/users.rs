//! The replicated users and roles, with etcd's rules for their changes.
//!
//! The records are stored as etcd stores them. Two things are derived from them, and kept up to date with each change:
//! the merged permissions of each user, and a tally of all records for the size limit and the chain digest.
//!
//! # Invariants
//!
//! - A change that fails leaves everything as it was.
//! - Every change of a user or role raises the *auth revision*, and so does disabling authentication.
//! - A user's roles are sorted by name, and a role's permissions by key.

use super::ROOT;
use super::rights::Rights;
use crate::checksum::digest::content;
use crate::limits::AUTH_BYTES_MAX;
use crate::outcome::{Error, Fatal};
use crate::types::{KeyRange, Revision};
use bytes::Bytes;
pub use mechi_proto::authpb::Role;
use mechi_proto::authpb::{self, Permission};
use mechi_proto::{etcdserverpb as pb, mechipb};
use prost::Message;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The auth revision before the first change.
const FIRST_REVISION: u64 = 1;

/// All users and roles.
#[derive(Clone, Debug, PartialEq)]
pub struct Auth {
    enabled: bool,
    /// The auth revision, which counts the changes.
    revision: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
    /// The merged permissions for each set of roles that some user has. Users with the same roles share them.
    rights: BTreeMap<Vec<String>, Arc<Rights>>,
    /// The tally of all users and roles.
    tally: Tally,
}

/// One user.
#[derive(Clone, Debug, PartialEq)]
pub struct User {
    /// Its name, bcrypt hash, sorted roles and options.
    pub record: authpb::User,
    /// The auth revision of its creation or last change of password.
    pub since: u64,
    pub(super) rights: Arc<Rights>,
}

impl User {
    fn has_role(&self, role: &str) -> bool {
        self.record.roles.binary_search_by(|granted| granted.as_str().cmp(role)).is_ok()
    }

    /// Whether the user logs in with a password. Otherwise it was created with the option `no_password`.
    fn uses_password(&self) -> bool {
        !self.record.options.unwrap_or_default().no_password
    }
}

/// The size of some records, and a checksum of them that does not depend on their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Tally {
    bytes: usize,
    sum: u64,
}

impl Tally {
    fn of_user(record: &authpb::User, since: u64) -> Self {
        Self::of_encoded(&record.encode_to_vec(), since)
    }

    fn of_role(record: &Role) -> Self {
        Self::of_encoded(&record.encode_to_vec(), 0)
    }

    /// Tallies one encoded record. It reuses the checksum function for versions of keys, with `since` as the revision.
    fn of_encoded(wire: &[u8], since: u64) -> Self {
        let revision = Revision::new(i64::try_from(since).unwrap_or(i64::MAX), 0);
        Self { bytes: wire.len(), sum: content(revision, crc32c::crc32c(wire)) }
    }

    fn include(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.sum = self.sum.wrapping_add(other.sum);
    }

    fn exclude(&mut self, other: Self) {
        self.bytes -= other.bytes;
        self.sum = self.sum.wrapping_sub(other.sum);
    }
}

impl Default for Auth {
    fn default() -> Self {
        Self {
            enabled: false,
            revision: FIRST_REVISION,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            rights: BTreeMap::new(),
            tally: Tally::default(),
        }
    }
}

impl Auth {
    /// Whether permissions are enforced.
    #[inline]
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// The auth revision: 1 at first, and one more after each change.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The auth revision if permissions are enforced, and otherwise 0. Permissions cannot change without this value
    /// changing.
    #[inline]
    pub fn enforced_revision(&self) -> u64 {
        if self.enabled { self.revision } else { 0 }
    }

    /// All users by name.
    pub fn users(&self) -> &BTreeMap<String, User> {
        &self.users
    }

    /// All roles by name.
    pub fn roles(&self) -> &BTreeMap<String, Role> {
        &self.roles
    }

    /// A checksum of all users, roles and settings, for the chain digest; 0 before the first change.
    pub fn sum(&self) -> u64 {
        if self.revision == FIRST_REVISION {
            return 0;
        }

        let revision = Revision::new(i64::try_from(self.revision).unwrap_or(i64::MAX), 1);
        let settings_sum = content(revision, u32::from(self.enabled));
        self.tally.sum.wrapping_add(settings_sum)
    }

    /// Enforces permissions from now on. That needs the user root with the role root.
    pub fn enable(&mut self) -> Result<(), Error> {
        let root = self.users.get(ROOT).ok_or(Error::RootUserNotFound)?;
        if !root.has_role(ROOT) {
            return Err(Error::RootRoleNotGranted);
        }

        self.enabled = true;
        Ok(())
    }

    /// Stops enforcing permissions. Returns whether they were enforced.
    pub fn disable(&mut self) -> bool {
        if !self.enabled {
            return false;
        }

        self.enabled = false;
        self.revision += 1;
        true
    }

    /// Adds a user.
    pub fn add_user(&mut self, request: &pb::AuthUserAddRequest) -> Result<(), Error> {
        let pb::AuthUserAddRequest { name, options, hashed_password, .. } = request;
        if name.is_empty() {
            return Err(Error::UserEmpty);
        }
        if self.users.contains_key(name) {
            return Err(Error::UserExists);
        }

        let options = options.unwrap_or_default();
        let password = if options.no_password { Bytes::new() } else { hashed_password.clone().into() };
        let record = authpb::User { name: name.clone().into(), password, roles: Vec::new(), options: Some(options) };
        self.check_room(record.encoded_len())?;

        self.revision += 1;
        self.put_user(record, self.revision);
        Ok(())
    }

    /// Deletes a user. While permissions are enforced, root cannot be deleted.
    pub fn delete_user(&mut self, name: &str) -> Result<(), Error> {
        if self.enabled && name == ROOT {
            return Err(Error::InvalidAuthManagement);
        }

        let user = self.users.remove(name).ok_or(Error::UserNotFound)?;
        self.release_user(user);
        self.revision += 1;
        Ok(())
    }

    /// Changes a user's password. A user with the option `no_password` stays without one.
    pub fn change_password(&mut self, request: &pb::AuthUserChangePasswordRequest) -> Result<(), Error> {
        let user = self.user(&request.name)?;
        let mut record = user.record.clone();
        if user.uses_password() {
            record.password = request.hashed_password.clone().into();
        }

        self.revision += 1;
        self.put_user(record, self.revision);
        Ok(())
    }

    /// Grants a role to a user. The role root need not exist. Granting a role again changes nothing.
    pub fn grant_role(&mut self, request: &pb::AuthUserGrantRoleRequest) -> Result<(), Error> {
        let pb::AuthUserGrantRoleRequest { user, role } = request;
        let User { mut record, since, .. } = self.user(user)?.clone();
        if role != ROOT && !self.roles.contains_key(role) {
            return Err(Error::RoleNotFound);
        }

        let Err(position) = record.roles.binary_search(role) else { return Ok(()) };
        self.check_room(role.len())?;
        record.roles.insert(position, role.clone());

        self.revision += 1;
        self.put_user(record, since);
        Ok(())
    }

    /// Revokes a role from a user. While permissions are enforced, the user root keeps the role root.
    pub fn revoke_role(&mut self, request: &pb::AuthUserRevokeRoleRequest) -> Result<(), Error> {
        let pb::AuthUserRevokeRoleRequest { name, role } = request;
        let demotes_root = name == ROOT && role == ROOT;
        if self.enabled && demotes_root {
            return Err(Error::InvalidAuthManagement);
        }

        let User { mut record, since, .. } = self.user(name)?.clone();
        let position = record.roles.binary_search(role).map_err(|_| Error::RoleNotGranted)?;
        record.roles.remove(position);

        self.revision += 1;
        self.put_user(record, since);
        Ok(())
    }

    /// Adds a role without permissions.
    pub fn add_role(&mut self, name: &str) -> Result<(), Error> {
        if name.is_empty() {
            return Err(Error::RoleEmpty);
        }
        if self.roles.contains_key(name) {
            return Err(Error::RoleExists);
        }

        let record = Role { name: name.to_owned().into(), key_permission: Vec::new() };
        self.check_room(record.encoded_len())?;

        self.revision += 1;
        self.put_role(name, record);
        Ok(())
    }

    /// Deletes a role, and revokes it from all users. While permissions are enforced, root cannot be deleted.
    pub fn delete_role(&mut self, name: &str) -> Result<(), Error> {
        if self.enabled && name == ROOT {
            return Err(Error::InvalidAuthManagement);
        }

        let role = self.roles.remove(name).ok_or(Error::RoleNotFound)?;
        self.tally.exclude(Tally::of_role(&role));
        self.revision += 1;

        for (mut record, since) in self.users_with_role(name) {
            record.roles.retain(|granted| granted != name);
            self.put_user(record, since);
        }
        Ok(())
    }

    /// Adds a permission to a role. If the role's first permission with this key is for the same range, only its type
    /// changes.
    ///
    /// The rules are those of `RoleGrantPermission` in etcd's `auth/store.go`, and of `isValidPermissionRange` in its
    /// `range_perm_cache.go`.
    pub fn grant_permission(&mut self, request: &pb::AuthRoleGrantPermissionRequest) -> Result<(), Error> {
        let new = request.perm.as_ref().ok_or(Error::PermissionNotGiven)?;
        if new.key.is_empty() || KeyRange::new(&new.key, &new.range_end).is_empty() {
            return Err(Error::InvalidAuthManagement);
        }

        let mut role = self.role(&request.name)?.clone();
        let permissions = &mut role.key_permission;
        let first_with_key = permissions.partition_point(|permission| permission.key < new.key);
        match permissions.get_mut(first_with_key) {
            Some(old) if old.key == new.key && old.range_end == new.range_end => old.perm_type = new.perm_type,
            _ => {
                self.check_room(new.encoded_len())?;
                let position = permissions.partition_point(|permission| permission.key <= new.key);
                permissions.insert(position, new.clone());
            }
        }

        self.change_role(&request.name, role);
        Ok(())
    }

    /// Revokes a role's permissions for exactly this range.
    pub fn revoke_permission(&mut self, request: &pb::AuthRoleRevokePermissionRequest) -> Result<(), Error> {
        let pb::AuthRoleRevokePermissionRequest { role: name, key, range_end } = request;
        let mut role = self.role(name)?.clone();

        let count_before = role.key_permission.len();
        role.key_permission.retain(|permission| permission.key != *key || permission.range_end != *range_end);
        if role.key_permission.len() == count_before {
            return Err(Error::PermissionNotGranted);
        }

        self.change_role(name, role);
        Ok(())
    }

    /// Checks that a user may get a token for a password that was verified at the auth revision `revision`.
    ///
    /// # Errors
    ///
    /// - [`Error::AuthNotEnabled`] if permissions are not enforced.
    /// - [`Error::AuthFailed`] if there is no such user, or it has no password.
    /// - [`Error::AuthOldRevision`] if the password has changed since.
    pub fn check_login(&self, name: &str, revision: u64) -> Result<(), Error> {
        if !self.enabled {
            return Err(Error::AuthNotEnabled);
        }

        let user = self.users.get(name).filter(|user| user.uses_password()).ok_or(Error::AuthFailed)?;
        if user.since > revision {
            return Err(Error::AuthOldRevision);
        }
        Ok(())
    }

    /// The permissions of a role as clients see them. The role root may read and write all keys.
    ///
    /// # Errors
    ///
    /// [`Error::RoleNotFound`] if there is no such role.
    pub fn permissions(&self, role: &str) -> Result<Vec<Permission>, Error> {
        let record = self.role(role)?;
        if role == ROOT {
            let perm_type = authpb::permission::Type::Readwrite.into();
            return Ok(vec![Permission { perm_type, key: Bytes::new(), range_end: Bytes::from_static(b"\0") }]);
        }
        Ok(record.key_permission.clone())
    }

    /// The stored form; `None` before the first change.
    pub fn to_meta(&self) -> Option<mechipb::AuthState> {
        if self.revision <= FIRST_REVISION {
            return None;
        }

        let stored_user = |user: &User| mechipb::AuthUser { user: Some(user.record.clone()), since: user.since };
        Some(mechipb::AuthState {
            enabled: self.enabled,
            revision: self.revision,
            users: self.users.values().map(stored_user).collect(),
            roles: self.roles.values().cloned().collect(),
        })
    }

    /// Decodes the stored form.
    ///
    /// # Errors
    ///
    /// [`Fatal::Bug`] if a name is not UTF-8, or appears twice. The data has passed its checksum, so corruption cannot
    /// be the cause.
    pub fn from_meta(meta: Option<mechipb::AuthState>) -> Result<Self, Fatal> {
        let Some(mechipb::AuthState { enabled, revision, users, roles }) = meta else { return Ok(Self::default()) };
        let mut auth = Self { enabled, revision, ..Self::default() };

        // The roles come first, since storing a user merges the permissions of its roles.
        for role in roles {
            let name = check_stored_name(&role.name, &auth.roles)?;
            auth.put_role(&name, role);
        }
        for mechipb::AuthUser { user, since } in users {
            let record = user.unwrap_or_default();
            check_stored_name(&record.name, &auth.users)?;
            auth.put_user(record, since);
        }
        Ok(auth)
    }

    fn user(&self, name: &str) -> Result<&User, Error> {
        self.users.get(name).ok_or(Error::UserNotFound)
    }

    fn role(&self, name: &str) -> Result<&Role, Error> {
        self.roles.get(name).ok_or(Error::RoleNotFound)
    }

    /// Copies the record and the [`User::since`] of each user that has `role`.
    fn users_with_role(&self, role: &str) -> Vec<(authpb::User, u64)> {
        let users = self.users.values().filter(|user| user.has_role(role));
        users.map(|user| (user.record.clone(), user.since)).collect()
    }

    /// Refuses a change that would grow users and roles beyond their bound.
    fn check_room(&self, added_bytes: usize) -> Result<(), Error> {
        if self.tally.bytes + added_bytes > AUTH_BYTES_MAX { Err(Error::NoSpace) } else { Ok(()) }
    }

    /// Adds or replaces a user.
    fn put_user(&mut self, record: authpb::User, since: u64) {
        let name = String::from_utf8_lossy(&record.name).into_owned();
        let rights = self.rights_of_roles(&record.roles);
        self.tally.include(Tally::of_user(&record, since));

        if let Some(replaced) = self.users.insert(name, User { record, since, rights }) {
            self.release_user(replaced);
        }
    }

    /// Returns the merged permissions of the `granted` roles, reusing those of another user with exactly these roles.
    fn rights_of_roles(&mut self, granted: &[String]) -> Arc<Rights> {
        if let Some(shared) = self.rights.get(granted) {
            return shared.clone();
        }

        let rights = Arc::new(Rights::new(granted, &self.roles));
        self.rights.insert(granted.to_vec(), rights.clone());
        rights
    }

    /// Takes a removed or replaced user out of the tally, and drops its merged permissions unless they are shared.
    fn release_user(&mut self, user: User) {
        let User { record, since, rights } = user;
        self.tally.exclude(Tally::of_user(&record, since));

        // Drop this user's reference first. If the count is then 1, only the map holds the merged permissions.
        drop(rights);
        if self.rights.get(&record.roles).is_some_and(|shared| Arc::strong_count(shared) == 1) {
            self.rights.remove(&record.roles);
        }
    }

    /// Adds or replaces a role, without updating its users.
    fn put_role(&mut self, name: &str, record: Role) {
        self.tally.include(Tally::of_role(&record));
        if let Some(replaced) = self.roles.insert(name.to_owned(), record) {
            self.tally.exclude(Tally::of_role(&replaced));
        }
    }

    /// Stores a role whose permissions have changed, and updates the users that have the role.
    fn change_role(&mut self, name: &str, record: Role) {
        self.revision += 1;
        self.put_role(name, record);

        // Drop all merged permissions that include this role. Storing the role's users again recomputes them.
        self.rights.retain(|granted, _| !granted.iter().any(|role| role == name));
        for (record, since) in self.users_with_role(name) {
            self.put_user(record, since);
        }
    }
}

/// Decodes the stored name of a user or role, and checks that it is not among the `known` ones.
fn check_stored_name<T>(stored: &Bytes, known: &BTreeMap<String, T>) -> Result<String, Fatal> {
    let Ok(name) = String::from_utf8(stored.to_vec()) else {
        return Err(Fatal::Bug(format!("the stored name {stored:?} is no text")));
    };
    if known.contains_key(&name) {
        return Err(Fatal::Bug(format!("{name:?} is stored twice")));
    }
    Ok(name)
}
