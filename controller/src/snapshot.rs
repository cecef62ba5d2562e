//! The cache: all objects and stamps of a control plane at one revision.
//!
//! Invariant: an object is on exactly the lists that its document names. An object without a readable document is on no
//! list, but in `unreadable`, and no list of its kind can be read.

use crate::document::Document;
use crate::error::Error;
use crate::kv::{Batch, KeyValue, Revision, WatchEvent};
use crate::layout::{self, Id, LEADER, List};
use crate::object::{Desired, Object, Resource};
use mechi_runtime::reflector::ReflectorCache;
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};

/// A stored object, which is parsed as a type when it is first read.
pub(crate) struct Entry {
    pub(crate) id: Id,
    pub(crate) created: Revision,
    pub(crate) modified: Revision,
    pub(crate) document: Result<Document, Error>,
    object: OnceLock<Arc<dyn Any + Send + Sync>>,
    desired: OnceLock<Arc<dyn Any + Send + Sync>>,
}

impl Entry {
    pub(crate) fn new(id: Id, item: &KeyValue) -> Self {
        let document = serde_json::from_slice(&item.value).map_err(|error| unreadable(&id, &error));
        let (object, desired) = (OnceLock::new(), OnceLock::new());
        Self { id, created: item.created, modified: item.modified, document, object, desired }
    }

    pub(crate) fn kind(&self) -> &str {
        layout::split(&self.id).0
    }

    pub(crate) fn name(&self) -> &str {
        layout::split(&self.id).1
    }

    pub(crate) fn document(&self) -> Result<&Document, Error> {
        self.document.as_ref().map_err(Error::clone)
    }

    pub(crate) fn object<T: Resource>(&self) -> Result<Arc<Object<T>>, Error> {
        self.parsed(&self.object, Document::object)
    }

    pub(crate) fn desired<T: Resource>(&self) -> Result<Arc<Desired<T>>, Error> {
        self.parsed(&self.desired, Document::desired)
    }

    fn parsed<V: Send + Sync + 'static>(
        &self,
        cell: &OnceLock<Arc<dyn Any + Send + Sync>>,
        parse: impl FnOnce(&Document, &str) -> serde_json::Result<V>,
    ) -> Result<Arc<V>, Error> {
        if let Some(Ok(parsed)) = cell.get().cloned().map(Arc::downcast) {
            return Ok(parsed);
        }

        let parsed = Arc::new(parse(self.document()?, self.name()).map_err(|error| unreadable(&self.id, &error))?);
        cell.get_or_init(|| parsed.clone());
        Ok(parsed)
    }
}

pub(crate) fn unreadable(id: &str, error: &serde_json::Error) -> Error {
    Error::Unreadable { object: id.to_owned(), why: error.to_string() }
}

/// A change of an object.
pub(crate) struct Change {
    pub(crate) id: Id,
    pub(crate) old: Option<Arc<Entry>>,
    pub(crate) new: Option<Arc<Entry>>,
}

impl Change {
    /// The old and the new document, as far as they exist and can be read.
    pub(crate) fn documents(&self) -> [Option<&Document>; 2] {
        [&self.old, &self.new].map(|entry| entry.as_ref()?.document.as_ref().ok())
    }
}

/// All keys of a control plane. What leaves a hash map is sorted, so that a simulation can be repeated.
#[derive(Default)]
pub(crate) struct Snapshot {
    prefix: String,
    /// The path of the election's key.
    election_path: String,
    cluster_id: u64,
    at: Revision,
    objects: HashMap<Id, Arc<Entry>>,
    lists: HashMap<List, BTreeMap<Id, Arc<Entry>>>,
    unreadable: BTreeSet<Id>,
    /// The revision of each stamp, by its path.
    stamps: HashMap<String, Revision>,
    election: Option<KeyValue>,
}

impl Snapshot {
    pub(crate) fn new(prefix: &str, election_name: &str) -> Self {
        Self { prefix: prefix.to_owned(), election_path: format!("{LEADER}{election_name}"), ..Self::default() }
    }

    pub(crate) fn election(&self) -> Option<&KeyValue> {
        self.election.as_ref()
    }

    pub(crate) fn entry(&self, id: &str) -> Option<&Arc<Entry>> {
        self.objects.get(id)
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Arc<Entry>> {
        let mut entries: Vec<&Arc<Entry>> = self.objects.values().collect();
        entries.sort_by_cached_key(|entry| &*entry.id);
        entries.into_iter()
    }

    /// The members of a list, ordered by kind and name.
    pub(crate) fn members(&self, list: &str) -> impl Iterator<Item = &Arc<Entry>> + use<'_> {
        self.lists.get(list).into_iter().flat_map(BTreeMap::values)
    }

    pub(crate) fn is_member(&self, list: &str, id: &str) -> bool {
        self.lists.get(list).is_some_and(|members| members.contains_key(id))
    }

    /// An object of this kind whose lists are unknown.
    pub(crate) fn unreadable_of(&self, kind: &str) -> Option<&Arc<Entry>> {
        self.unreadable.iter().find(|id| layout::split(id).0 == kind).map(|id| &self.objects[id])
    }

    /// The revision of a stamp; 0 if there is none.
    pub(crate) fn stamp(&self, path: &str) -> Revision {
        self.stamps.get(path).copied().unwrap_or(0)
    }

    pub(crate) fn stamp_paths(&self) -> impl Iterator<Item = &str> {
        self.stamps.keys().map(String::as_str).collect::<BTreeSet<_>>().into_iter()
    }

    /// Sets or removes a key, and returns the change if it is an object's. Keys of no known shape are left alone.
    pub(crate) fn set(&mut self, key: &[u8], item: Option<&KeyValue>) -> Option<Change> {
        let path = str::from_utf8(key).ok()?.strip_prefix(&self.prefix)?;
        if path == self.election_path {
            self.election = item.cloned();
        } else if path.starts_with(layout::STAMP) || path.starts_with(layout::STATUS) {
            match item {
                Some(item) => self.stamps.insert(path.to_owned(), item.modified),
                None => self.stamps.remove(path),
            };
        } else if is_id(path) {
            let id = Id::from(path);
            let new = item.map(|item| Arc::new(Entry::new(id.clone(), item)));
            return Some(self.set_object(id, new));
        }
        None
    }

    fn set_object(&mut self, id: Id, new: Option<Arc<Entry>>) -> Change {
        let old = match &new {
            Some(new) => self.objects.insert(id.clone(), new.clone()),
            None => self.objects.remove(&id),
        };
        let change = Change { id, old, new };
        let [old_lists, new_lists] =
            change.documents().map(|document| document.map(|it| layout::lists(&change.id, it)).unwrap_or_default());

        for list in old_lists.iter().filter(|list| !new_lists.contains(list)) {
            let members = self.lists.get_mut(list).expect("an object is on the lists that it names");
            members.remove(&change.id);
            if members.is_empty() {
                self.lists.remove(list);
            }
        }

        self.unreadable.remove(&change.id);
        if let Some(new) = &change.new {
            if new.document.is_err() {
                self.unreadable.insert(change.id.clone());
            }
            for list in new_lists {
                self.lists.entry(list).or_default().insert(change.id.clone(), new.clone());
            }
        }
        change
    }
}

/// Whether a path is an object's. With a further slash, it may belong to a control plane below this one's prefix.
pub(crate) fn is_id(path: &str) -> bool {
    path.split_once('/').is_some_and(|(kind, name)| !kind.starts_with('_') && !name.contains('/'))
}

impl ReflectorCache for Snapshot {
    type Staged = Vec<KeyValue>;
    type Changes = Vec<Change>;

    fn prefix(&self) -> &str {
        &self.prefix
    }

    fn at(&self) -> Revision {
        self.at
    }

    fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    fn stage(&self, staged: &mut Vec<KeyValue>, _: u64, page: Vec<KeyValue>) {
        staged.extend(page);
    }

    /// Reports no changes: after a list, a leader reconciles everything.
    fn replace(&mut self, staged: Vec<KeyValue>, cluster_id: u64, at: Revision) -> Vec<Change> {
        let Self { prefix, election_path, .. } = std::mem::take(self);
        *self = Self { prefix, election_path, cluster_id, at, ..Self::default() };
        for item in &staged {
            self.set(&item.key, Some(item));
        }
        Vec::new()
    }

    fn apply(&mut self, batch: Batch) -> Vec<Change> {
        let mut changes = Vec::new();
        let at = self.at;
        for event in batch.events.iter().filter(|event| event.revision() > at) {
            let item = match event {
                WatchEvent::Put(item) => Some(item),
                WatchEvent::Delete { .. } => None,
            };
            changes.extend(self.set(event.key(), item));
        }

        self.at = at.max(batch.through);
        changes
    }
}
