//! Reads a single key, or all keys of a prefix in pages.

use super::{Error, KeyValue, Kv, Page, Range};
use crate::keys::prefix_end;
use crate::limits::API_PAGE;
use bytes::Bytes;

/// The smallest key that is greater than this one.
pub fn key_after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Reads the current state of a key.
pub async fn get<K: Kv>(kv: &K, key: &str) -> Result<Option<KeyValue>, Error> {
    let end = key_after(key.as_bytes());
    let page = kv.range(Range { key: key.to_owned().into(), end, limit: 1, revision: 0 }).await?;
    Ok(page.items.into_iter().next())
}

/// Reads all keys with a prefix, [`API_PAGE`] at a time. Later pages are read at the revision of the first page.
pub struct Pages<'a, K> {
    kv: &'a K,
    range: Range,
    is_done: bool,
}

impl<'a, K: Kv> Pages<'a, K> {
    /// Begins at the first key of a prefix.
    pub fn new(kv: &'a K, prefix: &str) -> Self {
        let range =
            Range { key: prefix.to_owned().into(), end: prefix_end(prefix).into(), limit: API_PAGE, revision: 0 };
        Self { kv, range, is_done: false }
    }

    /// Reads the next page; `None` after the last one.
    ///
    /// # Errors
    ///
    /// After [`Error::Compacted`] the caller has to start again.
    pub async fn next(&mut self) -> Result<Option<Page>, Error> {
        if self.is_done {
            return Ok(None);
        }
        let page = self.kv.range(self.range.clone()).await?;

        if self.range.revision == 0 {
            self.range.revision = page.revision;
        }
        if let Some(last) = page.items.last() {
            self.range.key = key_after(&last.key);
        }
        self.is_done = !page.more;
        Ok(Some(page))
    }
}
