//! Tells from the store whether today's kube-apiserver can read an old value.
//!
//! Its keys for encryption and its API versions are not in the store. But a cluster that works reads all objects that
//! it has. So an object of the same resource with the same encoding is a *witness* for the old value.
//!
//! The name of a key may be used again for another secret. So an encrypted witness counts only if it was there beside
//! the old value, and has not been written since.

use super::layout::Place;
use super::objects::{self, Object};
use super::source::Pages;
use crate::session::Session;
use mechi_client::Keys;
use std::collections::HashMap;

/// What kube-apiserver must know to read a value.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Encoding {
    /// The provider and its key.
    Encrypted(Vec<u8>),
    /// An alpha or beta version of a built-in resource, which a later Kubernetes drops.
    Prerelease(String),
    /// Any other. It is readable unless the resource is encrypted now, without the provider `identity`.
    Plain,
}

impl Encoding {
    fn of(place: Place<'_>, value: &[u8]) -> Self {
        if let Some(key) = objects::encryption_key(value) {
            return Self::Encrypted(key);
        }

        let api_version = Object::read(value).map(|object| object.api_version).unwrap_or_default();
        let version = api_version.rsplit('/').next().unwrap_or_default();
        let is_prerelease = version.contains("alpha") || version.contains("beta");

        // Custom resources have the versions of their definition, and definitions are stored as `v1beta1` for good.
        let is_extension = place.resource.contains(&b'.');
        if is_prerelease && !is_extension { Self::Prerelease(api_version) } else { Self::Plain }
    }
}

/// Searches for witnesses.
pub(super) struct Encodings<'a> {
    session: &'a Session,
    /// The last revision at which an encrypted witness may have been written.
    shared_until: i64,
    /// The results so far, by the resource's folder.
    proven: HashMap<(Vec<u8>, Encoding), bool>,
}

impl<'a> Encodings<'a> {
    pub(super) fn new(session: &'a Session, shared_until: i64) -> Self {
        Self { session, shared_until, proven: HashMap::new() }
    }

    /// Whether the store shows that kube-apiserver can read `value` at `place`.
    pub(super) async fn is_proven(&mut self, place: Place<'_>, value: &[u8]) -> Result<bool, String> {
        let question = (place.folder(), Encoding::of(place, value));
        if let Some(is_proven) = self.proven.get(&question) {
            return Ok(*is_proven);
        }

        let is_proven = self.search(place, &question.1).await?;
        self.proven.insert(question, is_proven);
        Ok(is_proven)
    }

    async fn search(&self, place: Place<'_>, wanted: &Encoding) -> Result<bool, String> {
        let mut has_encrypted = false;
        let mut stored = Pages::if_permitted(self.session, &Keys::prefix(place.folder())).await?;

        while let Some(pages) = &mut stored
            && let Some(record) = pages.next().await?
        {
            let found = Encoding::of(place, &record.value);
            let is_encrypted = matches!(found, Encoding::Encrypted(_));
            let is_witness = match wanted {
                Encoding::Encrypted(_) => found == *wanted && record.mod_revision <= self.shared_until,
                Encoding::Prerelease(_) => found == *wanted,
                Encoding::Plain => !is_encrypted,
            };
            if is_witness {
                return Ok(true);
            }
            has_encrypted |= is_encrypted;
        }
        Ok(*wanted == Encoding::Plain && !has_encrypted)
    }
}
