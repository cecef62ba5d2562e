//! An undo's plan: the writes that turn the present keys back into their old state.
//!
//! The plan is stored in an unnamed temporary file, including the old values. So it need not fit into memory, and the
//! undo writes exactly what it has shown to the user.

use super::namespaces::{KUBERNETES_PREFIX, Namespaces};
use super::objects::{self, Object};
use super::report::{Left, Progress, Report};
use super::source::{Pages, Source, retried};
use crate::commands::history::contains;
use crate::limits::{UNDO_LEASES_MAX, UNDO_OWNERSHIPS_MAX};
use crate::output::complain;
use crate::quoting::shown;
use crate::session::Session;
use bytes::Bytes;
use mechi_client::Keys;
use mechi_client::proto::mvccpb::KeyValue;
use prost::Message;
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};

/// Which changes are undone.
pub(super) struct Scope {
    pub(super) keys: Keys,
    /// Only the keys of this namespace of Kubernetes.
    pub(super) namespace: Option<String>,
    pub(super) only_deleted: bool,
    /// Whether to restore a key whose lease no longer exists, as a key without a lease.
    pub(super) without_leases: bool,
    /// Whether to change keys that belong to a live lease, such as locks.
    pub(super) live_leases: bool,
    /// Whether to restore objects that were already terminating in the old state.
    pub(super) terminating: bool,
}

/// Which keys of the old state to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// All keys, since the user has named that state.
    State,
    /// A namespace before its deletion. The objects that were already terminating then are not restored.
    Namespace,
    /// Only the keys that are gone or terminating now, since the user has asked only for what was lost.
    LostKeys,
}

/// One write.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Change {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    /// The key's revision when it was compared; 0 if it did not exist.
    #[prost(int64, tag = "2")]
    pub(super) seen: i64,
    /// `None` deletes the key.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub(super) value: Option<Bytes>,
    #[prost(int64, tag = "4")]
    pub(super) lease: i64,
    /// Whether this write brings back a Kubernetes object, as opposed to reverting one that still exists with the same
    /// uid.
    #[prost(bool, tag = "5")]
    pub(super) is_returning: bool,
    /// Whether the key already had this value, but is in a terminating namespace. Such a key is written only if
    /// Kubernetes deletes it during the undo.
    #[prost(bool, tag = "6")]
    pub(super) is_kept: bool,
}

/// All writes, in the order of their keys.
pub(super) struct Plan {
    pub(super) changes: u64,
    file: File,
    /// Whether the command chose the old state itself, by searching for a deletion.
    pub(super) is_found_by_search: bool,
    /// Whether any of the plan's values is a Kubernetes object.
    pub(super) has_objects: bool,
    /// The number of values that come from Kubernetes but cannot be decoded, such as encrypted ones.
    pub(super) opaque: u64,
    /// Whether any old or present key has the namespace's name as one of its parts.
    pub(super) has_namespace: bool,
    /// The hashed uids of the objects that the plan brings back.
    pub(super) returning: HashSet<u64>,
    pub(super) ownerships: Vec<Ownership>,
}

/// An object of the plan and one of its owners, by their hashed uids.
pub(super) struct Ownership {
    pub(super) dependent: u64,
    pub(super) owner: u64,
}

impl Plan {
    /// An empty plan, and the writer for its changes.
    fn new() -> io::Result<(Self, BufWriter<File>)> {
        let file = tempfile::tempfile()?;
        let out = BufWriter::new(file.try_clone()?);
        let plan = Self {
            changes: 0,
            file,
            is_found_by_search: false,
            has_objects: false,
            opaque: 0,
            has_namespace: false,
            returning: HashSet::new(),
            ownerships: Vec::new(),
        };
        Ok((plan, out))
    }

    /// Reads the `changes` that [`Plan::copy_to`] has written.
    pub(super) fn load(from: &mut impl Read, changes: u64, report: &mut Report) -> io::Result<Self> {
        let (mut plan, mut out) = Self::new()?;
        for _ in 0..changes {
            let change: Change = read_record(from)?;
            if !change.is_kept {
                report.count(&change);
            }
            plan.note(&change).map_err(io::Error::other)?;
            write_record(&mut out, &change)?;
        }

        out.flush()?;
        Ok(plan)
    }

    pub(super) fn copy_to(&mut self, out: &mut File) -> io::Result<()> {
        self.file.rewind()?;
        io::copy(&mut self.file, out)?;
        Ok(())
    }

    /// Compares `old` with the present keys, and reports each difference.
    pub(super) async fn make(
        session: &Session,
        mut old: Source,
        scope: &Scope,
        goal: Goal,
        report: &mut Report,
    ) -> Result<Self, String> {
        let mut planner = Planner::new(session, scope, goal, old.revision(), report).await?;
        let mut progress = Progress::new();
        let mut compared_count = 0_u64;

        // Both states are sorted by key, so walk through them side by side.
        let mut present = Pages::present(session, &scope.keys);
        let mut next_old = old.next().await?;
        let mut next_present = present.next().await?;
        while let Some(key) = next_old.iter().chain(&next_present).map(|record| record.key.clone()).min() {
            let then = next_old.take_if(|record| record.key == key);
            if then.is_some() {
                next_old = old.next().await?;
            }
            let now = next_present.take_if(|record| record.key == key);
            if now.is_some() {
                next_present = present.next().await?;
            }

            compared_count += 1;
            progress.show(|| format!("compared {compared_count} keys"));
            tokio::task::consume_budget().await;

            planner.compare(key, then.as_ref(), now.as_ref()).await?;
        }
        planner.finish().await
    }

    /// Reads all changes again.
    pub(super) fn read(&mut self) -> Result<impl Iterator<Item = Result<Change, String>>, String> {
        self.file.rewind().map_err(temporary_file_error)?;
        let mut reader = BufReader::new(&self.file);
        Ok((0..self.changes).map(move |_| read_record(&mut reader).map_err(temporary_file_error)))
    }

    /// Counts a change. For a Kubernetes object, also records its uid and owners, which determine the order of the
    /// writes.
    fn note(&mut self, change: &Change) -> Result<(), String> {
        self.changes += 1;
        let Some(object) = change.object() else {
            self.opaque += u64::from(change.is_opaque());
            return Ok(());
        };

        self.has_objects = true;
        if change.is_returning {
            self.returning.insert(object.uid);
        }
        for &owner in &object.owners {
            self.ownerships.push(Ownership { dependent: object.uid, owner });
        }

        if self.returning.len().max(self.ownerships.len()) > UNDO_OWNERSHIPS_MAX {
            return Err(format!("more than {UNDO_OWNERSHIPS_MAX} objects or owners: undo each --namespace by itself"));
        }
        Ok(())
    }
}

/// Decides for each key whether to change it, to leave it alone and report why, or to skip it silently.
struct Planner<'a> {
    session: &'a Session,
    scope: &'a Scope,
    goal: Goal,
    old_revision: i64,
    report: &'a mut Report,
    plan: Plan,
    out: BufWriter<File>,
    /// Whether the scope's namespace is terminating now, so that Kubernetes may yet delete keys that are unchanged.
    is_being_emptied: bool,
    namespaces: Namespaces,
    /// Whether a lease exists, by its id.
    leases: HashMap<i64, bool>,
    /// The number of objects that were terminating before their namespace was.
    skipped_count: u64,
}

impl<'a> Planner<'a> {
    async fn new(
        session: &'a Session,
        scope: &'a Scope,
        goal: Goal,
        old_revision: i64,
        report: &'a mut Report,
    ) -> Result<Self, String> {
        let (mut plan, out) = Plan::new().map_err(temporary_file_error)?;
        plan.is_found_by_search = goal != Goal::State;

        let namespace = match scope.namespace_key() {
            Some(key) => Pages::present(session, &Keys::one(key)).next().await?,
            None => None,
        };

        Ok(Self {
            session,
            scope,
            goal,
            old_revision,
            report,
            plan,
            out,
            is_being_emptied: is_terminating(namespace.as_ref()),
            namespaces: Namespaces::default(),
            leases: HashMap::new(),
            skipped_count: 0,
        })
    }

    /// Plans one key, from its old state `then` and its present state `now`.
    async fn compare(&mut self, key: Bytes, then: Option<&KeyValue>, now: Option<&KeyValue>) -> Result<(), String> {
        self.note_namespaces(&key, then, now);
        let change = Change {
            key,
            seen: now.map_or(0, |now| now.mod_revision),
            value: then.map(|then| then.value.clone()),
            lease: then.map_or(0, |then| then.lease),
            is_returning: false,
            is_kept: false,
        };

        let is_unchanged = change.is_in_effect(now);
        let needs_no_write = is_unchanged && !self.is_being_emptied;
        if needs_no_write || !self.scope.covers(&change, now) {
            return Ok(());
        }
        if self.goal == Goal::LostKeys && !is_lost(&change, now, self.old_revision, self.report) {
            return Ok(());
        }

        // Do not restore an object that was already terminating, since Kubernetes would just finish deleting it.
        if !self.scope.terminating && is_terminating(then) {
            if is_unchanged {
                return Ok(());
            }
            match self.goal {
                Goal::Namespace => self.skipped_count += 1,
                Goal::State | Goal::LostKeys => self.report.left(&change.key, Left::Terminating),
            }
            return Ok(());
        }
        if is_unchanged {
            return self.add(&Change { is_returning: change.object().is_some(), is_kept: true, ..change });
        }

        let Some(mut change) = self.respect_leases(change, now).await? else { return Ok(()) };
        self.report.change(&change, now);
        change.is_returning = change.object().is_some_and(|object| !object.is_stored_in(now));
        self.note_affected_namespace(&change)?;
        self.add(&change)
    }

    fn note_namespaces(&mut self, key: &[u8], then: Option<&KeyValue>, now: Option<&KeyValue>) {
        if objects::folder(key) == b"namespaces" && (is_terminating(then) || is_terminating(now)) {
            self.namespaces.add_terminating(key);
        }

        if !self.plan.has_namespace
            && let Some(name) = &self.scope.namespace
        {
            self.plan.has_namespace = key.split(|byte| *byte == b'/').any(|part| part == name.as_bytes());
        }
    }

    /// Notes the namespace that `change` restores, or into which it restores an object.
    fn note_affected_namespace(&mut self, change: &Change) -> Result<(), String> {
        let namespace = match change.object() {
            Some(_) if !change.is_returning => return Ok(()),
            Some(object) if object.is_namespace() => {
                self.namespaces.add_returning_namespace(&change.key);
                return Ok(());
            }
            Some(object) => object.namespace,
            None if change.is_opaque() && change.seen == 0 => objects::folder(&change.key).to_vec(),
            None => return Ok(()),
        };

        if namespace.is_empty() {
            return Ok(());
        }
        self.namespaces.add_returning_object(&change.key, &namespace, &self.scope.keys)
    }

    /// Fails if the plan restores objects into a namespace that Kubernetes would empty again.
    async fn check_namespaces(&self) -> Result<(), String> {
        if let Some(name) = self.namespaces.find_selected_terminating().map(shown) {
            if self.scope.namespace_key().is_none() {
                return Err(format!(
                    "the namespace {name} was or is being deleted, so its objects would not stay: undo that with \
                     --namespace"
                ));
            }

            // That flag would leave the terminating Namespace object as it is.
            if self.scope.only_deleted && self.is_being_emptied {
                return Err(format!(
                    "the namespace {name} is being deleted, so its objects would not stay: undo that without \
                     --only-deleted"
                ));
            }
        }

        self.namespaces.check_unselected(self.session).await
    }

    /// Applies the rules for keys with leases. Returns the change, without its lease if that is gone, or `None` if the
    /// key is not to be written.
    async fn respect_leases(&mut self, mut change: Change, now: Option<&KeyValue>) -> Result<Option<Change>, String> {
        let lease = change.lease;
        let is_lease_gone = lease != 0 && !lease_exists(self.session, &mut self.leases, lease).await?;
        let is_lease_live = lease != 0 && !is_lease_gone;

        // A lock's key ends with the id of its lease. If we restored it after the lock's release, it would block all
        // other clients for as long as the lease lives.
        let is_released = is_lease_live && change.key.ends_with(format!("/{lease:x}").as_bytes());
        let is_held = now.is_some_and(|now| now.lease != 0 && !objects::is_event(&now.key, &now.value));
        if (is_held || is_released) && !self.scope.live_leases {
            self.report.left(&change.key, Left::LeaseLive);
            return Ok(None);
        }
        if !is_lease_gone {
            return Ok(Some(change));
        }

        if !self.scope.without_leases {
            self.report.left(&change.key, Left::LeaseGone);
            return Ok(None);
        }
        change.lease = 0;
        Ok(if change.is_in_effect(now) { None } else { Some(change) })
    }

    fn add(&mut self, change: &Change) -> Result<(), String> {
        self.plan.note(change)?;
        write_record(&mut self.out, change).map_err(temporary_file_error)
    }

    async fn finish(mut self) -> Result<Plan, String> {
        self.out.flush().map_err(temporary_file_error)?;

        if !self.scope.terminating {
            self.check_namespaces().await?;
        }
        if self.skipped_count > 0 {
            let count = self.skipped_count;
            complain(&format!("{count} objects were being deleted even before that, and are not brought back"));
        }
        Ok(self.plan)
    }
}

impl Change {
    /// Whether the key is as this change would leave it.
    pub(super) fn is_in_effect(&self, now: Option<&KeyValue>) -> bool {
        now.map(|now| (&now.value, now.lease)) == self.value.as_ref().map(|value| (value, self.lease))
    }

    /// Whether `now` holds any version of the object that this change writes, and that object has not begun terminating
    /// since.
    pub(super) fn is_same_object(&self, now: Option<&KeyValue>) -> bool {
        self.object().is_some_and(|object| object.is_stored_in(now))
    }

    /// For a value that cannot be read as an object: whether it still comes from Kubernetes.
    pub(super) fn is_opaque(&self) -> bool {
        self.value.as_ref().is_some_and(|value| objects::is_opaque(&self.key, value))
    }

    pub(super) fn object(&self) -> Option<Object> {
        Object::read(self.value.as_ref()?)
    }
}

impl Scope {
    /// The key of the namespace itself, if that is among the keys.
    pub(super) fn namespace_key(&self) -> Option<Bytes> {
        let name = self.namespace.as_ref()?;
        let is_default = self.keys == Keys::all() || self.keys.key.starts_with(KUBERNETES_PREFIX.as_bytes());
        let is_above_default = KUBERNETES_PREFIX.as_bytes().starts_with(&self.keys.key);
        // Assume that any other prefix is kube-apiserver's `--etcd-prefix`.
        let prefix = if is_default || is_above_default { KUBERNETES_PREFIX.as_bytes() } else { &self.keys.key };

        let key = [prefix.strip_suffix(b"/").unwrap_or(prefix), b"/namespaces/", name.as_bytes()].concat();
        contains(&self.keys, &key).then(|| key.into())
    }

    /// Whether the scope includes all keys of Kubernetes. Some of these are deleted all the time, so the last deletion
    /// is unlikely to be the one that the user means.
    pub(super) fn is_everything(&self) -> bool {
        let is_above_kubernetes = !self.keys.end.is_empty() && KUBERNETES_PREFIX.as_bytes().starts_with(&self.keys.key);
        self.namespace.is_none() && (self.keys == Keys::all() || is_above_kubernetes)
    }

    /// The key of the one thing that the user has named: a namespace, or a single key.
    pub(super) fn subject(&self) -> Option<Bytes> {
        self.namespace_key().or_else(|| self.keys.end.is_empty().then(|| self.keys.key.clone()))
    }

    /// Whether `--only-deleted` and `--namespace` allow a change.
    fn covers(&self, change: &Change, now: Option<&KeyValue>) -> bool {
        if self.only_deleted && now.is_some() {
            return false;
        }
        let Some(namespace) = &self.namespace else { return true };

        let value = change.value.as_deref().or(now.map(|now| &now.value[..])).unwrap_or_default();
        objects::is_in(namespace, &change.key, value)
    }
}

fn is_terminating(record: Option<&KeyValue>) -> bool {
    record.is_some_and(|record| objects::is_terminating(&record.value))
}

/// Whether a key of the old state is gone or terminating `now`. If the key was created again with other contents,
/// reports that it is left alone.
fn is_lost(change: &Change, now: Option<&KeyValue>, old_revision: i64, report: &mut Report) -> bool {
    let Some(present) = now.filter(|_| !is_terminating(now)) else { return change.value.is_some() };

    let is_back = change.is_in_effect(now) || change.is_same_object(now);
    if change.value.is_some() && present.create_revision > old_revision && !is_back {
        report.left(&change.key, Left::CreatedAgain);
    }
    false
}

async fn lease_exists(session: &Session, known: &mut HashMap<i64, bool>, id: i64) -> Result<bool, String> {
    if let Some(exists) = known.get(&id) {
        return Ok(*exists);
    }

    let lease = retried(session, async || session.client.lease_time_to_live(id, false).await).await;
    let exists = lease.map_err(|error| format!("read lease {id:016x}: {}", session.error_message(&error)))?.ttl >= 0;

    if known.len() == UNDO_LEASES_MAX {
        known.clear();
    }
    known.insert(id, exists);
    Ok(exists)
}

/// Writes a protobuf message, prefixed with its length.
pub(super) fn write_record(out: &mut impl Write, record: &impl Message) -> io::Result<()> {
    out.write_all(&[&(record.encoded_len() as u64).to_le_bytes()[..], &record.encode_to_vec()].concat())
}

/// Reads a message that [`write_record`] has written.
pub(super) fn read_record<T: Message + Default>(from: &mut impl Read) -> io::Result<T> {
    let mut length = [0; 8];
    from.read_exact(&mut length)?;
    let length = u64::from_le_bytes(length);

    let mut bytes = Vec::new();
    if from.take(length).read_to_end(&mut bytes)? as u64 != length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(T::decode(Bytes::from(bytes))?)
}

fn temporary_file_error(error: io::Error) -> String {
    format!("keep the plan in a temporary file (TMPDIR): {error}")
}
