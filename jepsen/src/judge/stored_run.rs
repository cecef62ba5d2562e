//! Reads the files of a finished run.

use crate::cluster::ELECTION_MS;
use crate::merged_log::{self, Merged, Replayed};
use crate::run_files::{HASHES, HISTORY, MERGED_LOG, OPTIONS, REQUESTS, RUN, WATCH, open, read_map};
use crate::workload::Workload;
use anyhow::{Context, Result};
use mechi_checker::edn::{Edn, read_lines};
use mechi_checker::hash;
use mechi_checker::history::{History, file};
use mechi_checker::revision::Logged;
use mechi_checker::watch::{self, Stream};
use std::io;
use std::path::Path;
use std::time::Duration;

pub(super) struct StoredRun {
    /// The map in [`OPTIONS`].
    pub(super) options: Edn,
    /// The map in [`RUN`].
    facts: Edn,
    pub(super) workload: Workload,
    pub(super) members: Vec<String>,

    pub(super) history: History,
    /// The history of the single requests, if `history` has larger operations.
    pub(super) requests: Option<History>,
    pub(super) streams: Vec<Stream>,
    pub(super) hashes: Option<Vec<hash::Answer>>,

    /// The changes of each revision. They come from the members' WALs or, if the WALs have a gap, from the witnesses,
    /// which are watchers of all keys.
    pub(super) log: Option<Vec<Logged>>,
    /// A description of the entries that are missing from all members' WALs, if there are any.
    pub(super) wal_gap: Option<String>,
    /// The places at which the members' WALs have different committed entries.
    pub(super) wal_conflicts: Vec<String>,
}

impl StoredRun {
    pub(super) fn read(dir: &Path) -> Result<Self> {
        let options = read_map(&dir.join(OPTIONS))?;
        let facts = read_map(&dir.join(RUN))?;
        let workload = options.get("workload").name().unwrap_or_default().parse().map_err(anyhow::Error::msg)?;
        let members = names(options.get("members")).map(str::to_owned).collect();

        let history = file::read(open(&dir.join(HISTORY))?).context("read the history")?;
        let requests = read_if_present(&dir.join(REQUESTS), read_requests)?;
        let streams = read_if_present(&dir.join(WATCH), read_streams)?.unwrap_or_default();
        let hashes = read_if_present(&dir.join(HASHES), read_hashes)?;

        let mut run = Self {
            options,
            facts,
            workload,
            members,
            history,
            requests,
            streams,
            hashes,
            log: None,
            wal_gap: None,
            wal_conflicts: Vec::new(),
        };
        if let Some(merged) = read_if_present(&dir.join(MERGED_LOG), merged_log::read)? {
            run.add_merged_log(merged);
        }
        Ok(run)
    }

    fn add_merged_log(&mut self, merged: Merged) {
        self.wal_conflicts = merged.conflicts;
        match merged.replayed {
            Replayed::Complete(log) => self.log = Some(log),
            Replayed::Gap(reason) => {
                self.wal_gap = Some(reason);
                self.log = merged_log::from_witnesses(&self.streams, self.requests.as_ref().unwrap_or(&self.history));
            }
        }
    }

    pub(super) fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.options.get("election-ms").unsigned().unwrap_or(ELECTION_MS))
    }

    /// The texts that this run's faults may cause in a member's log.
    pub(super) fn expected_log_texts(&self) -> Vec<&str> {
        names(self.options.get("expected-logs")).collect()
    }

    pub(super) fn effects_wanted(&self) -> Option<u64> {
        self.options.get("effects-wanted").unsigned()
    }

    /// The number of effects that the faults had.
    pub(super) fn effects(&self) -> u64 {
        self.facts.get("effects").items().unwrap_or_default().len() as u64
    }

    pub(super) fn healed_ns(&self) -> u64 {
        self.facts.get("healed").unsigned().unwrap_or(0)
    }

    /// When the last write after healing was done, if the run got that far.
    pub(super) fn last_write_ns(&self) -> Option<u64> {
        self.facts.get("quiet").unsigned()
    }

    pub(super) fn ended_ns(&self) -> u64 {
        self.facts.get("ended").unsigned().unwrap_or(0)
    }

    /// Whether the runner waited for a CPU for more than a tenth of the time.
    pub(super) fn was_starved(&self) -> bool {
        self.facts.get("late").unsigned().unwrap_or(0) > self.ended_ns() / 10
    }
}

fn names(list: &Edn) -> impl Iterator<Item = &str> {
    list.items().unwrap_or_default().iter().filter_map(Edn::name)
}

fn read_if_present<T>(path: &Path, read: impl FnOnce(&Path) -> Result<T>) -> Result<Option<T>> {
    if path.exists() { read(path).map(Some) } else { Ok(None) }
}

fn read_requests(path: &Path) -> Result<History> {
    file::read(open(path)?).context("read the requests")
}

fn read_streams(path: &Path) -> Result<Vec<Stream>> {
    watch::read(open(path)?).context("read what watchers saw")
}

fn read_hashes(path: &Path) -> Result<Vec<hash::Answer>> {
    let mut answers = Vec::new();
    read_lines(open(path)?, |line| {
        let answer = hash::Answer::from_edn(&line).map_err(|what| io::Error::new(io::ErrorKind::InvalidData, what))?;
        answers.push(answer);
        Ok(())
    })?;
    Ok(answers)
}
