//! The keys of a control plane, and the lists that an object is on.
//!
//! ```text
//! PREFIX KIND/NAME        an object
//! PREFIX _stamp/LIST      touched when the list's members or their desired parts change
//! PREFIX _status/LIST     touched when only a member's status changes
//! PREFIX _leader/NAME     an election
//! ```
//!
//! # Stamps
//!
//! Guards on the members of a list miss a new member, and a compare on a range misses a deleted one. So every write
//! also touches the *stamps* of the lists that it changes, and one compare guards a list of any length.
//!
//! The lists follow from the stored document alone, and a program cannot define others. Every version of a program
//! therefore touches the same stamps. A stamp is removed only while its list is empty.

use crate::document::Document;
use crate::error::Error;
use crate::limits::NAME_BYTES_MAX;
use bytes::Bytes;
use std::sync::Arc;

/// An object's `KIND/NAME`.
pub(crate) type Id = Arc<str>;

/// The name of a list.
pub(crate) type List = String;

pub(crate) const STAMP: &str = "_stamp/";
pub(crate) const STATUS: &str = "_status/";
pub(crate) const LEADER: &str = "_leader/";

pub(crate) fn id(kind: &str, name: &str) -> String {
    format!("{kind}/{name}")
}

/// The kind and the name of an id.
pub(crate) fn split(id: &str) -> (&str, &str) {
    id.split_once('/').expect("an id has a kind")
}

pub(crate) fn of_kind(kind: &str) -> List {
    format!("kind/{kind}")
}

/// The dependents of an object, of all kinds.
pub(crate) fn of_owner(owner: &str) -> List {
    format!("owner/{owner}")
}

pub(crate) fn of_label(kind: &str, key: &str, value: &str) -> List {
    // With the length, no other key and value give the same name.
    format!("label/{kind}/{}/{key}={value}", key.len())
}

/// The lists that an object is on.
pub(crate) fn lists(object: &str, document: &Document) -> Vec<List> {
    let (kind, _) = split(object);
    let owners = document.owner.iter().map(|owner| of_owner(&id(&owner.kind, &owner.name)));
    let labels = document.labels.iter().map(|(key, value)| of_label(kind, key, value));
    [of_kind(kind)].into_iter().chain(owners).chain(labels).collect()
}

/// The stamps that a change of an object touches, without the prefix.
pub(crate) fn stamps(object: &str, old: Option<&Document>, new: Option<&Document>) -> Vec<String> {
    let (stamp, documents) = match (old, new) {
        (Some(old), Some(new)) if old.desires_the_same(new) => (STATUS, [Some(new), None]),
        _ => (STAMP, [old, new]),
    };
    let lists = documents.into_iter().flatten().flat_map(|document| lists(object, document));
    lists.map(|list| format!("{stamp}{list}")).collect()
}

pub(crate) fn key(prefix: &str, path: &str) -> Bytes {
    [prefix, path].concat().into()
}

/// The first key and the end of the range of a prefix.
pub(crate) fn range(prefix: &str) -> (Bytes, Bytes) {
    (key(prefix, ""), mechi_runtime::keys::prefix_end(prefix).into())
}

/// Checks a kind or a name.
pub(crate) fn check_name(what: &str, name: &str) -> Result<(), Error> {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.:".contains(letter);
    if name.len() <= NAME_BYTES_MAX && name.starts_with(char::is_alphanumeric) && name.chars().all(is_allowed) {
        return Ok(());
    }

    Err(Error::Invalid(format!(
        "{name:.300?} cannot be {what}: that has 1 to {NAME_BYTES_MAX} letters and digits of ASCII, and after the \
         first also - _ . :"
    )))
}

/// Checks the prefix of a control plane. Without the last slash, `/shop` would also take the keys of `/shopping`.
pub(crate) fn check_prefix(prefix: &str) -> Result<(), Error> {
    if (2..=NAME_BYTES_MAX).contains(&prefix.len()) && prefix.ends_with('/') {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "{prefix:.300?} cannot be a prefix: that has 2 to {NAME_BYTES_MAX} bytes and ends with a slash, as in /shop/"
    )))
}
