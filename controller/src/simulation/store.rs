//! The simulated store of a scenario, which checks the invariants at every revision and tells what is written.

use super::{State, fail};
use crate::kv::memory::Memory;
use crate::kv::{Error, Outcome, Txn};
use crate::layout::{self, STAMP, STATUS};
use crate::limits::STORY_VALUE_CHARS_MAX;
use crate::snapshot::{Change, Snapshot};
use bytes::Bytes;
use mechi_runtime::reflector::ReflectorCache as _;
use mechi_runtime::simulation::{Store, Story};
use std::sync::{Arc, Mutex};

pub(super) type Invariant = Box<dyn Fn(&State<'_>) -> bool>;

/// What the replicas have reported since the last check.
#[derive(Default)]
pub(super) struct Troubles {
    /// The text of the last failure of a reconcile.
    pub(super) last_failure: Option<String>,
    pub(super) has_new_failure: bool,
    pub(super) panic: Option<String>,
}

pub(super) struct CheckedStore {
    memory: Memory,
    pub(super) story: Story,
    /// The store at the last revision that was checked.
    pub(super) snapshot: Snapshot,
    pub(super) invariants: Vec<(String, Invariant)>,
    pub(super) troubles: Arc<Mutex<Troubles>>,
    pub(super) ignores_stamps: bool,
    /// Who has written last: a replica, or else the user.
    author: Option<usize>,
    /// When an object was last written.
    pub(super) written_ms: u64,
    /// When a reconcile last failed.
    pub(super) failed_ms: u64,
}

impl CheckedStore {
    pub(super) fn new(story: Story) -> Self {
        Self {
            memory: Memory::new(1),
            story,
            snapshot: Snapshot::default(),
            invariants: Vec::new(),
            troubles: Arc::default(),
            ignores_stamps: false,
            author: None,
            written_ms: 0,
            failed_ms: 0,
        }
    }

    pub(super) fn write_as_user(&mut self, txn: &Txn) -> Result<Outcome, Error> {
        self.author = None;
        self.memory.txn(txn)
    }

    fn check_troubles(&mut self, now_ms: u64) {
        let mut troubles = self.troubles.lock().expect("nothing panics with the lock");
        if std::mem::take(&mut troubles.has_new_failure) {
            self.failed_ms = now_ms;
        }

        let panic = troubles.panic.take();
        drop(troubles);
        if let Some(panic) = panic {
            fail(panic);
        }
    }
}

impl Store for CheckedStore {
    fn memory(&mut self) -> &mut Memory {
        &mut self.memory
    }

    fn write(&mut self, replica: usize, txn: &Txn) -> Result<Outcome, Error> {
        let stripped = self.ignores_stamps.then(|| without_stamps(txn));
        let txn = stripped.as_ref().unwrap_or(txn);
        self.author = Some(replica);
        let outcome = self.memory.txn(txn)?;

        // A lost election has only one guard, and is of no interest.
        if let Outcome::Refused { seen, .. } = &outcome
            && seen.len() > 1
            && let Some((stale, _)) = txn.guards().iter().zip(seen).find(|(guard, state)| !guard.holds(state))
        {
            let key = stale.key().escape_ascii();
            self.story.tell(|| format!("replica {replica}'s transaction is refused, since {key} has changed"));
        }
        Ok(outcome)
    }

    fn check(&mut self, now_ms: u64) {
        self.check_troubles(now_ms);

        while self.snapshot.at() < self.memory.revision() {
            let (key, end) = layout::range(self.snapshot.prefix());
            let batch = self.memory.events(&key, &end, self.snapshot.at() + 1, 1).expect("it is not compacted");
            let changes = self.snapshot.apply(batch);
            if changes.is_empty() {
                continue;
            }

            let revision = self.snapshot.at();
            self.written_ms = now_ms;
            for change in &changes {
                self.story.tell(|| match self.author {
                    Some(replica) => format!("revision {revision}: replica {replica} {}", describe(change)),
                    None => format!("revision {revision}: the user {}", describe(change)),
                });
            }

            if let Some((name, _)) = self.invariants.iter().find(|(_, holds)| !holds(&State(&self.snapshot))) {
                fail(format!("the invariant {name:?} does not hold at revision {revision}"));
            }
        }
    }
}

fn without_stamps(txn: &Txn) -> Txn {
    let is_stamp = |key: &Bytes| [STAMP, STATUS].iter().any(|stamp| key.escape_ascii().to_string().contains(stamp));
    let guards = txn.guards().iter().filter(|guard| !is_stamp(guard.key()));
    let guarded = guards.cloned().fold(Txn::new(), Txn::guard);
    txn.writes().iter().cloned().fold(guarded, Txn::write)
}

fn describe(change: &Change) -> String {
    let [_, Some(new)] = change.documents() else { return format!("removes {}", change.id) };
    let verb = if change.old.is_none() { "creates" } else { "changes" };
    let json = serde_json::to_string(new).expect("a document has only texts as keys");
    format!("{verb} {} {json:.STORY_VALUE_CHARS_MAX$}", change.id)
}
