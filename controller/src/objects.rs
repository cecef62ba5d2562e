//! The typed client, with which users and other programs read and write a control plane's objects.
//!
//! A write reads the few keys that it depends on into a snapshot, and runs a [`Step`] on that. So it has the same
//! rules, guards and stamps as a controller's write.

use crate::error::Error;
use crate::kv::{self, Etcd, KeyValue, Kv, Outcome, Pages, Range, Revision, Watch as _, WatchEvent};
use crate::layout::{self, STAMP};
use crate::limits::CONFLICTS_MAX;
use crate::object::{Object, Resource};
use crate::snapshot::{Entry, Snapshot, is_id};
use crate::step::Step;
use mechi_client::Client;
use mechi_runtime::host::Moment;
use mechi_runtime::limits::{QUIET_MAX, READ_MAX};
use std::collections::VecDeque;
use std::marker::PhantomData;
use std::sync::Arc;
use tokio::time::{Instant, timeout, timeout_at};

/// The objects below a prefix. Every read is linearizable.
#[derive(Clone)]
pub struct Objects<K = Etcd> {
    store: K,
    prefix: String,
}

impl Objects {
    /// The objects of the [`ControlPlane`](crate::ControlPlane) with this prefix, on Mechi or etcd.
    pub fn new(client: Client, prefix: &str) -> Self {
        Self::on(Etcd::new(client), prefix)
    }
}

impl<K: Kv> Objects<K> {
    /// Like [`Objects::new`], on any store.
    pub fn on(store: K, prefix: &str) -> Self {
        Self { store, prefix: prefix.to_owned() }
    }

    /// Reads an object.
    pub async fn get<T: Resource>(&self, name: &str) -> Result<Option<Object<T>>, Error> {
        let item = self.read(&layout::id(T::KIND, name)).await?;
        item.map(|item| parse(&self.prefix, &item)).transpose()
    }

    /// Reads all objects of a kind at one revision, ordered by name.
    pub async fn list<T: Resource>(&self) -> Result<Vec<Object<T>>, Error> {
        let (items, _) = self.items::<T>().await?;
        items.iter().map(|item| parse(&self.prefix, item)).collect()
    }

    /// Follows a kind. The watch first reports each existing object.
    pub async fn watch<T: Resource>(&self) -> Result<Watch<T, K>, Error> {
        let (items, position) = self.items::<T>().await?;
        let (key, end) = layout::range(&format!("{}{}/", self.prefix, T::KIND));
        let watch = self.store.watch(key, end, position.revision + 1).await?;

        let pending = items.into_iter().map(WatchEvent::Put).collect();
        let Self { store, prefix } = self.clone();
        Ok(Watch { watch, store, prefix, position, probe_at: Instant::now() + QUIET_MAX, pending, kind: PhantomData })
    }

    /// Creates an object. It fails if the name is in use, or if the owner is missing or being deleted.
    pub async fn create<T: Resource>(&self, object: &Object<T>) -> Result<(), Error> {
        let mut paths = vec![layout::id(T::KIND, &object.name)];
        paths.extend(object.owner.iter().map(|owner| layout::id(&owner.kind, &owner.name)));
        self.write(&paths, |step| step.create(object)).await
    }

    /// Changes an object's spec, status, labels or finalizers. If another write comes between, `change` is called again
    /// for the new state.
    pub async fn update<T: Resource>(&self, name: &str, mut change: impl FnMut(&mut Object<T>)) -> Result<(), Error> {
        self.write(&[layout::id(T::KIND, name)], |step| step.update_named(name, &mut change)).await
    }

    /// Deletes an object. One with finalizers or dependents is only marked; a running control plane removes it later.
    pub async fn delete<T: Resource>(&self, name: &str) -> Result<(), Error> {
        let id = layout::id(T::KIND, name);
        let paths = [id.clone(), format!("{STAMP}{}", layout::of_owner(&id))];
        self.write(&paths, |step| step.delete_existing(&id)).await
    }

    async fn read(&self, path: &str) -> Result<Option<KeyValue>, Error> {
        layout::check_prefix(&self.prefix)?;
        let item = kv::get(&self.store, &format!("{}{path}", self.prefix)).await?;
        Ok(item.filter(|_| is_id(path) || path.starts_with(STAMP)))
    }

    async fn items<T: Resource>(&self) -> Result<(Vec<KeyValue>, Position), Error> {
        layout::check_prefix(&self.prefix)?;
        let mut pages = Pages::new(&self.store, &format!("{}{}/", self.prefix, T::KIND));

        let mut items = Vec::new();
        let mut position = None;
        while let Some(page) = pages.next().await? {
            position.get_or_insert(Position { cluster_id: page.cluster_id, revision: page.revision });
            items.extend(page.items.into_iter().filter(|item| id_of(&self.prefix, &item.key).is_some()));
        }
        Ok((items, position.expect("a list has a first page")))
    }

    /// Runs a step on these paths, of which the first is the written object's, until it is committed.
    async fn write(
        &self,
        paths: &[String],
        mut act: impl FnMut(&mut Step<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        for _ in 0..CONFLICTS_MAX {
            let mut snapshot = Snapshot::new(&self.prefix, "");
            for path in paths {
                if let Some(item) = self.read(path).await? {
                    snapshot.set(&item.key, Some(&item));
                }
            }

            let draft = {
                let mut step = Step::new(&snapshot, Moment::default());
                act(&mut step)?;
                step.record.finish()?
            };
            if draft.writes.is_empty()
                || matches!(self.store.txn(&draft.txn(&self.prefix)).await?, Outcome::Committed(_))
            {
                return Ok(());
            }
        }
        Err(Error::Conflict(paths[0].clone()))
    }
}

fn id_of<'a>(prefix: &str, key: &'a [u8]) -> Option<&'a str> {
    str::from_utf8(key).ok()?.strip_prefix(prefix).filter(|path| is_id(path))
}

fn parse<T: Resource>(prefix: &str, item: &KeyValue) -> Result<Object<T>, Error> {
    let id = id_of(prefix, &item.key).expect("only objects are parsed");
    let object = Entry::new(id.into(), item).object()?;
    Ok(Arc::unwrap_or_clone(object))
}

/// A change that a [`Watch`] reports.
pub enum Event<T: Resource> {
    /// The object exists in this state.
    Put(Object<T>),
    /// The object of this name is gone.
    Removed(String),
}

/// A revision of one cluster.
struct Position {
    cluster_id: u64,
    revision: Revision,
}

/// Reports each change of the objects of a kind, in order.
pub struct Watch<T, K: Kv = Etcd> {
    watch: K::Watch,
    store: K,
    prefix: String,
    /// All changes up to here have been received.
    position: Position,
    /// When to check the store, if nothing is received until then.
    probe_at: Instant,
    /// The rest of the list, or of the last batch.
    pending: VecDeque<WatchEvent>,
    kind: PhantomData<fn() -> T>,
}

impl<T: Resource, K: Kv> Watch<T, K> {
    /// Waits for the next change. This is cancellation safe.
    ///
    /// # Errors
    ///
    /// After [`Error::Unreadable`] the watch goes on. After [`Error::Store`], begin a new one. That also ends a watch
    /// that has been silent for ten seconds, if the store has another id or a lower revision than before.
    pub async fn next(&mut self) -> Result<Event<T>, Error> {
        loop {
            let Some(event) = self.pending.pop_front() else {
                self.receive().await?;
                continue;
            };
            let Some(id) = id_of(&self.prefix, event.key()) else { continue };

            return match &event {
                WatchEvent::Put(item) => parse(&self.prefix, item).map(Event::Put),
                WatchEvent::Delete { .. } => Ok(Event::Removed(layout::split(id).1.to_owned())),
            };
        }
    }

    /// Waits for the next batch. After a long silence it checks the store instead, since a watch on a replaced store
    /// waits for a future revision and does not fail.
    async fn receive(&mut self) -> Result<(), kv::Error> {
        if let Ok(batch) = timeout_at(self.probe_at, self.watch.next()).await {
            let batch = batch?;
            self.position.revision = batch.through;
            self.pending = batch.events.into();
        } else {
            let (key, end) = layout::range(&self.prefix);
            let probe = timeout(READ_MAX, self.store.range(Range { key, end, limit: 1, revision: 0 })).await;
            if let Ok(Ok(page)) = probe
                && (page.cluster_id != self.position.cluster_id || page.revision < self.position.revision)
            {
                return Err(kv::Error::Unavailable("the store was replaced".to_owned()));
            }
        }

        self.probe_at = Instant::now() + QUIET_MAX;
        Ok(())
    }
}
