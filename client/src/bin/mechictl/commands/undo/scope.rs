//! Which keys an undo is about.
//!
//! Kubernetes deletes a namespace together with the objects in it, and the definition of a custom resource together
//! with the objects of that resource. Both are *containers*, and an undo that names one is about its contents, too.

use super::layout::{self, DEFAULT_ROOT, DEFINITIONS, NAMESPACES, Place};
use crate::commands::history::contains;
use crate::quoting::shown;
use crate::session::Session;
use bytes::Bytes;
use mechi_client::Keys;

/// Which changes are undone.
pub(super) struct Scope {
    /// The keys that are read.
    pub(super) keys: Keys,
    /// Limits the undo to this container and its contents.
    pub(super) container: Option<Container>,
    pub(super) only_deleted: bool,
    /// Whether to restore a key whose lease no longer exists, as a key without a lease.
    pub(super) without_leases: bool,
    /// Whether to change keys that belong to a live lease, such as locks.
    pub(super) live_leases: bool,
    /// Whether to restore objects that were already terminating in the old state.
    pub(super) terminating: bool,
}

/// A namespace, or the definition of a custom resource.
pub(super) struct Container {
    pub(super) root: Vec<u8>,
    /// The key of the container's own object.
    pub(super) key: Bytes,
}

impl Container {
    pub(super) fn namespace(root: Vec<u8>, name: &str) -> Self {
        let key = Place { root: &root, resource: NAMESPACES, namespace: b"", name: name.as_bytes() }.key();
        Self { root, key }
    }

    /// The definition that is stored at `key`, if that is the key of one.
    fn definition(key: &Bytes) -> Option<Self> {
        let folder = &key[..key.iter().rposition(|byte| *byte == b'/')?];
        Some(Self { root: folder.strip_suffix(DEFINITIONS)?.to_vec(), key: key.clone() })
    }

    pub(super) fn is_namespace(&self) -> bool {
        self.place().resource == NAMESPACES
    }

    pub(super) fn place(&self) -> Place<'_> {
        Place::parse(&self.root, &self.key).expect("the key was made from a name without a slash")
    }

    fn holds(&self, key: &[u8]) -> bool {
        let Some(place) = Place::parse(&self.root, key) else { return false };
        if self.is_namespace() {
            place.namespace == self.place().name
        } else {
            place.definition_key().is_some_and(|definition| definition == self.key)
        }
    }
}

impl Scope {
    /// Finds the container that the user has named, by `--namespace` or by the key of a definition.
    pub(super) async fn find_container(&mut self, session: &Session, namespace: Option<&str>) -> Result<(), String> {
        let Some(name) = namespace else {
            self.container = Container::definition(&self.keys.key).filter(|_| self.is_one_key());
            if let Some(definition) = &self.container {
                self.keys = Keys::prefix(definition.root.clone());
            }
            return Ok(());
        };

        let prefix: &[u8] = if self.keys == Keys::all() { b"" } else { &self.keys.key };
        let root = layout::find_root(session, prefix).await?;
        if !prefix.starts_with(&root) {
            self.keys = Keys::prefix(root.clone());
        }
        self.container = Some(Container::namespace(root, name));
        Ok(())
    }

    pub(super) fn is_one_key(&self) -> bool {
        self.keys.end.is_empty()
    }

    /// Whether the keys include all those of Kubernetes. Some of these are deleted all the time, so the last deletion
    /// is unlikely to be the one that the user means.
    pub(super) fn is_everything(&self) -> bool {
        self.keys == Keys::all() || !self.is_one_key() && DEFAULT_ROOT.starts_with(&self.keys.key)
    }

    /// The container, if its own object is among the keys.
    pub(super) fn whole_container(&self) -> Option<&Container> {
        self.container.as_ref().filter(|container| contains(&self.keys, &container.key))
    }

    /// The key of the one thing that the user has named: a container, or a single key.
    pub(super) fn subject(&self) -> Option<Bytes> {
        let container_key = self.whole_container().map(|container| container.key.clone());
        container_key.or_else(|| self.is_one_key().then(|| self.keys.key.clone()))
    }

    /// Whether the undo is about `key`, which is one of the keys that are read.
    pub(super) fn covers(&self, key: &[u8]) -> bool {
        self.container.as_ref().is_none_or(|container| container.key == key || container.holds(key))
    }

    /// What the undo is about, for messages.
    pub(super) fn describe(&self) -> String {
        match self.whole_container() {
            Some(container) if container.is_namespace() => format!("the namespace {}", shown(container.place().name)),
            Some(container) => format!("the definition {}", shown(container.place().name)),
            None if self.is_one_key() => shown(&self.keys.key),
            None => "these keys".to_owned(),
        }
    }
}
