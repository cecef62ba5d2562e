//! Writes and reads the merged log: one line with a summary, and then one line for each revision.

use super::{Merged, Replayed};
use crate::run_files;
use anyhow::{Context, Result};
use bytes::Bytes;
use mechi_checker::edn::{Edn, read_lines};
use mechi_checker::history::codec::Codec;
use mechi_checker::revision::Logged;
use mechi_proto::mvccpb::KeyValue;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

pub(super) fn write(merged: &Merged, path: &Path) -> Result<()> {
    let (log, gap) = match &merged.replayed {
        Replayed::Complete(log) => (log.as_slice(), None),
        Replayed::Gap(gap) => (&[][..], Some(gap)),
    };
    let summary = Edn::map([
        ("through", Edn::from(merged.commit_index)),
        ("whole", Edn::Bool(gap.is_none())),
        ("why", gap.map_or(Edn::Nil, Edn::text)),
        ("differ", Edn::Vector(merged.conflicts.iter().map(Edn::text).collect())),
    ]);

    let mut out = BufWriter::new(File::create(path).with_context(|| format!("create {}", path.display()))?);
    writeln!(out, "{summary}")?;
    for logged in log {
        writeln!(out, "{}", revision_line(logged))?;
    }
    out.flush().context("write the merged log")
}

fn revision_line(logged: &Logged) -> Edn {
    let changes = logged.changes.iter().map(|(key, kv)| Edn::Vector(vec![key.write(), kv.write()]));
    Edn::map([("revision", Edn::from(logged.revision)), ("changes", Edn::Vector(changes.collect()))])
}

/// Reads the file that [`merge`](super::merge) wrote.
pub fn read(path: &Path) -> Result<Merged> {
    let mut summary = Edn::Nil;
    let mut log = Vec::new();
    read_lines(run_files::open(path)?, |line| {
        match line.get("revision").int() {
            Some(revision) => log.push(read_revision(revision, &line)?),
            None => summary = line,
        }
        Ok(())
    })?;

    let replayed = if *summary.get("whole") == Edn::Bool(true) {
        Replayed::Complete(log)
    } else {
        Replayed::Gap(summary.get("why").name().unwrap_or_default().to_owned())
    };
    let conflicts = summary.get("differ").items().unwrap_or_default().iter().filter_map(Edn::name);
    Ok(Merged {
        replayed,
        commit_index: summary.get("through").unsigned().unwrap_or(0),
        conflicts: conflicts.map(str::to_owned).collect(),
    })
}

fn read_revision(revision: i64, line: &Edn) -> io::Result<Logged> {
    let mut changes = Vec::new();
    for change in line.get("changes").items().unwrap_or_default() {
        changes.push(read_change(change).map_err(|what| io::Error::new(io::ErrorKind::InvalidData, what))?);
    }
    Ok(Logged { revision, changes })
}

fn read_change(change: &Edn) -> Result<(Bytes, Option<KeyValue>), String> {
    let Some([key, kv]) = change.items() else { return Err(format!("{change} is no change")) };
    Ok((Codec::read(key)?, Codec::read(kv)?))
}
