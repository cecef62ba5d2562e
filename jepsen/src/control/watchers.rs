//! Clients that list, watch, resume and list again, as the control plane's caches do.
//!
//! Each watcher uses a single member. The recorder compares every response that a watcher receives with the store's
//! history (rule S9).

use super::recorder::Recorder;
use crate::limits::WATCH_RETRY_PAUSE;
use crate::plane::trace::Trace;
use mechi_controller::audit::Finding;
use mechi_controller::audit::watch::Watcher as WatcherState;
use mechi_controller::keys::{ROOT, prefix_end};
use mechi_controller::kv::{Error, Etcd, Kv as _, Range, Revision, Watch as _};
use mechi_controller::limits::LIST_PAGE;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub(super) struct Watcher {
    /// Its name in findings.
    name: String,
    /// A client of its member.
    store: Etcd,
    recorder: Arc<Recorder>,
    trace: Arc<Trace>,
    /// The state that the recorder needs to check this watcher's next response.
    state: WatcherState,
    /// The watcher has received all changes up to this revision.
    position: Revision,
}

impl Watcher {
    pub(super) fn new(name: String, store: Etcd, recorder: Arc<Recorder>, trace: Arc<Trace>) -> Self {
        Self { name, store, recorder, trace, state: WatcherState::default(), position: 0 }
    }

    /// Lists and watches forever. Increments `lists` for each attempt to list.
    pub(super) async fn run(mut self, lists: Arc<AtomicU64>) {
        loop {
            self.list(&lists).await;
            self.watch_until_compacted().await;
        }
    }

    /// Lists all keys of the control plane, and counts each attempt in `lists`.
    pub(super) async fn list(&mut self, lists: &AtomicU64) {
        loop {
            lists.fetch_add(1, Ordering::Relaxed);
            if let Some(revision) = self.try_list().await {
                self.position = revision;
                return;
            }
        }
    }

    /// Reads all pages at the revision of the first page. Returns that revision, or `None` if it is compacted
    /// meanwhile.
    async fn try_list(&mut self) -> Option<Revision> {
        self.state.relists();
        let mut range = Range { key: ROOT.into(), end: prefix_end(ROOT).into(), limit: LIST_PAGE, revision: 0 };

        loop {
            let page = match self.store.range(range.clone()).await {
                Ok(page) => page,
                Err(Error::Compacted(_)) => return None,
                Err(_) => {
                    tokio::time::sleep(WATCH_RETRY_PAUSE).await;
                    continue;
                }
            };
            if range.revision == 0 {
                range.revision = page.revision;
            }

            self.recorder.wait_for(range.revision).await;
            if let Some(finding) = self.recorder.check_page(&mut self.state, &page) {
                self.report(&finding);
            }

            if !page.more {
                return Some(range.revision);
            }
            if let Some(last) = page.items.last() {
                // The next page starts at the smallest key after the last one.
                range.key = [&last.key[..], &[0]].concat().into();
            }
        }
    }

    /// Watches from its position on, and resumes after each failure, until the next revision is compacted.
    async fn watch_until_compacted(&mut self) {
        loop {
            let Err(error) = self.watch_until_failure().await;
            if matches!(error, Error::Compacted(_)) {
                return;
            }
            tokio::time::sleep(WATCH_RETRY_PAUSE).await;
        }
    }

    async fn watch_until_failure(&mut self) -> Result<Infallible, Error> {
        let mut watch = self.store.watch(ROOT.into(), prefix_end(ROOT).into(), self.position + 1).await?;
        loop {
            let batch = watch.next().await?;
            self.recorder.wait_for(batch.through).await;

            if let Some(finding) = self.recorder.check_batch(&mut self.state, self.position + 1, &batch) {
                self.report(&finding);
            }
            self.position = self.position.max(batch.through);
        }
    }

    fn report(&self, finding: &Finding) {
        self.trace.finding(format!("{finding} (seen by {})", self.name));
    }
}
