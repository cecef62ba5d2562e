//! Remembers the last runs of this member's process in `member/runs`, so that its report shows a loop of restarts.
//!
//! Each line has the Unix time of a start, and the word `stopped` if a signal has ended that run. Nothing depends on
//! the file, so it is not synced, and whatever cannot be read or written is left out.

use crate::limits::{RUN_LINE_BYTES_MAX, RUNS_MAX};
use crate::telemetry::activity::{self, DatedRun};
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

const STOPPED: &str = "stopped";

/// The last runs, the oldest first. The last one is this process.
pub(super) struct Runs {
    path: PathBuf,
    runs: Vec<DatedRun>,
}

impl Runs {
    /// Adds this process to the runs in a data directory.
    pub(super) fn begin(data_dir: &Path) -> Self {
        let path = data_dir.join("member/runs");
        let mut text = String::new();
        let _ = File::open(&path)
            .and_then(|file| file.take(RUNS_MAX as u64 * RUN_LINE_BYTES_MAX).read_to_string(&mut text));

        let mut runs: Vec<DatedRun> = text.lines().filter_map(parse).collect();
        runs.push(DatedRun { start_seconds: activity::now_seconds(), was_stopped: false });
        runs.drain(..runs.len().saturating_sub(RUNS_MAX));
        activity::set_runs(&runs);

        let runs = Self { path, runs };
        runs.write();
        runs
    }

    /// Records that a signal has ended this process.
    pub(super) fn end_by_signal(mut self) {
        self.runs.last_mut().expect("this process is a run").was_stopped = true;
        self.write();
    }

    fn write(&self) {
        let line = |run: &DatedRun| format!("{} {}\n", run.start_seconds, if run.was_stopped { STOPPED } else { "-" });
        let text: String = self.runs.iter().map(line).collect();

        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&self.path);
        if let Err(error) = file.and_then(|mut file| file.write_all(text.as_bytes())) {
            tracing::debug!(%error, "this run is not recorded");
        }
    }
}

fn parse(line: &str) -> Option<DatedRun> {
    let (start, end) = line.split_once(' ')?;
    Some(DatedRun { start_seconds: start.parse().ok()?, was_stopped: end == STOPPED })
}
