//! A list in pages at one revision.

use crate::client::Client;
use crate::error::Error;
use crate::keys::successor;
use crate::kind::Kind;
use crate::limits::PAGE_KEYS;
use crate::ops::{Get, SortOrder, SortTarget};
use mechi_proto::{etcdserverpb as pb, mvccpb};

/// The pages of a list.
///
/// Every page is read at the revision of the first page, so later writes are not included. If that revision is
/// compacted before the last page, the list ends in [`Error::ListCompacted`].
///
/// # Examples
///
/// A watch from the revision after the list misses no change:
///
/// ```
/// use mechi_client::{Get, WatchOptions};
///
/// # mechi_harness::fixtures::doc_test(async |client| {
/// client.put("jobs/1", "new").await?;
///
/// let mut pages = client.get_pages(Get::prefix("jobs/"));
/// while let Some(page) = pages.next().await? {
///     assert_eq!(page.kvs[0].key, "jobs/1");
/// }
/// client.put("jobs/2", "new").await?;
///
/// let mut watch = client.watch(WatchOptions::prefix("jobs/").from_revision(pages.revision() + 1)).await?;
/// let batch = watch.next().await.expect("the watch is open")?;
/// assert_eq!(batch.events()[0].kv.as_ref().unwrap().key, "jobs/2");
/// # Ok(()) });
/// ```
#[must_use = "asks nothing until a page is asked for"]
#[derive(Debug)]
pub struct Pages {
    client: Client,
    /// The request for the next page.
    get: Get,
    revision: i64,
    is_done: bool,
}

impl Pages {
    pub(crate) fn new(client: Client, mut get: Get) -> Self {
        if get.0.limit <= 0 {
            get.0.limit = PAGE_KEYS;
        }

        // To a server, both 0 and a negative revision mean "the newest". Store both as 0, so that `next` pins the list
        // to the revision of its first page.
        let revision = get.0.revision.max(0);
        Self { client, get, revision, is_done: false }
    }

    /// Reads the next page; `None` after the last. After an error it can be called again.
    ///
    /// # Errors
    ///
    /// - [`Error::ListCompacted`] if the list's revision is compacted.
    /// - [`Error::Config`] if the list is not sorted by ascending keys, is filtered by revisions, or is only a count.
    ///   Each page continues after the last key of the one before.
    pub async fn next(&mut self) -> Result<Option<pb::RangeResponse>, Error> {
        if self.is_done {
            return Ok(None);
        }
        check_pageable(&self.get)?;

        let page = match self.client.get_with(self.get.clone()).await {
            Ok(page) => page,
            Err(error) if error.kind() == Kind::Compacted && self.revision != 0 => {
                return Err(Error::ListCompacted { revision: self.revision });
            }
            Err(error) => return Err(error),
        };

        // Pin all later pages to the revision of the first page.
        if self.revision == 0 {
            self.revision = page.header.as_ref().map_or(0, |header| header.revision);
            self.get.0.revision = self.revision;
        }

        // Ignore `more` in the response for a single key. If a server set it wrongly, the list might never end.
        let is_range = !self.get.0.range_end.is_empty();
        match page.kvs.last() {
            Some(last) if page.more && is_range => self.get.0.key = successor(&last.key),
            _ => self.is_done = true,
        }
        Ok(Some(page))
    }

    /// The revision of the list; 0 before the first page.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Collects all remaining pages.
    pub async fn all(mut self) -> Result<Vec<mvccpb::KeyValue>, Error> {
        let mut all = Vec::new();
        while let Some(page) = self.next().await? {
            all.extend(page.kvs);
        }
        Ok(all)
    }
}

/// Refuses lists that cannot be read in pages.
pub(crate) fn check_pageable(get: &Get) -> Result<(), Error> {
    let get = &get.0;
    let ascends_by_key = get.sort_target == SortTarget::Key as i32 && get.sort_order != SortOrder::Descend as i32;
    let filters = [get.min_mod_revision, get.max_mod_revision, get.min_create_revision, get.max_create_revision];
    let is_filtered = filters.iter().any(|revision| *revision != 0);
    if ascends_by_key && !is_filtered && !get.count_only {
        return Ok(());
    }

    let text = "a list in parts is in ascending order of keys, with neither revision filters nor a mere count";
    Err(Error::Config(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn a_negative_revision_is_left_for_the_first_page_to_fix() {
        let client = Client::lazy(Config::new(["127.0.0.1:1"])).unwrap();
        let revision_of = |given| client.get_pages(Get::all().revision(given)).revision();

        assert_eq!([revision_of(-1), revision_of(0), revision_of(7)], [0, 0, 7]);
    }
}
