//! The replicated users and roles, with etcd's rules for their changes.

use super::ROOT;
use super::rights::Rights;
use crate::digest::content;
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
    /// Counts the changes.
    revision: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
    /// The merged permissions of each set of roles that a user has.
    rights: BTreeMap<Vec<String>, Arc<Rights>>,
    /// Bytes and sum of the records of all users and roles.
    size: Size,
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

/// The size of some records, and a sum that does not depend on their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Size {
    bytes: usize,
    sum: u64,
}

impl Size {
    fn of(record: &impl Message, since: u64) -> Self {
        let wire = record.encode_to_vec();
        let place = Revision::new(i64::try_from(since).unwrap_or(i64::MAX), 0);
        Self { bytes: wire.len(), sum: content(place, crc32c::crc32c(&wire)) }
    }

    fn plus(self, other: Self) -> Self {
        Self { bytes: self.bytes + other.bytes, sum: self.sum.wrapping_add(other.sum) }
    }

    fn minus(self, other: Self) -> Self {
        Self { bytes: self.bytes - other.bytes, sum: self.sum.wrapping_sub(other.sum) }
    }
}

impl Default for Auth {
    fn default() -> Self {
        let (users, roles, rights, size) = Default::default();
        Self { enabled: false, revision: FIRST_REVISION, users, roles, rights, size }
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

    /// The auth revision if permissions are enforced, else 0: it differs after every change that concerns permissions.
    #[inline]
    pub fn enforced(&self) -> u64 {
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

    /// A sum over everything, for the chain digest; 0 before the first change.
    pub fn sum(&self) -> u64 {
        if self.revision == FIRST_REVISION {
            return 0;
        }
        let place = Revision::new(i64::try_from(self.revision).unwrap_or(i64::MAX), 1);
        self.size.sum.wrapping_add(content(place, u32::from(self.enabled)))
    }

    /// Enforces permissions from now on.
    pub fn enable(&mut self) -> Result<(), Error> {
        let root = self.users.get(ROOT).ok_or(Error::RootUserNotFound)?;
        if !has(root, ROOT) {
            return Err(Error::RootRoleNotGranted);
        }
        self.enabled = true;
        Ok(())
    }

    /// Enforces no permissions any more. Returns whether it did before.
    pub fn disable(&mut self) -> bool {
        if self.enabled {
            self.enabled = false;
            self.revision += 1;
            return true;
        }
        false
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

    /// Deletes a user.
    pub fn delete_user(&mut self, name: &str) -> Result<(), Error> {
        if self.enabled && name == ROOT {
            return Err(Error::InvalidAuthManagement);
        }
        let user = self.users.remove(name).ok_or(Error::UserNotFound)?;
        self.forget(user);
        self.revision += 1;
        Ok(())
    }

    /// Changes a user's password. A user without one keeps none.
    pub fn change_password(&mut self, request: &pb::AuthUserChangePasswordRequest) -> Result<(), Error> {
        let mut record = self.user(&request.name)?.record.clone();
        if !record.options.unwrap_or_default().no_password {
            record.password = request.hashed_password.clone().into();
        }
        self.revision += 1;
        self.put_user(record, self.revision);
        Ok(())
    }

    /// Grants a role to a user. The role root need not exist. To grant a role again changes nothing.
    pub fn grant_role(&mut self, request: &pb::AuthUserGrantRoleRequest) -> Result<(), Error> {
        let pb::AuthUserGrantRoleRequest { user, role } = request;
        let User { mut record, since, .. } = self.user(user)?.clone();
        if role != ROOT && !self.roles.contains_key(role) {
            return Err(Error::RoleNotFound);
        }
        let Err(place) = record.roles.binary_search(role) else { return Ok(()) };
        self.check_room(role.len())?;
        record.roles.insert(place, role.clone());
        self.revision += 1;
        self.put_user(record, since);
        Ok(())
    }

    /// Revokes a role from a user.
    pub fn revoke_role(&mut self, request: &pb::AuthUserRevokeRoleRequest) -> Result<(), Error> {
        let pb::AuthUserRevokeRoleRequest { name, role } = request;
        if self.enabled && name == ROOT && role == ROOT {
            return Err(Error::InvalidAuthManagement);
        }
        let User { mut record, since, .. } = self.user(name)?.clone();
        let place = record.roles.binary_search(role).map_err(|_| Error::RoleNotGranted)?;
        record.roles.remove(place);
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

    /// Deletes a role, and revokes it from all users.
    pub fn delete_role(&mut self, name: &str) -> Result<(), Error> {
        if self.enabled && name == ROOT {
            return Err(Error::InvalidAuthManagement);
        }
        let role = self.roles.remove(name).ok_or(Error::RoleNotFound)?;
        self.size = self.size.minus(Size::of(&role, 0));
        self.revision += 1;
        for (mut record, since) in self.users_with(name) {
            record.roles.retain(|granted| granted != name);
            self.put_user(record, since);
        }
        Ok(())
    }

    /// Adds a permission to a role. If the first permission with this key is for the same range, its type changes instead.
    ///
    /// - Source: etcd `auth/store.go`, `RoleGrantPermission`; `range_perm_cache.go`, `isValidPermissionRange`.
    pub fn grant_permission(&mut self, request: &pb::AuthRoleGrantPermissionRequest) -> Result<(), Error> {
        let new = request.perm.as_ref().ok_or(Error::PermissionNotGiven)?;
        if new.key.is_empty() || KeyRange::new(&new.key, &new.range_end).is_empty() {
            return Err(Error::InvalidAuthManagement);
        }
        let mut role = self.roles.get(&request.name).ok_or(Error::RoleNotFound)?.clone();
        let permissions = &mut role.key_permission;
        let first = permissions.partition_point(|permission| permission.key < new.key);
        match permissions.get_mut(first) {
            Some(old) if old.key == new.key && old.range_end == new.range_end => old.perm_type = new.perm_type,
            _ => {
                self.check_room(new.encoded_len())?;
                let place = permissions.partition_point(|permission| permission.key <= new.key);
                permissions.insert(place, new.clone());
            }
        }
        self.change_role(&request.name, role);
        Ok(())
    }

    /// Revokes a role's permissions for exactly this range.
    pub fn revoke_permission(&mut self, request: &pb::AuthRoleRevokePermissionRequest) -> Result<(), Error> {
        let pb::AuthRoleRevokePermissionRequest { role: name, key, range_end } = request;
        let mut role = self.roles.get(name).ok_or(Error::RoleNotFound)?.clone();
        let before = role.key_permission.len();
        role.key_permission.retain(|permission| permission.key != *key || permission.range_end != *range_end);
        if role.key_permission.len() == before {
            return Err(Error::PermissionNotGranted);
        }
        self.change_role(name, role);
        Ok(())
    }

    /// Checks that a user may get a token for a password that was checked at `revision`.
    ///
    /// - Errors: [`Error::AuthOldRevision`] if the password was changed since.
    pub fn check_login(&self, name: &str, revision: u64) -> Result<(), Error> {
        if !self.enabled {
            return Err(Error::AuthNotEnabled);
        }
        let user = self.users.get(name).filter(|user| !user.record.options.unwrap_or_default().no_password);
        if user.ok_or(Error::AuthFailed)?.since > revision { Err(Error::AuthOldRevision) } else { Ok(()) }
    }

    /// The permissions of a role as clients see them: the role root has them all.
    ///
    /// - Errors: [`Error::RoleNotFound`].
    pub fn permissions(&self, role: &str) -> Result<Vec<Permission>, Error> {
        let record = self.roles.get(role).ok_or(Error::RoleNotFound)?;
        if role == ROOT {
            let perm_type = authpb::permission::Type::Readwrite.into();
            return Ok(vec![Permission { perm_type, key: Bytes::new(), range_end: Bytes::from_static(b"\0") }]);
        }
        Ok(record.key_permission.clone())
    }

    /// The stored form; `None` before the first change.
    pub fn to_meta(&self) -> Option<mechipb::AuthState> {
        let user = |user: &User| mechipb::AuthUser { user: Some(user.record.clone()), since: user.since };
        (self.revision > FIRST_REVISION).then(|| mechipb::AuthState {
            enabled: self.enabled,
            revision: self.revision,
            users: self.users.values().map(user).collect(),
            roles: self.roles.values().cloned().collect(),
        })
    }

    /// Decodes the stored form.
    ///
    /// - Errors: [`Fatal::Bug`] on a name that is not UTF-8, or appears twice, since the checksum rules out corruption.
    pub fn from_meta(meta: Option<mechipb::AuthState>) -> Result<Self, Fatal> {
        let mut auth = Self::default();
        let Some(mechipb::AuthState { enabled, revision, users, roles }) = meta else { return Ok(auth) };
        (auth.enabled, auth.revision) = (enabled, revision);
        let text = |name: &Bytes| {
            String::from_utf8(name.to_vec()).map_err(|_| Fatal::Bug(format!("the stored name {name:?} is no text")))
        };
        let twice = |name: &str| Fatal::Bug(format!("{name:?} is stored twice"));
        for role in roles {
            let name = text(&role.name)?;
            if auth.roles.contains_key(&name) {
                return Err(twice(&name));
            }
            auth.put_role(&name, role);
        }
        for mechipb::AuthUser { user, since } in users {
            let record = user.unwrap_or_default();
            let name = text(&record.name)?;
            if auth.users.contains_key(&name) {
                return Err(twice(&name));
            }
            auth.put_user(record, since);
        }
        Ok(auth)
    }

    fn user(&self, name: &str) -> Result<&User, Error> {
        self.users.get(name).ok_or(Error::UserNotFound)
    }

    fn users_with(&self, role: &str) -> Vec<(authpb::User, u64)> {
        self.users.values().filter(|user| has(user, role)).map(|user| (user.record.clone(), user.since)).collect()
    }

    /// Refuses a change that would grow users and roles beyond their bound.
    fn check_room(&self, bytes: usize) -> Result<(), Error> {
        if self.size.bytes + bytes > AUTH_BYTES_MAX { Err(Error::NoSpace) } else { Ok(()) }
    }

    /// Stores a user, and merges the permissions of its roles.
    fn put_user(&mut self, record: authpb::User, since: u64) {
        let name = String::from_utf8_lossy(&record.name).into_owned();
        self.size = self.size.plus(Size::of(&record, since));
        let rights = match self.rights.get(&record.roles) {
            Some(rights) => rights.clone(),
            None => {
                let rights = Arc::new(Rights::new(&record.roles, &self.roles));
                self.rights.insert(record.roles.clone(), rights.clone());
                rights
            }
        };
        if let Some(old) = self.users.insert(name, User { record, since, rights }) {
            self.forget(old);
        }
    }

    /// Removes what was kept for a removed record of a user.
    fn forget(&mut self, User { record, since, rights }: User) {
        self.size = self.size.minus(Size::of(&record, since));
        drop(rights);
        if self.rights.get(&record.roles).is_some_and(|rights| Arc::strong_count(rights) == 1) {
            self.rights.remove(&record.roles);
        }
    }

    fn put_role(&mut self, name: &str, record: Role) {
        self.size = self.size.plus(Size::of(&record, 0));
        if let Some(old) = self.roles.insert(name.to_owned(), record) {
            self.size = self.size.minus(Size::of(&old, 0));
        }
    }

    /// Stores a role with other permissions, which its users have from now on.
    fn change_role(&mut self, name: &str, record: Role) {
        self.revision += 1;
        self.put_role(name, record);
        self.rights.retain(|roles, _| !roles.iter().any(|role| role == name));
        for (record, since) in self.users_with(name) {
            self.put_user(record, since);
        }
    }
}

fn has(user: &User, role: &str) -> bool {
    user.record.roles.binary_search_by(|granted| granted.as_str().cmp(role)).is_ok()
}
