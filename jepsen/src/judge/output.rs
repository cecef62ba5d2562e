//! Writes the files of a verdict: the results, the histories for other checkers, and pictures of the findings.

use super::stored_run::StoredRun;
use super::{Checked, Judgement};
use crate::run_files::{ELLE, KNOSSOS, RESULTS};
use crate::workload::Workload;
use anyhow::{Context, Result};
use mechi_checker::edn::Edn;
use mechi_checker::history::History;
use mechi_checker::history::file::{self, Form};
use mechi_checker::watch::Stream;
use mechi_checker::{stats, timeline};
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::Path;

/// The options that are copied into the results file, to make it self-contained.
const REPEATED_OPTIONS: [&str; 7] = ["workload", "nemesis", "seed", "seconds", "server", "commit", "command"];

/// Writes [`RESULTS`]: the verdicts, and the counts that show how much they cover.
pub(super) fn write_results(
    dir: &Path,
    judgement: &Judgement<'_>,
    operations: &History,
    requests: &History,
) -> Result<()> {
    let run = judgement.run;
    let has_log = run.log.is_some();
    let event_count = run.streams.iter().flat_map(Stream::events).count();

    let mut fields = vec![
        ("effects", Edn::from(run.effects())),
        ("operations", outcome_counts(operations)),
        ("requests", outcome_counts(requests)),
        ("watchers", Edn::from(run.streams.len() as u64)),
        ("watch-events", Edn::from(event_count as u64)),
        ("starved", Edn::Bool(run.was_starved())),
        ("merged-log", Edn::Bool(has_log && run.wal_gap.is_none())),
        ("watched-log", Edn::Bool(has_log && run.wal_gap.is_some())),
    ];
    if let Some(gap) = &run.wal_gap {
        fields.push(("no-merged-log", Edn::text(gap)));
    }
    fields.extend(REPEATED_OPTIONS.map(|name| (name, run.options.get(name).clone())));
    fields.extend_from_slice(&judgement.notes);

    let Edn::Map(mut map) = judgement.results.to_edn() else { unreachable!("the results are a map") };
    for (name, value) in fields {
        map.insert(Edn::keyword(name), value);
    }
    fs::write(dir.join(RESULTS), format!("{}\n", Edn::Map(map))).context("write the results")
}

fn outcome_counts(history: &History) -> Edn {
    let stats::Counts { ok, fail, info, nemesis } = stats::counts(history);
    Edn::map([("ok", ok.into()), ("fail", fail.into()), ("info", info.into()), ("nemesis", nemesis.into())])
}

/// Writes a history of registers in the forms that Knossos and Elle read.
pub(super) fn export_registers(dir: &Path, run: &StoredRun) -> Result<()> {
    if run.workload != Workload::Register {
        return Ok(());
    }

    for (name, form) in [(KNOSSOS, Form::Tuples), (ELLE, Form::Transactions)] {
        let path = dir.join(name);
        write_history(&path, &run.history, form).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}

fn write_history(path: &Path, history: &History, form: Form) -> io::Result<()> {
    let mut out = BufWriter::new(File::create(path)?);
    file::write(history, form, &mut out)?;
    out.flush()
}

/// Draws the findings in a history. If there are none, it removes the picture of an earlier verdict.
pub(super) fn draw_findings(path: &Path, checked: &Checked<'_>) -> Result<()> {
    if !checked.results.verdict().findings().is_empty() {
        let picture = timeline::svg(checked.history, &checked.results);
        fs::write(path, picture).with_context(|| format!("write {}", path.display()))?;
    } else if path.exists() {
        fs::remove_file(path).with_context(|| format!("remove {}", path.display()))?;
    }
    Ok(())
}
