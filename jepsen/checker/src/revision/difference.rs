//! Compares a response with the model's, and describes the difference in a short text.

use crate::edn::Edn;
use crate::history::store::{Response, header};
use mechi_proto::etcdserverpb as pb;
use pb::response_op::Response as TxnOpResponse;
use std::collections::BTreeSet;

/// The number of mismatches that the text lists. It only counts the rest.
const MISMATCHES_SHOWN: usize = 3;

/// How a response differs from the model's.
pub(crate) struct Difference {
    pub(crate) text: String,
    /// The mod revisions of the key versions that differ. A finding names the operations that wrote these revisions.
    pub(crate) revisions: BTreeSet<i64>,
}

/// Compares two responses. Headers are ignored, except for the revision in the outermost header.
pub(crate) fn difference(actual: &Response, expected: &Response) -> Option<Difference> {
    if are_equal(actual, expected) {
        return None;
    }

    let mut mismatches = Mismatches::default();
    mismatches.compare("", &normalize(actual).to_edn(), &normalize(expected).to_edn());
    let Mismatches { mut texts, revisions } = mismatches;

    if texts.len() > MISMATCHES_SHOWN {
        let hidden = texts.split_off(MISMATCHES_SHOWN);
        texts.push(format!("and {} more", hidden.len()));
    }
    Some(Difference { text: texts.join("; "), revisions })
}

fn are_equal(actual: &Response, expected: &Response) -> bool {
    if actual.revision() != expected.revision() {
        return false;
    }

    // Compare the common kinds directly, since `normalize` copies the whole response.
    match (actual, expected) {
        (Response::Range(actual), Response::Range(expected)) => {
            actual.kvs == expected.kvs && actual.more == expected.more && actual.count == expected.count
        }
        (Response::Put(actual), Response::Put(expected)) => actual.prev_kv == expected.prev_kv,
        (Response::DeleteRange(actual), Response::DeleteRange(expected)) => {
            actual.deleted == expected.deleted && actual.prev_kvs == expected.prev_kvs
        }
        _ => normalize(actual) == normalize(expected),
    }
}

/// Copies a response, and keeps only the revision of its header.
fn normalize(response: &Response) -> Response {
    let header = header(response.revision());

    let mut normalized = response.clone();
    match &mut normalized {
        Response::Range(range) => range.header = header,
        Response::Put(put) => put.header = header,
        Response::DeleteRange(delete) => delete.header = header,
        Response::Txn(txn) => {
            txn.header = header;
            remove_inner_headers(txn);
        }
        Response::Compaction(compaction) => compaction.header = header,
        Response::LeaseGrant(grant) => grant.header = header,
        Response::LeaseRevoke(revoke) => revoke.header = header,
        Response::LeaseKeepAlive(keep_alive) => keep_alive.header = header,
        Response::LeaseTimeToLive(time_to_live) => time_to_live.header = header,
    }
    normalized
}

/// Removes the headers inside a transaction, since only some versions of etcd set them.
fn remove_inner_headers(txn: &mut pb::TxnResponse) {
    for op in &mut txn.responses {
        match &mut op.response {
            Some(TxnOpResponse::ResponseRange(range)) => range.header = None,
            Some(TxnOpResponse::ResponsePut(put)) => put.header = None,
            Some(TxnOpResponse::ResponseDeleteRange(delete)) => delete.header = None,
            Some(TxnOpResponse::ResponseTxn(nested)) => {
                nested.header = None;
                remove_inner_headers(nested);
            }
            None => {}
        }
    }
}

/// The smallest parts in which two EDN values differ.
#[derive(Default)]
struct Mismatches {
    texts: Vec<String>,
    revisions: BTreeSet<i64>,
}

impl Mismatches {
    /// Compares the parts at `path`, such as `:responses[0][1]:kvs`.
    fn compare(&mut self, path: &str, actual: &Edn, expected: &Edn) {
        if actual == expected {
            return;
        }

        // A version of a key is shown whole, since one of its fields alone says too little.
        let is_version = mod_revision(actual).is_some() || mod_revision(expected).is_some();
        match (actual, expected) {
            (Edn::Map(actual), Edn::Map(expected)) if !is_version => {
                let keys: BTreeSet<&Edn> = actual.keys().chain(expected.keys()).collect();
                for key in keys {
                    let actual = actual.get(key).unwrap_or(&Edn::Nil);
                    let expected = expected.get(key).unwrap_or(&Edn::Nil);
                    self.compare(&format!("{path}{key}"), actual, expected);
                }
            }
            (Edn::Vector(actual), Edn::Vector(expected)) => self.compare_lists(path, actual, expected),
            _ => {
                self.revisions.extend([actual, expected].into_iter().filter_map(mod_revision));
                self.texts.push(format!("{path} was {actual}, wanted {expected}"));
            }
        }
    }

    fn compare_lists(&mut self, path: &str, actual: &[Edn], expected: &[Edn]) {
        if actual.len() == expected.len() {
            for (position, (actual, expected)) in actual.iter().zip(expected).enumerate() {
                self.compare(&format!("{path}[{position}]"), actual, expected);
            }
            return;
        }

        let missing: Vec<Edn> = expected.iter().filter(|item| !actual.contains(item)).cloned().collect();
        let extra: Vec<Edn> = actual.iter().filter(|item| !expected.contains(item)).cloned().collect();
        self.revisions.extend(missing.iter().chain(&extra).filter_map(mod_revision));
        self.texts.push(format!("{path} lacks {} and has {} too many", Edn::Vector(missing), Edn::Vector(extra)));
    }
}

/// The revision that wrote a version of a key, or `None` for any other form.
fn mod_revision(form: &Edn) -> Option<i64> {
    form.get("mod").int()
}
