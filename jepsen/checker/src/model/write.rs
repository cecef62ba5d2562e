//! The changes of one command, which all get the same new revision.

use super::keys::Keys;
use super::range;
use crate::history::store::header;
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::KeyValue;

/// A validated command while it runs. None of its steps can fail.
///
/// Its first change advances the store's revision, so a command that changes nothing creates no revision.
pub(super) struct Write<'a> {
    keys: &'a mut Keys,
    store_revision: &'a mut i64,
    /// The revision that its changes get.
    write_revision: i64,
}

impl<'a> Write<'a> {
    pub(super) fn new(keys: &'a mut Keys, store_revision: &'a mut i64) -> Self {
        let write_revision = *store_revision + 1;
        Self { keys, store_revision, write_revision }
    }

    /// The store's revision, with the changes so far.
    fn revision(&self) -> i64 {
        *self.store_revision
    }

    /// Sets a key to a new version, or deletes it.
    pub(super) fn set(&mut self, key: Bytes, kv: Option<KeyValue>) {
        *self.store_revision = self.write_revision;
        self.keys.set(self.write_revision, key, kv);
    }

    /// Reads a range, with the changes so far.
    pub(super) fn range(&self, request: &pb::RangeRequest) -> pb::RangeResponse {
        range::read(self.keys, request, self.revision())
    }

    pub(super) fn put(&mut self, put: &pb::PutRequest) -> pb::PutResponse {
        let previous = self.keys.get(&put.key, self.revision()).cloned();

        let mut kv = match &previous {
            Some(previous) => previous.clone(),
            None => KeyValue { key: put.key.clone(), create_revision: self.write_revision, ..KeyValue::default() },
        };
        kv.mod_revision = self.write_revision;
        kv.version += 1;
        if !put.ignore_value {
            kv.value = put.value.clone();
        }
        if !put.ignore_lease {
            kv.lease = put.lease;
        }
        self.set(put.key.clone(), Some(kv));

        let prev_kv = if put.prev_kv { previous } else { None };
        pb::PutResponse { header: header(self.revision()), prev_kv }
    }

    pub(super) fn delete(&mut self, delete: &pb::DeleteRangeRequest) -> pb::DeleteRangeResponse {
        let found: Vec<KeyValue> = self.keys.range(&delete.key, &delete.range_end, self.revision()).cloned().collect();
        for kv in &found {
            self.set(kv.key.clone(), None);
        }

        let deleted = found.len() as i64;
        let prev_kvs = if delete.prev_kv { found } else { vec![] };
        pb::DeleteRangeResponse { header: header(self.revision()), deleted, prev_kvs }
    }
}
