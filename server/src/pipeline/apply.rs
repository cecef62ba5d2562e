//! The apply stage: the only writer of the state.

use crate::auth::Authenticator;
use crate::failpoint::failpoint;
use crate::limits::FAST_PATH_BYTES_MAX;
use crate::pipeline::driver::{Committed, DriverHandle};
use crate::pipeline::fast;
use crate::pipeline::pending::Pending;
use crate::pipeline::rates::Rates;
use crate::pipeline::stage::{Next, Worker};
use crate::storage::store::Database;
use crate::telemetry::gauges;
use crate::telemetry::metrics::Metrics;
use crate::watch::Watches;
use mechi_core::apply::state::State;
use mechi_core::apply::{self, AnswerTo, Outcomes, cold};
use mechi_core::command;
use mechi_core::entry::{Entry, EntryKind};
use mechi_core::input::Input;
use mechi_core::lease::LeaseEvent;
use mechi_core::limits::APPLY_BACKLOG_BYTES_MAX;
use mechi_core::outcome::Fatal;
use mechi_core::store::Prefetched;
use mechi_proto::etcdserverpb::AlarmType;
use parking_lot::RwLock;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// How long apply waits for memory before it takes the next entries anyway: writes slow down, but the wait must not
/// make clients time out or leases expire.
const ROOM_TIMEOUT: Duration = Duration::from_millis(500);

/// Queued batches share one [`ROOM_TIMEOUT`] until they reach this size, so a full backlog takes about eight timeouts.
/// With one for each batch, the writes of many clients would time out.
const ROOM_TIMEOUT_BYTES: usize = APPLY_BACKLOG_BYTES_MAX / 8;

/// The progress of this member, readable without a lock.
#[derive(Debug, Default)]
pub struct Progress {
    /// The newest entry known to be committed.
    pub committed_index: AtomicU64,
    /// The term of the newest entry that apply has begun with.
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
    /// Notified when growth was applied and the live bytes are above the quota.
    pub outgrown: Notify,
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
            auth_revision: state.auth.enforced().into(),
            live_bytes: state.mvcc.live_bytes().into(),
            is_out_of_space: state.alarms.raised(AlarmType::Nospace).into(),
            ..Self::default()
        }
    }

    /// The term for the header of an answer. It is not older than any applied entry, although the driver may hand entries
    /// to apply before it shows their term.
    pub fn term(&self, driver: &DriverHandle) -> u64 {
        driver.role().term.max(self.committed_term.load(Ordering::Relaxed))
    }

    /// Compares the live bytes with the quota after entries with puts or new leases. Deletes and compactions, which
    /// write a little too, raise no alarm.
    fn check_quota(&self, out: &Outcomes, live: u64) {
        let quota = self.quota.load(Ordering::Relaxed);
        let grew = || out.counts.puts > 0 || tells(out, |event| matches!(event, LeaseEvent::Granted { .. }));
        if quota > 0 && live > quota && grew() {
            self.outgrown.notify_one();
        }
    }
}

/// See [`Applier::applied`].
pub type OnApplied = Box<dyn Fn(&Entry, &State) + Send>;

/// What the apply thread works with.
pub struct Applier {
    /// The replicated state.
    pub state: Arc<RwLock<State>>,
    /// The values that have left memory.
    pub values: Arc<Database>,
    /// This member and boot, whose clients' commands are answered.
    pub answer: AnswerTo,
    /// The waiting clients.
    pub pending: Pending,
    /// The driver, which hears of applied entries before their clients do.
    pub driver: DriverHandle,
    /// Shows how far this member is.
    pub progress: Arc<Progress>,
    /// Blocks while memory is far above its budget, at most for the given time.
    pub wait_for_memory: Box<dyn Fn(Duration) + Send>,
    /// Whether memory is within that bound.
    pub has_memory: Box<dyn Fn(&State) -> bool + Send>,
    /// Tells the keeper of applied entries, and whether one of them was a compaction.
    pub tell_keeper: Box<dyn Fn(bool) + Send>,
    /// The watch hub.
    pub watches: Watches,
    /// Learns of granted and void tokens before their clients do.
    pub authenticator: Arc<Authenticator>,
    /// Learns of changes of the members; must not block.
    pub members_changed: Box<dyn Fn(&State) + Send>,
    /// Gets each entry with the state after it, for backups; must not block.
    pub applied: OnApplied,
    /// Counts entries and their outcomes.
    pub metrics: Arc<Metrics>,
    /// Stops the member when its state can no longer be trusted; called before any reader sees that state.
    pub fatal: Arc<dyn Fn(&Fatal) + Send + Sync>,
}

impl Worker<Committed> for Applier {
    /// The stage ends after [`Committed::Stop`], or at an entry that cannot be applied.
    fn turn(&mut self, committed: &mut Vec<Committed>) -> Next {
        let (mut timeout, mut bytes) = (ROOM_TIMEOUT, 0);
        for batch in committed.drain(..) {
            let Committed::Entries(entries) = batch else { return Next::Never };
            if self.apply(&entries, &mut timeout).is_err() {
                return Next::Never;
            }
            bytes += entries.iter().map(|entry| entry.data.len()).sum::<usize>();
            if bytes >= ROOM_TIMEOUT_BYTES {
                (timeout, bytes) = (ROOM_TIMEOUT, 0);
            }
        }
        Next::Message
    }

    /// A few writes of single keys are brief, unless they may have to wait for the database, for memory or for a reader.
    fn is_brief(&self, committed: &[Committed]) -> bool {
        let [Committed::Entries(entries)] = committed else { return false };
        entries.iter().map(|entry| entry.data.len()).sum::<usize>() <= FAST_PATH_BYTES_MAX
            && !self.state.is_locked()
            && entries.iter().all(|entry| entry.kind == EntryKind::Normal && command::writes_single_keys(&entry.data))
            && self.state.try_read().is_some_and(|state| {
                (self.has_memory)(&state) && cold::of_entries(&state.mvcc, entries, self.answer.member).is_empty()
            })
    }
}

impl Applier {
    /// Applies entries, holding the lock for one at a time, and then reports them all at once. Deducts its wait for memory
    /// from `timeout`.
    fn apply(&self, entries: &[Entry], timeout: &mut Duration) -> Result<(), Fatal> {
        let Some(last) = entries.last() else { return Ok(()) };
        self.progress.committed_index.fetch_max(last.index, Ordering::Relaxed);
        self.progress.committed_term.store(last.term, Ordering::Relaxed);
        // The fast path must not wait, and takes only entries that need neither memory nor the database.
        let mut cold = Vec::new();
        if !fast::is_current() {
            let began = Instant::now();
            (self.wait_for_memory)(*timeout);
            *timeout = timeout.saturating_sub(began.elapsed());
            cold = cold::of_entries(&self.state.read().mvcc, entries, self.answer.member);
        }
        let values = Prefetched::new(&*self.values, &cold).inspect_err(|fatal| (self.fatal)(fatal))?;
        failpoint!("apply_before");
        let mut out = Outcomes::default();
        let (mut revision, mut auth_revision, mut live) = (0, 0, 0);
        let batch_began = Instant::now();
        for entry in entries {
            failpoint!(if entry.index > entries[0].index, "apply_mid_batch");
            let began = Instant::now();
            let mut state = self.state.write();
            let before = state.mvcc.revision();
            let applied = apply::apply(&mut state, entry, self.answer, &values, &mut out);
            applied.inspect_err(|fatal| (self.fatal)(fatal))?;
            (self.applied)(entry, &state);
            (revision, auth_revision, live) = (state.mvcc.revision(), state.auth.enforced(), state.mvcc.live_bytes());
            self.progress.live_bytes.store(live, Ordering::Relaxed);
            self.progress.is_out_of_space.store(state.alarms.raised(AlarmType::Nospace), Ordering::Relaxed);
            gauges::entry(&self.metrics, &state.mvcc, before + 1, began.elapsed().as_secs_f64());
        }
        failpoint!("apply_after");
        failpoint!(if tells(&out, |event| matches!(event, LeaseEvent::Revoked { .. })), "lease_before_revoke");
        failpoint!(if tells(&out, |event| matches!(event, LeaseEvent::Checkpointed { .. })), "lease_before_checkpoint");
        failpoint!(if out.compaction.is_some(), "compact_after_mark");
        self.progress.revision.fetch_max(revision, Ordering::Relaxed);
        self.authenticator.tokens.apply(&out.token_events);
        let permissions_changed = self.progress.auth_revision.swap(auth_revision, Ordering::Relaxed) != auth_revision;
        // A thread that sees this index also sees the tokens that were granted up to it.
        self.progress.applied_index.fetch_max(last.index, Ordering::Release);
        self.progress.check_quota(&out, live);
        if !out.quota_events.is_empty() {
            self.progress.rates.applied(std::mem::take(&mut out.quota_events), &self.metrics);
        }
        if let Some(revisions) = &out.revisions {
            self.watches.advance(*revisions.end());
        }
        if permissions_changed || out.compaction.is_some() {
            self.watches.wake();
        }
        (self.tell_keeper)(out.compaction.is_some());
        gauges::outcomes(&self.metrics, &out, batch_began.elapsed().as_secs_f64());
        let Outcomes { lease_events, digests, conf_changes, members_changed, feature_level, answers, .. } = out;
        if let Some(level) = feature_level.filter(|_| out.is_downgrade) {
            tracing::info!(feature_level = level, "the feature level is lowered for a downgrade");
            self.driver.feed(Input::Downgraded(level));
        } else if let Some(level) = feature_level {
            tracing::info!(
                feature_level = level,
                "all members support this feature level, it is in use now: older versions can no longer start"
            );
            self.driver.feed(Input::FeatureLevel(level));
        }
        if members_changed {
            (self.members_changed)(&self.state.read());
        }
        // Notify the driver before the clients: a client may renew its new lease at once.
        self.driver.feed(Input::Applied { index: last.index, lease_events, digests, conf_changes });
        if !answers.is_empty() {
            fast::note_wake();
        }
        self.pending.answer(answers);
        Ok(())
    }
}

fn tells(out: &Outcomes, what: impl Fn(&LeaseEvent) -> bool) -> bool {
    out.lease_events.iter().any(what)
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
            progress.outgrown.notified().now_or_never().is_some()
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
