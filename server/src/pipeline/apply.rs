//! The apply stage: it applies committed entries to the state.
//!
//! The core decides what each entry does. This stage does the work around the core, for one batch of entries at a time:
//!
//! 1. It waits for memory, and loads the values that the entries need from the database.
//! 2. It applies each entry under the state's write lock.
//! 3. It publishes the progress, and wakes the watches and the keeper.
//! 4. It notifies the driver, and then answers the clients. So a client learns of its write only after every part of
//!    the member has.

use crate::auth::Authenticator;
use crate::failpoint::failpoint;
use crate::limits::FAST_PATH_BYTES_MAX;
use crate::pipeline::driver::{Committed, DriverHandle};
use crate::pipeline::fast_path;
use crate::pipeline::pending::Pending;
use crate::pipeline::stage::{Next, Worker};
use crate::pipeline::write_rates::Rates;
use crate::storage::store::Database;
use crate::telemetry::gauges;
use crate::telemetry::metrics::Metrics;
use crate::watch::Watches;
use mechi_core::apply::state::State;
use mechi_core::apply::{self, AnswerTo, Outcomes, cold_values};
use mechi_core::command;
use mechi_core::input::Input;
use mechi_core::lease::LeaseEvent;
use mechi_core::limits::APPLY_BACKLOG_BYTES_MAX;
use mechi_core::outcome::Fatal;
use mechi_core::store::Prefetched;
use mechi_core::types::Index;
use mechi_core::types::entry::{Entry, EntryKind};
use mechi_proto::etcdserverpb::AlarmType;
use parking_lot::RwLock;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// How long apply waits for memory before it takes the next entries anyway. The wait is meant to slow writes down, but
/// must not make clients time out or leases expire.
const MEMORY_WAIT: Duration = Duration::from_millis(500);

/// Apply waits at most [`MEMORY_WAIT`] in total for this many bytes of entries, so a full backlog takes about eight
/// such waits. If every batch could use the full wait, the writes of many clients would time out.
const MEMORY_WAIT_BYTES: usize = APPLY_BACKLOG_BYTES_MAX / 8;

/// The progress of this member, readable without a lock.
#[derive(Debug, Default)]
pub struct Progress {
    /// The newest entry known to be committed.
    pub committed_index: AtomicU64,
    /// The term of the last entry in the newest batch that apply has started on.
    pub committed_term: AtomicU64,
    /// The newest applied entry.
    pub applied_index: AtomicU64,
    /// The store's revision.
    pub revision: AtomicI64,
    /// The auth revision while permissions are enforced, else 0.
    pub auth_revision: AtomicU64,
    /// The live bytes after the newest applied entry.
    pub live_bytes: AtomicU64,
    /// Whether any member's NOSPACE is raised.
    pub is_out_of_space: AtomicBool,
    /// The member's quota in live bytes; 0 if it has none.
    pub quota: AtomicU64,
    /// Notified when puts or new leases were applied, and the live bytes are above the quota.
    pub quota_exceeded: Notify,
    /// The write rates of quota rules.
    pub rates: Rates,
}

impl Progress {
    /// Starts at the progress of `state`.
    pub fn at(state: &State) -> Self {
        Self {
            committed_index: state.applied_index.into(),
            committed_term: state.applied_term.into(),
            applied_index: state.applied_index.into(),
            revision: state.mvcc.revision().into(),
            auth_revision: state.auth.enforced_revision().into(),
            live_bytes: state.mvcc.live_bytes().into(),
            is_out_of_space: state.alarms.is_raised(AlarmType::Nospace).into(),
            ..Self::default()
        }
    }

    /// Returns the term for the header of a response. It is never lower than the term of an applied entry.
    ///
    /// The driver's published term alone could be lower, because the driver may pass entries to apply before it
    /// publishes their term.
    pub fn term(&self, driver: &DriverHandle) -> u64 {
        driver.role().term.max(self.committed_term.load(Ordering::Relaxed))
    }

    /// Notifies `quota_exceeded` if puts or new leases have left the live bytes above the quota. Deletes and
    /// compactions write a little too, but must raise no alarm.
    fn check_quota(&self, outcomes: &Outcomes, live_bytes: u64) {
        let quota = self.quota.load(Ordering::Relaxed);
        if quota == 0 || live_bytes <= quota {
            return;
        }

        let has_new_lease = outcomes.lease_events.iter().any(|event| matches!(event, LeaseEvent::Granted { .. }));
        if outcomes.counts.puts > 0 || has_new_lease {
            self.quota_exceeded.notify_one();
        }
    }
}

/// See [`Applier::applied`].
pub type OnApplied = Box<dyn Fn(&Entry, &State) + Send>;

/// The worker of the apply stage.
pub struct Applier {
    /// The replicated state.
    pub state: Arc<RwLock<State>>,
    /// The database, which provides the values that were evicted from memory.
    pub values: Arc<Database>,
    /// This member and its boot. Only the commands that were proposed in this boot are answered.
    pub answer: AnswerTo,
    /// The waiting clients.
    pub pending: Pending,
    /// The driver, which is told of applied entries before their clients are.
    pub driver: DriverHandle,
    /// Where the stage publishes its progress.
    pub progress: Arc<Progress>,
    /// Blocks while memory is far above its budget, at most for the given time.
    pub wait_for_memory: Box<dyn Fn(Duration) + Send>,
    /// Whether `wait_for_memory` would return at once.
    pub has_memory: Box<dyn Fn(&State) -> bool + Send>,
    /// Tells the keeper of applied entries, and whether one of them was a compaction.
    pub tell_keeper: Box<dyn Fn(bool) + Send>,
    /// The watch hub.
    pub watches: Watches,
    /// The authenticator, which is told of granted and revoked tokens before the clients get their responses.
    pub authenticator: Arc<Authenticator>,
    /// Called after the member list has changed. It must not block.
    pub members_changed: Box<dyn Fn(&State) + Send>,
    /// Called with each entry and the resulting state, for backups. It must not block.
    pub applied: OnApplied,
    /// Counts entries and their outcomes.
    pub metrics: Arc<Metrics>,
    /// Stops the member when its state can no longer be trusted; called before any reader sees that state.
    pub fatal: Arc<dyn Fn(&Fatal) + Send + Sync>,
}

impl Worker<Committed> for Applier {
    /// The stage ends after [`Committed::Stop`], or at an entry that cannot be applied.
    fn turn(&mut self, committed: &mut Vec<Committed>) -> Next {
        let mut memory_wait_left = MEMORY_WAIT;
        let mut bytes_since_refill = 0;

        for batch in committed.drain(..) {
            let Committed::Entries(entries) = batch else { return Next::Never };
            if self.apply_batch(&entries, &mut memory_wait_left).is_err() {
                return Next::Never;
            }

            bytes_since_refill += data_bytes(&entries);
            if bytes_since_refill >= MEMORY_WAIT_BYTES {
                memory_wait_left = MEMORY_WAIT;
                bytes_since_refill = 0;
            }
        }
        Next::Message
    }

    /// A turn is brief if it applies only a few single-key writes, and does not have to wait for the state's lock, for
    /// memory or for the database.
    fn is_brief(&self, committed: &[Committed]) -> bool {
        let [Committed::Entries(entries)] = committed else { return false };
        if data_bytes(entries) > FAST_PATH_BYTES_MAX || self.state.is_locked() {
            return false;
        }
        if !entries.iter().all(writes_single_keys) {
            return false;
        }

        let Some(state) = self.state.try_read() else { return false };
        (self.has_memory)(&state) && cold_values::of_entries(&state, entries, self.answer.member).is_empty()
    }
}

/// Values that were copied from the state after a batch, while its lock was still held.
#[derive(Default)]
struct StateSummary {
    revision: i64,
    auth_revision: u64,
    live_bytes: u64,
}

impl Applier {
    /// Applies entries, and then reports them all at once. It deducts its wait for memory from `memory_wait_left`.
    ///
    /// # Errors
    ///
    /// The state can no longer be trusted. [`Self::fatal`] has been called with the error.
    fn apply_batch(&self, entries: &[Entry], memory_wait_left: &mut Duration) -> Result<(), Fatal> {
        let Some(last) = entries.last() else { return Ok(()) };
        self.progress.committed_index.fetch_max(last.index, Ordering::Relaxed);
        self.progress.committed_term.store(last.term, Ordering::Relaxed);

        // Wait for memory and load evicted values before taking the write lock. The fast path skips this: it must not
        // block, and `is_brief` has checked that its entries need neither.
        let mut cold_revisions = Vec::new();
        if !fast_path::is_current() {
            let began = Instant::now();
            (self.wait_for_memory)(*memory_wait_left);
            *memory_wait_left = memory_wait_left.saturating_sub(began.elapsed());
            cold_revisions = cold_values::of_entries(&self.state.read(), entries, self.answer.member);
        }
        let values = Prefetched::new(&*self.values, &cold_revisions).inspect_err(|fatal| (self.fatal)(fatal))?;

        failpoint!("apply_before");
        let mut outcomes = Outcomes::default();
        let began = Instant::now();
        let summary = self.apply_entries(entries, &values, &mut outcomes)?;
        failpoint!("apply_after");
        failpoint!(
            if outcomes.lease_events.iter().any(|event| matches!(event, LeaseEvent::Revoked { .. })),
            "lease_before_revoke"
        );
        failpoint!(
            if outcomes.lease_events.iter().any(|event| matches!(event, LeaseEvent::Checkpointed { .. })),
            "lease_before_checkpoint"
        );
        failpoint!(if outcomes.compaction.is_some(), "compact_after_mark");

        self.publish(last.index, &summary, &mut outcomes);
        gauges::outcomes(&self.metrics, &outcomes, began.elapsed().as_secs_f64());
        self.report_cluster_changes(&outcomes);
        self.respond(last.index, outcomes);
        Ok(())
    }

    /// Changes the state. It takes the write lock for one entry at a time, so that readers can run in between.
    fn apply_entries(
        &self,
        entries: &[Entry],
        values: &Prefetched<'_>,
        outcomes: &mut Outcomes,
    ) -> Result<StateSummary, Fatal> {
        let mut summary = StateSummary::default();
        for entry in entries {
            failpoint!(if entry.index > entries[0].index, "apply_mid_batch");
            let began = Instant::now();
            let mut state = self.state.write();
            let first_new_revision = state.mvcc.revision() + 1;

            // A failure is reported under the lock, before any reader can see the half-changed state.
            let applied = apply::apply(&mut state, entry, self.answer, values, outcomes);
            applied.inspect_err(|fatal| (self.fatal)(fatal))?;
            (self.applied)(entry, &state);

            summary = StateSummary {
                revision: state.mvcc.revision(),
                auth_revision: state.auth.enforced_revision(),
                live_bytes: state.mvcc.live_bytes(),
            };
            self.progress.live_bytes.store(summary.live_bytes, Ordering::Relaxed);
            self.progress.is_out_of_space.store(state.alarms.is_raised(AlarmType::Nospace), Ordering::Relaxed);
            gauges::entry(&self.metrics, &state.mvcc, first_new_revision, began.elapsed().as_secs_f64());
        }
        Ok(summary)
    }

    /// Updates [`Progress`], and notifies the quotas, the watches and the keeper of the new state.
    fn publish(&self, applied_index: Index, summary: &StateSummary, outcomes: &mut Outcomes) {
        let progress = &self.progress;
        progress.revision.fetch_max(summary.revision, Ordering::Relaxed);
        self.authenticator.tokens.apply(&outcomes.token_events);
        let old_auth_revision = progress.auth_revision.swap(summary.auth_revision, Ordering::Relaxed);
        // A thread that sees this index also sees the tokens that were granted up to it.
        progress.applied_index.fetch_max(applied_index, Ordering::Release);

        progress.check_quota(outcomes, summary.live_bytes);
        if !outcomes.quota_events.is_empty() {
            progress.rates.applied(std::mem::take(&mut outcomes.quota_events), &self.metrics);
        }

        if let Some(revisions) = &outcomes.revisions {
            self.watches.advance(*revisions.end());
        }
        let have_permissions_changed = old_auth_revision != summary.auth_revision;
        let has_compacted = outcomes.compaction.is_some();
        if have_permissions_changed || has_compacted {
            self.watches.wake();
        }

        (self.tell_keeper)(has_compacted);
    }

    /// Reports a new feature level, and a change of the members.
    fn report_cluster_changes(&self, outcomes: &Outcomes) {
        if let Some(feature_level) = outcomes.feature_level {
            if outcomes.is_downgrade {
                tracing::info!(feature_level, "the feature level is lowered for a downgrade");
                self.driver.feed(Input::Downgraded(feature_level));
            } else {
                tracing::info!(
                    feature_level,
                    "all members support this feature level, it is in use now: older versions can no longer start"
                );
                self.driver.feed(Input::FeatureLevel(feature_level));
            }
        }

        if outcomes.members_changed {
            (self.members_changed)(&self.state.read());
        }
    }

    /// Tells the driver and then the clients. The order matters, because a client may renew its new lease at once.
    fn respond(&self, index: Index, outcomes: Outcomes) {
        let Outcomes { lease_events, digests, conf_changes, answers, .. } = outcomes;
        self.driver.feed(Input::Applied { index, lease_events, digests, conf_changes });

        if !answers.is_empty() {
            fast_path::note_woken_task();
        }
        self.pending.answer(answers);
    }
}

fn data_bytes(entries: &[Entry]) -> usize {
    entries.iter().map(|entry| entry.data.len()).sum()
}

fn writes_single_keys(entry: &Entry) -> bool {
    entry.kind == EntryKind::Normal && command::writes_single_keys(&entry.data)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use mechi_core::apply::Counts;

    #[test]
    fn only_growth_above_the_quota_notifies() {
        let puts = |puts| Outcomes { counts: Counts { puts, ..Counts::default() }, ..Outcomes::default() };
        let progress = Progress::default();
        let told = |out: &Outcomes, live| {
            progress.check_quota(out, live);
            progress.quota_exceeded.notified().now_or_never().is_some()
        };
        assert!(!told(&puts(1), u64::MAX), "there is no quota");
        progress.quota.store(100, Ordering::Relaxed);
        assert!(!told(&puts(1), 100));
        assert!(told(&puts(1), 101));
        assert!(!told(&puts(0), 101), "a deletion");
        let granted = LeaseEvent::Granted { id: Default::default(), ttl: 1, grant_index: 1 };
        assert!(told(&Outcomes { lease_events: vec![granted], ..Outcomes::default() }, 101));
    }
}
