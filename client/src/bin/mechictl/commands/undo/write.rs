//! Writes changes in transactions that succeed only if no key has changed since it was compared.
//!
//! These conditions, the *guards*, make it safe to resend a transaction. A transaction that fails is split in half
//! repeatedly, until the key that causes the failure is isolated. That key is then *left*: reported to the user instead
//! of restored. A change is *settled* once it is written or left.

use super::journal::{Journal, Settled};
use super::objects::{self, hash};
use super::plan::Change;
use super::report::{Left, Progress, Report};
use super::source::{Pages, retried};
use crate::limits::{UNDO_RETRY_PAUSE, UNDO_TXN_BYTES_MAX, UNDO_TXN_OPS_MAX};
use crate::output::complain;
use crate::session::Session;
use bytes::Bytes;
use mechi_client::proto::mvccpb::KeyValue;
use mechi_client::{Code, Compare, Delete, Error, Get, Keys, Kind, Put, Txn};
use prost::Message;
use std::collections::{HashSet, VecDeque};

/// Gathers changes into transactions.
pub(super) struct Writer<'a> {
    session: &'a Session,
    pub(super) report: &'a mut Report,
    journal: &'a mut Journal,
    /// The number of changes that an earlier, interrupted run has settled, counted in the order in which they are
    /// written.
    earlier_settled_count: u64,
    /// The hashed keys of the objects that an earlier run gave up on.
    earlier_left: HashSet<u64>,
    /// The number of changes that [`Writer::write_all`] has processed so far.
    position: u64,
    /// The position of each pending change, for the journal.
    positions: VecDeque<u64>,
    /// The keys of the objects that were left since the journal's last record.
    unjournaled_left: Vec<Bytes>,
    /// Set while the caller makes follow-up writes, which it counts and verifies itself. A failed guard is then not
    /// reported, since the caller reads the key again, and no progress is journaled.
    pub(super) is_amending: bool,
    /// The hashed keys of the objects of Kubernetes that were not written.
    left: HashSet<u64>,
    pending: Vec<Change>,
    pending_bytes: usize,
    /// The bounds of a transaction. Both shrink if the server's limits turn out to be lower.
    ops_max: usize,
    bytes_max: usize,
    progress: Progress,
    is_throttled: bool,
}

/// What became of the changes of one transaction.
enum Outcome {
    Written,
    /// The transaction had one change, which is not written.
    Left(Left),
    /// The transaction had several changes, and none is written. They must be tried in parts.
    Split,
}

impl<'a> Writer<'a> {
    pub(super) fn new(session: &'a Session, report: &'a mut Report, journal: &'a mut Journal) -> Self {
        let Settled { changes, left, .. } = journal.earlier.take().unwrap_or_default();
        Self {
            session,
            report,
            journal,
            earlier_settled_count: changes,
            earlier_left: left.iter().map(|key| hash(key)).collect(),
            position: 0,
            positions: VecDeque::new(),
            unjournaled_left: Vec::new(),
            is_amending: false,
            left: HashSet::new(),
            pending: Vec::new(),
            pending_bytes: 0,
            ops_max: UNDO_TXN_OPS_MAX,
            bytes_max: UNDO_TXN_BYTES_MAX,
            progress: Progress::new(),
            is_throttled: false,
        }
    }

    /// Writes changes, which must be sorted by key. Skips changes from an earlier run that are still in effect.
    pub(super) async fn write_all(
        &mut self,
        keys: &Keys,
        changes: impl Iterator<Item = Result<Change, String>>,
    ) -> Result<(), String> {
        let mut present = Pages::present(self.session, keys);
        for change in changes {
            let change = change?;
            self.position += 1;
            if self.has_left(&change.key) {
                continue;
            }

            let was_written = self.position <= self.earlier_settled_count && !self.was_left_earlier(&change.key);
            if was_written {
                let now = present.find(&change.key).await?;
                // Controllers may have modified a restored object since, so accept any version with the same uid.
                if change.is_in_effect(now.as_ref()) || change.is_same_object(now.as_ref()) {
                    self.report.written += 1;
                    continue;
                }
            }

            self.positions.push_back(self.position);
            self.push(change).await?;
        }
        self.flush().await
    }

    fn was_left_earlier(&self, key: &[u8]) -> bool {
        self.earlier_left.contains(&hash(key))
    }

    /// Whether this process has given up on the object with this key.
    pub(super) fn has_left(&self, key: &[u8]) -> bool {
        self.left.contains(&hash(key))
    }

    /// Adds a change to the next transaction. Writes the pending ones first if it would not fit.
    pub(super) async fn push(&mut self, change: Change) -> Result<(), String> {
        if self.pending.len() >= self.ops_max || self.pending_bytes + bytes(&change) > self.bytes_max {
            self.flush().await?;
        }

        self.pending_bytes += bytes(&change);
        self.pending.push(change);
        Ok(())
    }

    /// Writes the pending changes, in their order.
    pub(super) async fn flush(&mut self) -> Result<(), String> {
        let pending = std::mem::take(&mut self.pending);
        self.pending_bytes = 0;
        if pending.is_empty() {
            return Ok(());
        }

        // A stack, with the next part on top.
        let mut parts = vec![&pending[..]];
        while let Some(part) = parts.pop() {
            let outcome = self.write(part).await.map_err(|error| self.session.error_message(&error))?;
            match outcome {
                Outcome::Written => self.settle(part, None)?,
                Outcome::Left(why) => self.settle(part, Some(why))?,
                Outcome::Split => {
                    let (first, second) = part.split_at(part.len() / 2);
                    parts.extend([second, first]);
                }
            }

            let report = &self.report;
            self.progress.show(|| format!("undid {} of {} keys", report.written, report.changes()));
        }
        Ok(())
    }

    /// Records the outcome of `changes` in the report and the journal. If `left` is set, there is exactly one change,
    /// and it was not written.
    fn settle(&mut self, changes: &[Change], left: Option<Left>) -> Result<(), String> {
        if left.is_none() && changes.iter().any(|change| change.value.is_none()) {
            self.journal.note(&Settled { deleted_at: self.report.revision, ..Settled::default() })?;
        }

        if self.is_amending {
            // The caller has already counted the change as written, so correct that if it failed. A key that has merely
            // changed is not reported, since the caller reads it again.
            if let Some(why) = left.filter(|why| *why != Left::Changed) {
                self.uncount_and_leave(&changes[0], why)?;
            }
            return Ok(());
        }

        match left {
            None => self.report.written += changes.len() as u64,
            Some(why) => self.leave(&changes[0], why)?,
        }

        let settled_count = self.positions.drain(..changes.len()).next_back().unwrap_or(0);
        self.journal.note(&Settled {
            changes: settled_count,
            left: std::mem::take(&mut self.unjournaled_left),
            deleted_at: 0,
        })
    }

    /// Reports a key that is not written.
    pub(super) fn leave(&mut self, change: &Change, why: Left) -> Result<(), String> {
        if change.value.as_deref().is_some_and(objects::is_object) {
            self.left.insert(hash(&change.key));
            self.unjournaled_left.push(change.key.clone());
        }
        self.report.left(&change.key, change.value.as_ref(), why)
    }

    /// Reports a key as left after it was already counted as written, and corrects the count.
    pub(super) fn uncount_and_leave(&mut self, change: &Change, why: Left) -> Result<(), String> {
        // A kept key already had its old value when the plan was made, so it was never counted as written.
        if !change.is_kept {
            self.report.written = self.report.written.saturating_sub(1);
        }
        self.left.insert(hash(&change.key));
        self.report.left(&change.key, change.value.as_ref(), why)
    }

    async fn write(&mut self, changes: &[Change]) -> Result<Outcome, Error> {
        match changes {
            [change] => self.write_one(change).await,
            several => self.write_several(several).await,
        }
    }

    async fn write_one(&mut self, change: &Change) -> Result<Outcome, Error> {
        match self.write_guarded(std::slice::from_ref(change)).await {
            Ok(true) => Ok(Outcome::Written),
            Ok(false) => {
                let now = self.read(change, 0).await?;
                Ok(after_failed_guard(change, now.as_ref()))
            }
            Err(error) if error.kind() == Kind::LeaseNotFound => Ok(Outcome::Left(Left::LeaseGone)),
            Err(error) if is_too_large(&error) => self.write_oversized(change).await,
            Err(error) => Err(error),
        }
    }

    async fn write_several(&mut self, changes: &[Change]) -> Result<Outcome, Error> {
        let error = match self.write_guarded(changes).await {
            Ok(true) => return Ok(Outcome::Written),
            Ok(false) => return Ok(Outcome::Split),
            Err(error) => error,
        };

        match error.kind() {
            Kind::LeaseNotFound => {}
            Kind::TooManyOps => self.ops_max = changes.len() / 2,
            _ if is_too_large(&error) => self.bytes_max = changes.iter().map(bytes).sum::<usize>() / 2,
            _ => return Err(error),
        }
        Ok(Outcome::Split)
    }

    /// Writes changes in one transaction, if no key has changed. Returns whether the guards held.
    async fn write_guarded(&mut self, changes: &[Change]) -> Result<bool, Error> {
        let mut txn = Txn::new();
        for Change { key, seen, value, lease, .. } in changes.iter().cloned() {
            txn = txn.when(Compare::mod_revision(key.clone()).equal(seen));
            txn = match value {
                Some(value) => txn.and_then(Put::new(key, value).lease(lease)),
                None => txn.and_then(Delete::key(key)),
            };
        }

        let session = self.session;
        let response = loop {
            match retried(session, async || session.client.txn(txn.clone()).await).await {
                // Retry without a limit: the quota rule allows the write again after a while, and the user can
                // interrupt us.
                Err(error) if error.kind() == Kind::WriteRateExceeded => {
                    if !self.is_throttled {
                        self.is_throttled = true;
                        complain(&format!("going on at the rate of a quota rule: {}", session.error_message(&error)));
                    }
                    tokio::time::sleep(UNDO_RETRY_PAUSE).await;
                }
                response => break response?,
            }
        };

        if response.succeeded {
            self.report.revision = response.header.unwrap_or_default().revision;
        }
        Ok(response.succeeded)
    }

    /// Writes a change that is too large for a guarded transaction, but may fit into a plain request. Afterwards it
    /// checks in the history whether this has overwritten another client's write, and if so restores that write.
    async fn write_oversized(&mut self, change: &Change) -> Result<Outcome, Error> {
        let mod_revision = |record: &Option<KeyValue>| record.as_ref().map_or(0, |record| record.mod_revision);

        let now = self.read(change, 0).await?;
        if mod_revision(&now) != change.seen {
            return Ok(after_failed_guard(change, now.as_ref()));
        }

        let written_at = match self.write_unguarded(change).await {
            Ok(revision) => revision,
            Err(error) if is_too_large(&error) => return Ok(Outcome::Left(Left::TooLarge)),
            Err(error) if error.kind() == Kind::LeaseNotFound => return Ok(Outcome::Left(Left::LeaseGone)),
            Err(error) => return Err(error),
        };

        let overwritten = self.read(change, written_at - 1).await?;
        if mod_revision(&overwritten) == change.seen {
            return Ok(Outcome::Written);
        }

        let lease = overwritten.as_ref().map_or(0, |record| record.lease);
        let value = overwritten.map(|record| record.value);
        let put_back = Change { key: change.key.clone(), seen: written_at, value, lease, ..Change::default() };
        if let Err(error) = self.write_guarded(std::slice::from_ref(&put_back)).await {
            if !is_too_large(&error) {
                return Err(error);
            }
            self.write_unguarded(&put_back).await?;
        }
        Ok(Outcome::Left(Left::Changed))
    }

    /// Writes a change without a guard. It does not retry, which would be unsafe without one. Returns the revision of
    /// the write.
    async fn write_unguarded(&mut self, Change { key, value, lease, .. }: &Change) -> Result<i64, Error> {
        let client = &self.session.client;
        let header = match value {
            Some(value) => client.put_with(Put::new(key.clone(), value.clone()).lease(*lease)).await?.header,
            None => client.delete(key.clone()).await?.header,
        };

        self.report.revision = header.unwrap_or_default().revision;
        Ok(self.report.revision)
    }

    /// Reads the change's key at a revision; 0 is the newest.
    async fn read(&self, change: &Change, revision: i64) -> Result<Option<KeyValue>, Error> {
        let get = Get::key(change.key.clone()).revision(revision);
        let mut response = retried(self.session, async || self.session.client.get_with(get.clone()).await).await?;
        Ok(response.kvs.pop())
    }
}

/// Judges a change whose key has changed since it was compared. The cause may be an earlier attempt of this very
/// change, whose outcome was unknown.
fn after_failed_guard(change: &Change, now: Option<&KeyValue>) -> Outcome {
    // Kubernetes never reuses a uid, so if the object is back, an undo has written it. Controllers may have changed its
    // other fields since.
    let has_returned = change.is_returning && change.is_same_object(now);
    if has_returned || change.is_in_effect(now) { Outcome::Written } else { Outcome::Left(Left::Changed) }
}

/// The approximate size of a change in a transaction. The key is counted twice, since the guard repeats it.
fn bytes(change: &Change) -> usize {
    change.encoded_len() + change.key.len()
}

/// Whether the server has refused a request for its size. A request far above the limit gets gRPC's error instead of
/// etcd's.
fn is_too_large(error: &Error) -> bool {
    let exceeds_grpc_limit = error.code() == Some(Code::ResourceExhausted)
        && error.server().is_some_and(|refused| refused.message.contains("larger than max"));
    error.kind() == Kind::RequestTooLarge || exceeds_grpc_limit
}
