//! Reads a single key, or all keys of a prefix in pages.

use super::{Error, KeyValue, Kv, Page, Range};
use crate::keys::prefix_end;
use crate::limits::API_PAGE;

/// Reads the current state of a key.
pub(crate) async fn get<K: Kv>(kv: &K, key: &str) -> Result<Option<KeyValue>, Error> {
    let end = format!("{key}\0").into();
    let page = kv.range(Range { key: key.to_owned().into(), end, limit: 1, revision: 0 }).await?;
    Ok(page.items.into_iter().next())
}

/// All keys of a prefix at one revision, [`API_PAGE`] at a time.
pub(crate) struct Pages<'a, K> {
    kv: &'a K,
    range: Range,
    is_done: bool,
}

impl<'a, K: Kv> Pages<'a, K> {
    /// Begins with the first key.
    pub(crate) fn new(kv: &'a K, prefix: &str) -> Self {
        let (key, end) = (prefix.to_owned().into(), prefix_end(prefix).into());
        Self { kv, range: Range { key, end, limit: API_PAGE, revision: 0 }, is_done: false }
    }

    /// The next page; `None` after the last one.
    ///
    /// - Errors: [`Error::Compacted`]; the caller has to start again.
    pub(crate) async fn next(&mut self) -> Result<Option<Page>, Error> {
        if self.is_done {
            return Ok(None);
        }
        let page = self.kv.range(self.range.clone()).await?;
        if self.range.revision == 0 {
            self.range.revision = page.revision;
        }
        if let Some(last) = page.items.last() {
            self.range.key = [&last.key[..], &[0]].concat().into();
        }
        self.is_done = !page.more;
        Ok(Some(page))
    }
}
