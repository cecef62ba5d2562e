//! Watches of whole prefixes with previous values, like those of kube-apiserver's caches. They count their events.

use super::calls::Listener;
use super::connection::{Method, frame};
use super::limits::DRAIN_MAX;
use super::pool::Pool;
use super::wire::{Fields, number};
use super::work::range_end;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;
use tokio::sync::Notify;

/// Open watches, each on a connection of its own.
pub struct PrefixWatch {
    pool: Pool,
    counts: Rc<Counts>,
}

#[derive(Default)]
struct Counts {
    created: Cell<u64>,
    events: Cell<u64>,
    changed: Notify,
}

impl PrefixWatch {
    /// Creates the watches, and waits until the server has confirmed them.
    pub async fn open(endpoint: &str, prefixes: &[&'static str]) -> Result<Self> {
        let counts = Rc::new(Counts::default());
        let mut pool = Pool::open(&[endpoint.to_owned()], prefixes.len(), Method::Watch, || counts.clone()).await?;

        for (connection, &prefix) in pool.connections.iter().zip(prefixes) {
            let range_end = range_end(prefix);
            let create = pb::WatchCreateRequest { key: prefix.into(), range_end, prev_kv: true, ..Default::default() };
            let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            connection.begin(0, frame(&request), Instant::now());
        }
        pool.flush()?;

        let created = pool.wait_for(&counts.changed, |_| counts.created.get() == prefixes.len() as u64);
        tokio::time::timeout(DRAIN_MAX, created).await.context("watches are not created")??;
        Ok(Self { pool, counts })
    }

    /// Waits until the watches have together received exactly this many events.
    pub async fn wait_for(&mut self, events: u64) -> Result<()> {
        let counts = &self.counts;
        while counts.events.get() < events {
            let before = counts.events.get();
            let more = self.pool.wait_for(&counts.changed, |_| counts.events.get() > before);
            tokio::time::timeout(DRAIN_MAX, more)
                .await
                .with_context(|| format!("only {before} of {events} events"))??;
        }

        ensure!(counts.events.get() == events, "{} events for {events} writes", counts.events.get());
        Ok(())
    }
}

impl Listener for Rc<Counts> {
    fn message(&mut self, _stream: usize, message: &[u8]) -> Result<Option<Bytes>> {
        ensure!(number(message, 4)? == 0, "a watch was canceled");
        let events = Fields(message).filter(|field| matches!(field, Ok((11, _)))).count();

        self.created.set(self.created.get() + number(message, 3)?);
        self.events.set(self.events.get() + events as u64);
        self.changed.notify_one();
        Ok(None)
    }

    fn done(&mut self, _client: usize, _began: Instant) -> Option<(Bytes, Instant)> {
        unreachable!("a watch stream does not end in success")
    }
}
