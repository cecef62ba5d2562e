//! Writes changes in transactions that succeed only if no key has changed since it was compared.
//!
//! The guards make it safe to send one again. A transaction that fails is halved until the key that causes it is alone.

use super::journal::{Journal, Settled};
use super::objects::hash;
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
    /// What an earlier process has settled: the number of changes, and the hashed keys of the objects that it has left.
    earlier: (u64, HashSet<u64>),
    /// The number of changes so far, in the order of their writes, and that number after each pending one.
    position: u64,
    positions: VecDeque<u64>,
    /// The objects that were left since the journal's last record.
    unnoted: Vec<Bytes>,
    /// Whether the caller counts the changes, and reads their keys again: a guard that fails is then no verdict.
    pub(super) is_amending: bool,
    /// The hashed keys of the objects of Kubernetes that were not written.
    pub(super) left: HashSet<u64>,
    pending: Vec<Change>,
    pending_bytes: usize,
    /// Both shrink if the server's limits are lower.
    ops_max: usize,
    bytes_max: usize,
    progress: Progress,
    is_throttled: bool,
}

impl<'a> Writer<'a> {
    pub(super) fn new(session: &'a Session, report: &'a mut Report, journal: &'a mut Journal) -> Self {
        let Settled { changes, left } = journal.earlier.take().unwrap_or_default();
        Self {
            session,
            report,
            journal,
            earlier: (changes, left.iter().map(|key| hash(key)).collect()),
            position: 0,
            positions: VecDeque::new(),
            unnoted: Vec::new(),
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

    /// Writes changes that ascend by their keys, except those that an earlier process has written and that still hold.
    pub(super) async fn write_all(
        &mut self,
        keys: &Keys,
        changes: impl Iterator<Item = Result<Change, String>>,
    ) -> Result<(), String> {
        let mut present = Pages::new(self.session, keys, 0);
        for change in changes {
            let change = change?;
            self.position += 1;
            if self.position <= self.earlier.0 && !self.earlier.1.contains(&hash(&change.key)) {
                let now = present.find(&change.key).await?;
                // Controllers go on changing an object.
                if change.is_done(now.as_ref()) || change.object().is_some_and(|object| object.is(now.as_ref())) {
                    self.report.written += 1;
                    continue;
                }
            }
            self.positions.push_back(self.position);
            self.push(change).await?;
        }
        self.flush().await
    }

    pub(super) async fn push(&mut self, change: Change) -> Result<(), String> {
        if self.pending.len() >= self.ops_max || self.pending_bytes + bytes(&change) > self.bytes_max {
            self.flush().await?;
        }
        self.pending_bytes += bytes(&change);
        self.pending.push(change);
        Ok(())
    }

    /// Writes the pending changes.
    pub(super) async fn flush(&mut self) -> Result<(), String> {
        let pending = std::mem::take(&mut self.pending);
        self.pending_bytes = 0;
        let mut parts = vec![&pending[..]];
        while let Some(part) = parts.pop().filter(|part| !part.is_empty()) {
            let is_settled = self.write(part).await.map_err(|error| self.session.words(&error))?;
            if !is_settled {
                let (first, second) = part.split_at(part.len() / 2);
                parts.extend([second, first]);
            } else if !self.is_amending {
                let changes = self.positions.drain(..part.len()).next_back().unwrap_or(0);
                self.journal.note(&Settled { changes, left: std::mem::take(&mut self.unnoted) })?;
            }
            let report = &self.report;
            self.progress.show(|| format!("undid {} of {} keys", report.written, report.changes()));
        }
        Ok(())
    }

    /// Reports a key as left that was counted as written.
    pub(super) fn take_back(&mut self, change: &Change, why: Left) {
        self.report.written = self.report.written.saturating_sub(u64::from(!change.is_kept));
        self.report.left(&change.key, why);
        self.left.insert(hash(&change.key));
    }

    /// Returns false if the changes must be tried in parts.
    async fn write(&mut self, changes: &[Change]) -> Result<bool, Error> {
        let left = match (self.guarded(changes).await, changes) {
            (Ok(true), _) => None,
            // An attempt with an unknown outcome may have written it.
            (Ok(false), [change]) => {
                (!is_written(change, self.read(change, 0).await?.as_ref())).then_some(Left::Changed)
            }
            (Err(error), [_]) if error.kind() == Kind::LeaseNotFound => Some(Left::LeaseGone),
            (Err(error), [change]) if is_too_large(&error) => self.unguarded(change).await?,
            (Err(error), [_]) => return Err(error),
            (Ok(false), _) => return Ok(false),
            (Err(error), _) => {
                match error.kind() {
                    Kind::LeaseNotFound => {}
                    Kind::TooManyOps => self.ops_max = changes.len() / 2,
                    _ if is_too_large(&error) => self.bytes_max = changes.iter().map(bytes).sum::<usize>() / 2,
                    _ => return Err(error),
                }
                return Ok(false);
            }
        };
        match left {
            None | Some(Left::Changed) if self.is_amending => {}
            Some(why) if self.is_amending => self.take_back(&changes[0], why),
            None => self.report.written += changes.len() as u64,
            Some(why) => {
                self.left.extend(changes[0].object().map(|_| hash(&changes[0].key)));
                self.report.left(&changes[0].key, why);
                self.unnoted.extend(changes[0].object().map(|_| changes[0].key.clone()));
            }
        }
        Ok(true)
    }

    /// Returns whether the guards held.
    async fn guarded(&mut self, changes: &[Change]) -> Result<bool, Error> {
        let add = |txn: Txn, Change { key, seen, value, lease, .. }: Change| {
            let txn = txn.when(Compare::mod_revision(key.clone()).equal(seen));
            match value {
                Some(value) => txn.and_then(Put::new(key, value).lease(lease)),
                None => txn.and_then(Delete::key(key)),
            }
        };
        let (txn, session) = (changes.iter().cloned().fold(Txn::new(), add), self.session);
        let response = loop {
            match retried(session, async || session.client.txn(txn.clone()).await).await {
                // The refusal ends by itself, and a signal ends the wait.
                Err(error) if error.kind() == Kind::WriteRateExceeded => {
                    if !std::mem::replace(&mut self.is_throttled, true) {
                        complain(&format!("going on at the rate of a quota rule: {}", session.words(&error)));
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

    /// Writes a change that is too large with its guard, but may fit into a request by itself. The history then shows
    /// whether it has overwritten another client's write, which is put back.
    async fn unguarded(&mut self, change: &Change) -> Result<Option<Left>, Error> {
        let revision = |record: &Option<KeyValue>| record.as_ref().map_or(0, |record| record.mod_revision);
        let now = self.read(change, 0).await?;
        if revision(&now) != change.seen {
            return Ok((!is_written(change, now.as_ref())).then_some(Left::Changed));
        }
        let written = match self.plain(change).await {
            Err(error) if is_too_large(&error) => return Ok(Some(Left::TooLarge)),
            Err(error) if error.kind() == Kind::LeaseNotFound => return Ok(Some(Left::LeaseGone)),
            written => written?,
        };
        let before = self.read(change, written - 1).await?;
        if revision(&before) == change.seen {
            return Ok(None);
        }
        let (lease, value) = (before.as_ref().map_or(0, |before| before.lease), before.map(|before| before.value));
        let back = Change { key: change.key.clone(), seen: written, value, lease, ..Change::default() };
        match self.guarded(std::slice::from_ref(&back)).await {
            Err(error) if is_too_large(&error) => drop(self.plain(&back).await?),
            ended => drop(ended?),
        }
        Ok(Some(Left::Changed))
    }

    /// Returns the revision of the write, which is never sent twice.
    async fn plain(&mut self, Change { key, value, lease, .. }: &Change) -> Result<i64, Error> {
        let client = &self.session.client;
        let header = match value {
            Some(value) => client.put_with(Put::new(key.clone(), value.clone()).lease(*lease)).await?.header,
            None => client.delete(key.clone()).await?.header,
        };
        self.report.revision = header.unwrap_or_default().revision;
        Ok(self.report.revision)
    }

    async fn read(&self, change: &Change, revision: i64) -> Result<Option<KeyValue>, Error> {
        let get = Get::key(change.key.clone()).revision(revision);
        Ok(retried(self.session, async || self.session.client.get_with(get.clone()).await).await?.kvs.pop())
    }
}

/// Whether a key shows that a change was written. Only an undo brings a uid back; controllers may have changed the
/// rest.
fn is_written(change: &Change, now: Option<&KeyValue>) -> bool {
    change.is_done(now) || change.is_returning && change.object().is_some_and(|object| object.is(now))
}

/// About the bytes of a change in a transaction.
fn bytes(change: &Change) -> usize {
    change.encoded_len() + change.key.len()
}

/// Far above its limit, a server refuses a request in the words of gRPC.
fn is_too_large(error: &Error) -> bool {
    let is_grpcs = |text: &str| error.code() == Some(Code::ResourceExhausted) && text.contains("larger than max");
    error.kind() == Kind::RequestTooLarge || error.server().is_some_and(|refused| is_grpcs(&refused.message))
}
