//! Checks that etcd's WAL contains the request that wrote the newest revision in its database.
//!
//! If the WAL belongs to the database, one of its applied entries wrote that revision, unless that entry has been
//! trimmed. The check is lenient: it fails only if the request is missing although it cannot have been trimmed.

use super::database::Content;
use super::requests::Step;
use anyhow::Result;
use mechi_core::types::Index;
use mechi_core::types::record::Record;
use mechi_etcd::wal::Wal;
use mechi_proto::etcdserverpb::request_op::Request as Op;
use mechi_proto::etcdserverpb::{PutRequest, TxnRequest};
use mechi_proto::mechipb::command::Request;

/// The search for the request that made the database's newest revision.
pub(super) struct Witness {
    /// The last change of the newest revision, if it is a put.
    newest_put: Option<Record>,
    /// Whether no key was ever written to the database.
    is_blank: bool,
    /// Whether there are no alarms and authentication is off, so that etcd refuses no put for these reasons.
    accepts_all_puts: bool,
    /// Whether some entry may have made the newest revision.
    is_found: bool,
    /// The last entry that certainly wrote a revision. The newest revision was written by this entry or a later one.
    certain_write: Option<Index>,
}

impl Witness {
    pub(super) fn new(content: &Content) -> Result<Self> {
        let state = &content.state;
        Ok(Self {
            newest_put: content.newest_put()?,
            is_blank: state.mvcc.revision() == 1,
            accepts_all_puts: !state.auth.is_enabled() && state.alarms == Default::default(),
            is_found: false,
            certain_write: None,
        })
    }

    /// Takes the entry at `index`. Its `step` is `None` if it cannot be decoded.
    pub(super) fn observe(&mut self, index: Index, step: Option<&Step>) {
        // A later leader has replaced the entries from `index` on.
        if self.certain_write.is_some_and(|certain| certain >= index) {
            self.certain_write = None;
        }

        // An unknown entry may have written anything.
        let Some(step) = step else {
            self.is_found = true;
            return;
        };

        match step.request() {
            Some(Request::Put(put)) => {
                self.is_found |= self.matches_put(put);
                let cannot_fail = put.lease == 0 && !put.ignore_value && !put.ignore_lease;
                if self.accepts_all_puts && cannot_fail {
                    self.certain_write = Some(index);
                }
            }
            Some(Request::Txn(txn)) => self.is_found |= self.matches_txn(txn),
            Some(Request::DeleteRange(_) | Request::LeaseRevoke(_)) => self.is_found |= self.matches_deletion(),
            // An alarm or authentication may have been active until this entry, so earlier puts may have been refused.
            Some(Request::Alarm(_) | Request::AuthDisable(_)) => self.certain_write = None,
            _ => {}
        }
    }

    /// Whether the request was found, or may be older than the WAL.
    pub(super) fn agrees(&self, wal: &Wal) -> bool {
        let has_all_writes = wal.first == 1 && !wal.is_restored && !self.is_blank;
        let has_certain_write = self.certain_write.is_some_and(|certain| certain >= wal.first);
        let must_have_request = has_all_writes || has_certain_write;
        self.is_found || !must_have_request
    }

    fn matches_put(&self, put: &PutRequest) -> bool {
        let Some(newest) = self.newest_put.as_ref().and_then(Record::fields) else { return false };
        newest.key == &put.key[..] && (put.ignore_value || newest.value == &put.value[..])
    }

    fn matches_deletion(&self) -> bool {
        self.newest_put.is_none() && !self.is_blank
    }

    fn matches_txn(&self, txn: &TxnRequest) -> bool {
        txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
            Some(Op::RequestPut(put)) => self.matches_put(put),
            Some(Op::RequestDeleteRange(_)) => self.matches_deletion(),
            Some(Op::RequestTxn(nested)) => self.matches_txn(nested),
            Some(Op::RequestRange(_)) | None => false,
        })
    }
}
