//! The handle through which a reconcile reads and writes, and which records both.

use crate::document::{Document, digest};
use crate::error::Error;
use crate::kv::Revision;
use crate::layout::{self, STAMP, STATUS};
use crate::limits::NAME_BYTES_MAX;
use crate::object::{Desired, Object, Resource};
use crate::record::Record;
use crate::snapshot::{Entry, Snapshot, unreadable};
use bytes::Bytes;
use mechi_runtime::host::{Effect, Moment};
use mechi_runtime::reflector::ReflectorCache as _;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The hexadecimal digits that end a generated name.
const SUFFIX_DIGITS: usize = 8;

/// One run of a reconcile.
///
/// Reads see the cache at one revision, without this step's own writes. The writes are committed together, and only if
/// all that was read is still the same in the store. The reconcile runs again whenever something that it read changes.
/// Lists are ordered by name, and include objects that are being deleted.
pub struct Step<'a> {
    pub(crate) snapshot: &'a Snapshot,
    pub(crate) record: Record,
    /// The objects as this step has written them; `None` if it has removed one.
    written: BTreeMap<String, Option<Document>>,
    /// The lists whose members and desired parts are guarded.
    lists: Vec<layout::List>,
    now: Moment,
    /// The fencing token of the leader that runs the step.
    pub(crate) token: Revision,
    pub(crate) again_ms: Option<u64>,
    /// Work in the outside world that begins after this step, which then writes nothing.
    pub(crate) effect: Option<Effect>,
}

/// Selects objects of one kind.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Select<'a> {
    /// All of them.
    All,
    /// Those with a label's key and value.
    Label(&'a str, &'a str),
    /// Those of an owner, by its kind and name.
    Owner(&'a str, &'a str),
}

impl<'a> Step<'a> {
    pub(crate) fn new(snapshot: &'a Snapshot, now: Moment) -> Self {
        Self {
            snapshot,
            record: Record::default(),
            written: BTreeMap::new(),
            lists: Vec::new(),
            now,
            token: 0,
            again_ms: None,
            effect: None,
        }
    }

    /// Reads an object, or that it is absent.
    pub fn get<T: Resource>(&mut self, name: &str) -> Result<Option<Arc<Object<T>>>, Error> {
        self.read(&layout::id(T::KIND, name)).map(|entry| entry.object()).transpose()
    }

    /// Reads all objects of a kind.
    pub fn list<T: Resource>(&mut self) -> Result<Vec<Arc<Object<T>>>, Error> {
        self.select(Select::All)
    }

    /// Reads the objects of a kind that an object owns.
    pub fn owned<T: Resource>(
        &mut self,
        owner: &Object<impl Resource, impl Sized>,
    ) -> Result<Vec<Arc<Object<T>>>, Error> {
        self.select(Select::Owner(kind_of(owner), &owner.name))
    }

    /// Reads the objects of a kind that have a label.
    pub fn labelled<T: Resource>(&mut self, key: &str, value: &str) -> Result<Vec<Arc<Object<T>>>, Error> {
        self.select(Select::Label(key, value))
    }

    /// Reads a list without the statuses. A change of a status then neither refuses this step nor runs it again.
    pub fn desired<T: Resource>(&mut self, select: Select<'_>) -> Result<Vec<Arc<Desired<T>>>, Error> {
        let list = list_of(T::KIND, select);
        self.guard_list(&list);
        self.members(T::KIND, &list)?.map(|entry| entry.desired()).collect()
    }

    /// Reads a list **without a guard**: the step is committed even if the list has changed. Use it only to choose
    /// among actions that are all correct, and [`get`](Self::get) what you have chosen.
    pub fn advice<T: Resource>(&mut self, select: Select<'_>) -> Result<Vec<Arc<Object<T>>>, Error> {
        let list = list_of(T::KIND, select);
        self.record.triggers.extend([format!("{STAMP}{list}"), format!("{STATUS}{list}")]);
        self.members(T::KIND, &list)?.map(|entry| entry.object()).collect()
    }

    /// Creates an object. It fails if the name is in use, or if the owner is missing or being deleted.
    pub fn create<T: Resource>(&mut self, object: &Object<T>) -> Result<(), Error> {
        layout::check_name("a kind", T::KIND)?;
        layout::check_name("a name", &object.name)?;
        let id = layout::id(T::KIND, &object.name);
        if self.current(&id)?.is_some() {
            return Err(Error::Exists(id));
        }

        if let Some(owner) = &object.owner {
            let owner = layout::id(&owner.kind, &owner.name);
            match self.current(&owner)? {
                None => return Err(Error::NotFound(owner)),
                Some(document) if document.deleting && document.finalizers.is_empty() => {
                    return Err(Error::Invalid(format!("{id}: its owner {owner} is being deleted")));
                }
                Some(_) => {}
            }
        }

        let document = Document::of(object).map_err(|error| unwritable(&id, &error))?;
        self.put_readable::<T>(&id, document)
    }

    /// Creates an object that belongs to `owner`, and returns the name that it has generated.
    pub fn create_owned<T: Resource>(&mut self, owner: &Object<impl Resource>, spec: T) -> Result<String, Error> {
        let stem = &owner.name[..owner.name.floor_char_boundary(NAME_BYTES_MAX - SUFFIX_DIGITS - 1)];
        let mut names = (self.written.len()..).map(|count| {
            let hash = digest(format!("{count} {} {:?} {}", self.snapshot.at(), self.now.unix, owner.name).as_bytes());
            format!("{stem}-{:0SUFFIX_DIGITS$x}", (hash ^ (hash >> 32)) as u32)
        });
        let is_free = |id: String| self.snapshot.entry(&id).is_none() && !self.written.contains_key(&id);
        let name = names.find(|name| is_free(layout::id(T::KIND, name))).expect("there are more names than objects");

        self.create(&Object::new(&name, spec).with_owner(owner))?;
        Ok(name)
    }

    /// Changes an object's spec, status, labels or finalizers. If `change` leaves it as it is, nothing is written.
    /// Stored fields that the type does not know are kept, except in a changed item of a list.
    pub fn update<T: Resource, S>(
        &mut self,
        object: &Object<T, S>,
        change: impl FnOnce(&mut Object<T>),
    ) -> Result<(), Error> {
        self.update_named(&object.name, change)
    }

    /// Deletes an object. One with finalizers or dependents is only marked, and is removed after them.
    pub fn delete<T: Resource, S>(&mut self, object: &Object<T, S>) -> Result<(), Error> {
        self.delete_id(&layout::id(T::KIND, &object.name))
    }

    /// Marks a point up to which the writes may be committed without the later ones. Call it in each loop that can
    /// write more than about 30 objects.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Full`] once the transaction is full; pass that on with `?`. The writes up to the checkpoint
    /// before are then committed, and the reconcile runs again.
    pub fn checkpoint(&mut self) -> Result<(), Error> {
        self.record.checkpoint()
    }

    /// The time. Read no other clock, so that a simulation can repeat the reconcile.
    pub fn now(&self) -> SystemTime {
        UNIX_EPOCH + self.now.unix
    }

    /// Runs the reconcile again after this time at the latest.
    pub fn again_after(&mut self, time: Duration) {
        // A century is as good as never, and does not overflow.
        let ms = self.now.ms + time.min(Duration::from_hours(100 * 8_766)).as_millis().max(1) as u64;
        self.again_ms = Some(self.again_ms.map_or(ms, |planned_ms| planned_ms.min(ms)));
    }

    fn select<T: Resource>(&mut self, select: Select<'_>) -> Result<Vec<Arc<Object<T>>>, Error> {
        let list = list_of(T::KIND, select);
        self.guard_list(&list);
        self.guard_stamp(&format!("{STATUS}{list}"));
        self.members(T::KIND, &list)?.map(|entry| entry.object()).collect()
    }

    fn members<'k>(
        &mut self,
        kind: &'k str,
        list: &str,
    ) -> Result<impl Iterator<Item = &'a Arc<Entry>> + use<'a, 'k>, Error> {
        if let Some(entry) = self.snapshot.unreadable_of(kind) {
            // It may be a member.
            self.read(&entry.id);
            entry.document()?;
        }
        Ok(self.snapshot.members(list).filter(move |entry| entry.kind() == kind))
    }

    /// Reads an object of any kind.
    pub(crate) fn read(&mut self, id: &str) -> Option<&'a Arc<Entry>> {
        let entry = self.snapshot.entry(id);
        self.record.guard(id, entry.map_or(0, |entry| entry.modified));
        entry
    }

    /// Guards the members of a list and their desired parts. Returns whether the list may have members.
    pub(crate) fn guard_list(&mut self, list: &str) -> bool {
        let has_members = self.snapshot.members(list).next().is_some();
        if has_members && !self.lists.iter().any(|known| known == list) {
            self.lists.push(list.to_owned());
        }
        if self.guard_stamp(&format!("{STAMP}{list}")) {
            return true;
        }

        // Other programs touch no stamp. If they alone have filled the list, its stamp could come and go unnoticed. The
        // list would be empty in between, so any member shows it.
        let Some(member) = self.snapshot.members(list).next() else { return false };
        self.read(&member.id);
        true
    }

    /// Returns whether the stamp exists.
    pub(crate) fn guard_stamp(&mut self, path: &str) -> bool {
        let revision = self.snapshot.stamp(path);
        self.record.guard(path, revision);
        revision != 0
    }

    /// A guarded list that an object is on.
    fn guarded_list_of(&self, id: &str) -> Option<&layout::List> {
        self.lists.iter().find(|list| self.snapshot.is_member(list, id))
    }

    /// Reads an object's document with this step's writes, and guards at least its desired part.
    ///
    /// A member of a guarded list needs no guard of its own. Otherwise a loop over a long list would fill the
    /// transaction with the objects that are already as they should be.
    pub(crate) fn current(&mut self, id: &str) -> Result<Option<Cow<'a, Document>>, Error> {
        if let Some(written) = self.written.get(id) {
            return Ok(written.clone().map(Cow::Owned));
        }
        let entry = if self.guarded_list_of(id).is_some() { self.snapshot.entry(id) } else { self.read(id) };
        entry.map(|entry| entry.document().map(Cow::Borrowed)).transpose()
    }

    pub(crate) fn update_named<T: Resource>(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut Object<T>),
    ) -> Result<(), Error> {
        let id = layout::id(T::KIND, name);
        let stored = self.current(&id)?.ok_or_else(|| Error::NotFound(id.clone()))?;
        let mut object = stored.object::<T>(name).map_err(|error| unreadable(&id, &error))?;

        let old = Document::of(&object).map_err(|error| unwritable(&id, &error))?;
        change(&mut object);
        if object.name != name || object.owner != stored.owner || object.is_deleting != stored.deleting {
            return Err(Error::Invalid(format!("{id}: an update cannot change name, owner or is_deleting")));
        }
        let new = Document::of(&object).map_err(|error| unwritable(&id, &error))?;

        let edited = (new != old).then(|| stored.edited(&old, new));
        let Some(edited) = edited.filter(|edited| *edited != *stored) else {
            // That nothing changes may depend on the status.
            if let Some(list) = self.guarded_list_of(&id) {
                self.guard_stamp(&format!("{STATUS}{list}"));
            }
            return Ok(());
        };
        self.put_readable::<T>(&id, edited)
    }

    /// Writes a document if its type can read it back. JSON writes a NaN as null, for example.
    fn put_readable<T: Resource>(&mut self, id: &str, document: Document) -> Result<(), Error> {
        document.object::<T>("").map_err(|error| unwritable(id, &error))?;
        self.put(id, Some(document))
    }

    /// Deletes an object that a user has named.
    pub(crate) fn delete_existing(&mut self, id: &str) -> Result<(), Error> {
        self.read(id).ok_or_else(|| Error::NotFound(id.to_owned()))?;
        self.delete_id(id)
    }

    pub(crate) fn delete_id(&mut self, id: &str) -> Result<(), Error> {
        let Some(document) = self.current(id)? else { return Ok(()) };
        if document.deleting {
            return Ok(());
        }

        // If this step creates a dependent, the dependent is collected afterwards like any other without an owner.
        let may_have_dependents = self.guard_list(&layout::of_owner(id));
        if may_have_dependents || !document.finalizers.is_empty() {
            return self.put(id, Some(Document { deleting: true, ..document.into_owned() }));
        }
        self.put(id, None)
    }

    /// Writes or removes an object that this step has read, and touches the stamps of its lists.
    pub(crate) fn put(&mut self, id: &str, new: Option<Document>) -> Result<(), Error> {
        let value = new.as_ref().map(|document| document.encode(id)).transpose()?;
        let old = self.read(id).and_then(|entry| entry.document.as_ref().ok());

        self.record.write(id, value);
        for stamp in layout::stamps(id, old, new.as_ref()) {
            self.record.write(&stamp, Some(Bytes::new()));
        }
        self.written.insert(id.to_owned(), new);
        Ok(())
    }
}

fn kind_of<T: Resource, S>(_: &Object<T, S>) -> &'static str {
    T::KIND
}

fn list_of(kind: &str, select: Select<'_>) -> layout::List {
    match select {
        Select::All => layout::of_kind(kind),
        Select::Label(key, value) => layout::of_label(kind, key, value),
        Select::Owner(kind, name) => layout::of_owner(&layout::id(kind, name)),
    }
}

fn unwritable(id: &str, error: &serde_json::Error) -> Error {
    Error::Invalid(format!("{id} cannot be stored as JSON: {error}"))
}
