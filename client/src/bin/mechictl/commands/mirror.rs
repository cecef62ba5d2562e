//! `make-mirror`: copies the keys with a prefix to another cluster, and then each of their changes.
//!
//! It reads the keys at one revision, and then watches from the next one. The changes of a revision reach the
//! destination in one transaction if they fit, and revisions are written strictly in order. After a failure, the
//! command therefore names a revision before which all changes are copied, and `--rev` continues there.

use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::limits::MIRROR_BATCH_BYTES_MAX;
use crate::output::say;
use crate::session::Session;
use mechi_client::pb::ResponseHeader;
use mechi_client::proto::mvccpb::event::EventType;
use mechi_client::proto::mvccpb::{Event, KeyValue};
use mechi_client::{Delete, Error, Get, Put, Txn, WatchOptions};
use mechi_text::quote::quote;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// How often the number of copied keys and changes is printed, as by etcdctl.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// The TTL in seconds of the probe lease, with which we test whether source and destination are the same cluster.
const PROBE_TTL: i64 = 60;

/// Runs until it fails or is interrupted.
pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    if call.args().len() != 1 {
        return Err(bad_args("make-mirror takes one destination argument"));
    }
    let endpoints: Vec<String> = mechi_text::list(&call.text(0)?).map(str::to_owned).collect();
    let prefix = call.flags.bytes("prefix").to_vec();
    let new_prefix = destination_prefix(call)?;
    let first_revision = call.flags.number("rev");

    let ops_max = usize::try_from(call.flags.number("max-txn-ops")).unwrap_or(0);
    if ops_max == 0 {
        return Err(bad_args("--max-txn-ops must be at least 1"));
    }
    if first_revision < 0 {
        return Err(bad_args(format!("--rev={first_revision} is negative")));
    }
    if call.flags.changed("dest-password") && call.flags.text("dest-user").is_empty() {
        return Err(bad_args("--dest-password needs --dest-user"));
    }

    let source = Session::open(call).await?;
    let destination = source
        .destination(call, &endpoints)
        .await
        .map_err(|exit| Exit { message: exit.message.map(|why| format!("destination: {why}")), ..exit })?;

    let mirror = Mirror { source, destination, prefix, new_prefix, ops_max, copied: Arc::default() };
    mirror.refuse_loop().await?;
    mirror.refuse_future_revision(first_revision).await?;

    tokio::spawn(report_progress(mirror.copied.clone()));
    Err(Exit::new(ERROR, mirror.copy(first_revision).await))
}

/// The prefix that replaces `--prefix` at the destination.
fn destination_prefix(call: &Call) -> Result<Vec<u8>, Exit> {
    let given = call.flags.bytes("dest-prefix");
    if call.flags.on("no-dest-prefix") {
        if !given.is_empty() {
            return Err(bad_args("`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one"));
        }
        return Ok(Vec::new());
    }

    let prefix = if given.is_empty() { call.flags.bytes("prefix") } else { given };
    Ok(prefix.to_vec())
}

async fn report_progress(copied: Arc<AtomicU64>) {
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        say!("{}", copied.load(Relaxed));
    }
}

struct Mirror {
    source: Session,
    destination: Session,
    prefix: Vec<u8>,
    /// Replaces `prefix` at the destination.
    new_prefix: Vec<u8>,
    ops_max: usize,
    /// The number of keys and changes written to the destination so far.
    copied: Arc<AtomicU64>,
}

/// Why the changes are no longer copied.
enum Stop {
    Compacted,
    Failed(String),
}

impl Mirror {
    /// Fails if source and destination are overlapping ranges of one cluster. Each mirrored write would then be
    /// mirrored again, or would overwrite a source key.
    async fn refuse_loop(&self) -> Result<(), Exit> {
        let source = &self.source.client;
        let destination = &self.destination.client;
        let source_error = |error| Exit::new(ERROR, self.source_error(&error));
        let destination_error = |error| Exit::new(ERROR, self.destination_error(&error));

        let cluster_id = |header: Option<ResponseHeader>| header.map(|header| header.cluster_id);
        let source_id = cluster_id(source.member_list(false).await.map_err(source_error)?.header);
        let destination_id = cluster_id(destination.member_list(false).await.map_err(destination_error)?.header);
        let prefixes_overlap = self.new_prefix.starts_with(&self.prefix) || self.prefix.starts_with(&self.new_prefix);
        if source_id != destination_id || !prefixes_overlap {
            return Ok(());
        }

        // Equal ids prove nothing, since two clusters started with the same flags may have the same id. So grant a
        // lease at the destination, and check whether the source knows it.
        let lease = destination.lease_grant(PROBE_TTL, 0).await.map_err(destination_error)?.id;
        let is_one_cluster = source.lease_time_to_live(lease, false).await.map_err(source_error)?.ttl > 0;
        destination.lease_revoke(lease).await.map_err(destination_error)?;

        if is_one_cluster {
            return Err(bad_args("source and destination are one cluster, so neither prefix may begin with the other"));
        }
        Ok(())
    }

    /// Refuses a `--rev` in the future, since the changes between now and that revision would never be copied.
    async fn refuse_future_revision(&self, first: i64) -> Result<(), Exit> {
        let response = self.source.client.get_with(Get::prefix(self.prefix.clone()).limit(1)).await;
        let response = response.map_err(|error| Exit::new(ERROR, self.source_error(&error)))?;

        let current = response.header.unwrap_or_default().revision;
        if first > current + 1 {
            return Err(bad_args(format!("--rev={first} is in the future: the source is at revision {current}")));
        }
        Ok(())
    }

    /// Copies until something fails, and returns the error message. First copies the existing keys, unless
    /// `first_revision` is above 1.
    async fn copy(&self, first_revision: i64) -> String {
        let mut next = first_revision;
        if first_revision <= 1 {
            match self.copy_keys().await {
                Ok(revision) => next = revision + 1,
                Err(why) => return why,
            }
        }

        match self.copy_changes(&mut next).await {
            Stop::Compacted => format!(
                "etcdserver: mvcc: required revision has been compacted: the source no longer has revision {next}. \
                 A start without --rev copies all keys again, but does not remove those that were deleted meanwhile"
            ),
            Stop::Failed(why) => {
                format!("{why}\nAll changes before revision {next} are copied: continue with --rev={next}")
            }
        }
    }

    /// Copies the present keys, and returns the revision at which they were read.
    async fn copy_keys(&self) -> Result<i64, String> {
        let mut pages = self.source.client.get_pages(Get::prefix(self.prefix.clone()));
        while let Some(page) = pages.next().await.map_err(|error| self.source_error(&error))? {
            let puts: Vec<_> = page.kvs.into_iter().map(|kv| Event { kv: Some(kv), ..Event::default() }).collect();
            self.write(&puts).await?;
        }
        Ok(pages.revision())
    }

    /// Copies the changes from revision `next` on, and advances `next` after each copied revision.
    async fn copy_changes(&self, next: &mut i64) -> Stop {
        let stop = |error: Error| match error {
            Error::WatchCompacted { .. } => Stop::Compacted,
            error => Stop::Failed(self.source_error(&error)),
        };
        let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);

        // Progress notifications advance the watch's revision while no key changes. Without them, a watch that
        // reconnects might resume at a revision that the source has compacted.
        let options = WatchOptions::prefix(self.prefix.clone()).from_revision(*next).fragment().progress_notify();
        let mut watch = match self.source.client.watch(options).await {
            Ok(watch) => watch,
            Err(error) => return stop(error),
        };

        loop {
            let batch = match watch.next().await.unwrap_or(Err(Error::Closed)) {
                Ok(batch) => batch,
                Err(error) => return stop(error),
            };

            for events in batch.events().chunk_by(|one, other| revision(one) == revision(other)) {
                if let Err(why) = self.write(events).await {
                    return Stop::Failed(why);
                }
                *next = revision(&events[0]) + 1;
            }
        }
    }

    /// Writes events to the destination, in one transaction if they fit. No two events may have the same key. It does
    /// not retry: a write whose outcome is unknown could take effect after a later one.
    async fn write(&self, mut events: &[Event]) -> Result<(), String> {
        while !events.is_empty() {
            let written_count = self.write_one_txn(events).await?;
            self.copied.fetch_add(written_count as u64, Relaxed);
            events = &events[written_count..];
        }
        Ok(())
    }

    /// Applies as many events as fit into one transaction, but at least one. Returns their number.
    async fn write_one_txn(&self, events: &[Event]) -> Result<usize, String> {
        let mut txn = Txn::new();
        let mut op_count = 0;
        let mut txn_bytes = 0;

        for event in events.iter().take(self.ops_max) {
            let KeyValue { key, value, .. } = event.kv.clone().unwrap_or_default();
            let new_key = self.destination_key(&key)?;

            txn_bytes += new_key.len() + value.len();
            if op_count > 0 && txn_bytes > MIRROR_BATCH_BYTES_MAX {
                break;
            }

            txn = match event.r#type() {
                EventType::Put => txn.and_then(Put::new(new_key, value)),
                EventType::Delete => txn.and_then(Delete::key(new_key)),
            };
            op_count += 1;
        }

        self.destination.client.txn(txn).await.map_err(|error| self.destination_error(&error))?;
        Ok(op_count)
    }

    fn destination_key(&self, key: &[u8]) -> Result<Vec<u8>, String> {
        let suffix = key.strip_prefix(&self.prefix[..]).unwrap_or(key);
        let new_key = [&self.new_prefix[..], suffix].concat();
        if new_key.is_empty() {
            return Err(format!("the key {} is empty without its prefix: give a --dest-prefix", quote(key)));
        }
        Ok(new_key)
    }

    fn source_error(&self, error: &Error) -> String {
        format!("source: {}", self.source.error_message(error))
    }

    fn destination_error(&self, error: &Error) -> String {
        format!("destination: {}", self.destination.error_message(error))
    }
}
