//! The objects that a store must contain, and a list that checks them.

use crate::load::connection::{Connection, Method, frame};
use crate::load::pool::on_this_thread;
use crate::load::wire::{Fields, Value, bytes, number, revision};
use crate::load::work::range_end;
use anyhow::{Result, ensure};
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The last acknowledged write of each key that has not been deleted.
#[derive(Default)]
pub struct Inventory {
    pub(super) versions: BTreeMap<Bytes, Version>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Version {
    pub revision: i64,
    pub value_bytes: usize,
}

impl Inventory {
    /// The key of some object.
    pub fn any_key(&self) -> Option<Bytes> {
        self.versions.keys().next().cloned()
    }

    /// Lists a prefix in pages at one revision, and returns the time that this took.
    ///
    /// # Errors
    ///
    /// Fails unless the list has exactly the inventory's keys, each with its revision and the size of its value.
    pub fn list(&self, endpoint: &str, prefix: &'static str, page_keys: i64) -> Result<Duration> {
        let mut expected = self.versions.range(Bytes::from(prefix)..range_end(prefix));
        let mut request = pb::RangeRequest {
            key: prefix.into(),
            range_end: range_end(prefix),
            limit: page_keys,
            ..Default::default()
        };

        on_this_thread(async {
            let mut connection = Connection::open(endpoint).await?;
            let began = Instant::now();
            let mut has_more = true;
            while has_more {
                let message = frame(&request);
                let check = |page: &[u8]| check_page(page, &mut expected, &mut request);
                has_more = connection.unary(Method::Range, message, check).await?;
            }

            let missing = expected.count();
            ensure!(missing == 0, "the list of {prefix} lacks {missing} objects");
            Ok(began.elapsed())
        })
    }
}

/// Compares a page with the next expected objects, and moves `request` behind it. Returns whether more pages follow.
pub(super) fn check_page<'a>(
    page: &[u8],
    expected: &mut impl Iterator<Item = (&'a Bytes, &'a Version)>,
    request: &mut pb::RangeRequest,
) -> Result<bool> {
    let mut last_key = None;
    for field in Fields(page) {
        let (2, Value::Bytes(record)) = field? else { continue };
        let key = bytes(record, 1)?;
        let version = Version { revision: number(record, 3)?.try_into()?, value_bytes: bytes(record, 5)?.len() };

        let wanted = expected.next();
        let is_wanted = wanted.map(|(key, version)| (&key[..], version)) == Some((key, &version));
        ensure!(is_wanted, "the list has {} with {version:?} instead of {wanted:?}", key.escape_ascii());
        last_key = Some(key);
    }

    let Some(last_key) = last_key else { return Ok(false) };
    request.key = [last_key, b"\0"].concat().into();
    if request.revision == 0 {
        request.revision = revision(page)?.try_into()?;
    }
    Ok(number(page, 3)? == 1)
}
