//! Records what a reconcile reads from the cache. The record guards its transaction, and decides when it runs again.
//!
//! | read | guard |
//! | --- | --- |
//! | one object or coordination key, or its absence | its version |
//! | the dependents of a workload | the workload's [stamp](crate::stamps) |
//! | any other list | none: it has no stamp, so it can only advise. An object that is written guards itself |
//! | anything through [`Cache::advice`] | none |
//!
//! Every read has a [`Topic`], and [`Cache::changed_topics`] names those of an update. Both sides are in this file, so
//! that no read lacks its trigger.

use super::{Any, AnyChange, Cache, Changes};
use crate::keys::{Coord, ObjectKey};
use crate::kv::{Guard, Revision};
use crate::types::pod::Pod;
use bytes::Bytes;
use mechi_runtime::work::Topic;
use std::sync::{Arc, Mutex, PoisonError};

/// The key and the value of a label.
pub type Label<'a> = (&'a str, &'a str);

/// What can be read.
#[derive(Hash)]
pub(super) enum Scope<'a> {
    Object(&'a ObjectKey),
    /// Only an object's existence, uid, finalizers and deletion timestamp.
    Lifecycle(&'a ObjectKey),
    Coord(&'a Coord),
    Heartbeats,
    /// All objects of a resource, in all namespaces.
    Resource(&'a str),
    /// The objects of a resource in a namespace: all or those without a controller, and all or those with a label.
    Listed {
        resource: &'a str,
        namespace: &'a str,
        are_orphans: bool,
        label: Option<Label<'a>>,
    },
    /// The objects that name an owner's uid.
    Dependents(&'a str),
    PodsOfNode(&'a str),
    Namespace(&'a str),
    Everything,
}

/// What a reconcile has read.
#[derive(Debug, Default)]
pub struct Reads {
    /// A change of any of these runs it again.
    pub topics: Vec<Topic>,
    guarded: Vec<(Guarded, Revision)>,
}

/// Most reconciles write nothing, so the key of an object is formatted only for a transaction.
#[derive(Debug)]
enum Guarded {
    Object(ObjectKey),
    Key(Bytes),
}

impl Reads {
    /// The guards that hold as long as all guarded reads would give the same.
    pub fn guards(&self) -> impl Iterator<Item = Guard> {
        self.guarded.iter().map(|(guarded, modified)| {
            let key = match guarded {
                Guarded::Object(key) => key.to_string().into(),
                Guarded::Key(key) => key.clone(),
            };
            Guard::at(key, *modified)
        })
    }
}

#[derive(Clone, Debug)]
pub(super) struct Recorder {
    reads: Arc<Mutex<Reads>>,
    /// The same cache without guards; `None` in that cache itself.
    advice: Option<Box<Cache>>,
}

#[doc(hidden)]
impl Cache {
    /// Calls `reconcile` with a cache that records each read.
    pub fn record<T>(&self, reconcile: impl FnOnce(&Self) -> T) -> (T, Reads) {
        let reads = Arc::<Mutex<Reads>>::default();
        let recording = |advice| Self {
            contents: self.contents.clone(),
            recorder: Some(Recorder { reads: reads.clone(), advice }),
        };

        let result = reconcile(&recording(Some(Box::new(recording(None)))));
        let mut reads = reads.lock().unwrap_or_else(PoisonError::into_inner);
        (result, std::mem::take(&mut reads))
    }

    /// The same cache, whose reads guard nothing. It is for reads whose staleness the next reconcile corrects.
    pub fn advice(&self) -> &Self {
        self.recorder.as_ref().and_then(|recorder| recorder.advice.as_deref()).unwrap_or(self)
    }

    /// Calls `changed` for each topic that the last update has changed. `changes` is the result of that update.
    pub fn changed_topics(&self, changes: &Changes, mut changed: impl FnMut(Topic)) {
        let mut changed = |scope: Scope<'_>| changed(Topic::of(scope));

        for change in self.any_changes(changes) {
            let key = change.key;
            changed(Scope::Object(key));
            changed(Scope::Resource(key.resource()));
            changed(Scope::Namespace(key.namespace()));
            changed(Scope::Everything);
            if changes_lifecycle(change) {
                changed(Scope::Lifecycle(key));
            }
            for object in change.old.into_iter().chain(change.new) {
                lists_of(key, object, &mut changed);
            }
        }

        for coord in &changes.coords {
            changed(Scope::Coord(coord));
            if let Coord::Heartbeat(_) = coord {
                changed(Scope::Heartbeats);
            }
        }
    }

    pub(super) fn note(&self, scope: Scope<'_>) {
        self.with_reads(|reads| reads.topics.push(Topic::of(scope)));
    }

    pub(super) fn note_object(&self, key: &ObjectKey, modified: Revision) {
        self.note(Scope::Object(key));
        self.note_guard(|| Guarded::Object(key.clone()), modified);
    }

    pub(super) fn note_key(&self, key: &str, modified: Revision) {
        self.note_guard(|| Guarded::Key(Bytes::copy_from_slice(key.as_bytes())), modified);
    }

    fn note_guard(&self, guarded: impl FnOnce() -> Guarded, modified: Revision) {
        if self.recorder.as_ref().is_some_and(|recorder| recorder.advice.is_some()) {
            self.with_reads(|reads| reads.guarded.push((guarded(), modified)));
        }
    }

    fn with_reads(&self, add: impl FnOnce(&mut Reads)) {
        if let Some(recorder) = &self.recorder {
            add(&mut recorder.reads.lock().unwrap_or_else(PoisonError::into_inner));
        }
    }
}

fn changes_lifecycle(change: AnyChange<'_>) -> bool {
    let [old, new] = [change.old, change.new].map(|object| {
        object.map(|object| object.meta().map(|meta| (&meta.uid, &meta.finalizers, meta.deletion_timestamp)))
    });
    old != new
}

/// Names the lists that one state of an object is on.
fn lists_of(key: &ObjectKey, object: Any<'_>, on: &mut impl FnMut(Scope<'_>)) {
    let (resource, namespace) = (key.resource(), key.namespace());
    let meta = object.meta();

    let labels = meta.into_iter().flat_map(|meta| &meta.labels).map(|(key, value)| (key.as_str(), value.as_str()));
    let is_orphan = meta.is_some_and(|meta| meta.controller().is_none());
    for label in labels.map(Some).chain([None]) {
        on(Scope::Listed { resource, namespace, are_orphans: false, label });
        if is_orphan {
            on(Scope::Listed { resource, namespace, are_orphans: true, label });
        }
    }

    for owner in meta.into_iter().flat_map(|meta| &meta.owner_references) {
        on(Scope::Dependents(&owner.uid));
    }
    if let Some(pod) = object.typed::<Pod>() {
        on(Scope::PodsOfNode(&pod.spec.node_name));
    }
}
