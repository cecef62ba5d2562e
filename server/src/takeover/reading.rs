//! Reads etcd's files at a start.
//!
//! Writes may be paused while a member starts, and reading etcd's whole database would make that pause grow with the
//! data. So if the records that were converted in advance (the *preparation*) have an
//! [anchor](crate::etcd_files::anchor), the member reads only what has changed since. This would miss damage in the
//! older records of etcd's database, so a thread compares them later: the *audit*.

use super::converter::Converter;
use super::directory::{Directory, KEPT};
use super::limits::AUDIT_DELAY;
use super::prepared::{self, Verify};
use crate::etcd_files::incremental::Since;
use crate::etcd_files::stopped_member::Stopped;
use crate::storage::recovery::WAL_DIR;
use anyhow::{Context, Result, anyhow};
use std::sync::Arc;
use std::thread;
use tokio::sync::oneshot;

/// The result of reading etcd's files.
pub(super) struct Reading {
    pub(super) stopped: Arc<Stopped>,
    /// Whether the older records were taken from the preparation instead of etcd's database.
    pub(super) is_anchored: bool,
}

/// Reads etcd's files, and opens the preparation in parallel. It blocks.
///
/// # Errors
///
/// etcd's files are damaged or incomplete.
pub(super) fn read(directory: &Directory, converter: &Converter) -> Result<Reading> {
    let data_dir = directory.disk.root();
    let wal_dir = directory.disk.resolve(WAL_DIR);
    let read_all = || Stopped::read(data_dir, &wal_dir);

    let Some(anchor) = prepared::anchor(&directory.disk) else {
        let stopped = while_opening(converter, Verify::All, read_all)??;
        return Ok(Reading { stopped: Arc::new(stopped), is_anchored: false });
    };

    let since = while_opening(converter, Verify::Changed, || Since::read(&anchor, data_dir, &wal_dir))?;
    match since.and_then(|since| converter.read(since)) {
        Ok(stopped) => Ok(Reading { stopped: Arc::new(stopped), is_anchored: true }),
        Err(why) => {
            tracing::info!(why = format!("{why:#}"), "reads all of etcd's files, and compares each record");
            Ok(Reading { stopped: Arc::new(read_all()?), is_anchored: false })
        }
    }
}

/// Does `work` while another thread opens the preparation.
fn while_opening<T>(converter: &Converter, verify: Verify, work: impl FnOnce() -> T) -> Result<T> {
    thread::scope(|scope| {
        let opening = scope.spawn(|| converter.open(verify));
        let done = work();
        opening.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok(done)
    })
}

/// Starts the audit thread, which compares each record with etcd's database. The file is already open, so the takeover
/// can move it meanwhile. The thread logs its result, and sends any difference to the returned receiver.
pub(super) fn audit(stopped: Arc<Stopped>) -> Result<oneshot::Receiver<anyhow::Error>> {
    let (difference_tx, difference_rx) = oneshot::channel();
    let audit = move || {
        thread::sleep(AUDIT_DELAY);
        match stopped.compare_with_database() {
            Ok(records) => tracing::info!(records, "each record of the takeover equals that in etcd's database"),
            Err(why) => {
                tracing::error!(
                    error = format!("{why:#}"),
                    "etcd's database was damaged or replaced after the preparation. A takeover keeps the prepared \
                     records: do not delete {KEPT} before you know why"
                );
                // The receiver is gone if the takeover has already finished.
                drop(difference_tx.send(anyhow!("etcd's database differs from the preparation: {why:#}")));
            }
        }
    };

    thread::Builder::new().name("takeover-audit".into()).spawn(audit).context("start a thread")?;
    Ok(difference_rx)
}
