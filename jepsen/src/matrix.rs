//! Many cells, one after the other: a campaign that can be resumed, and the few cells of one commit.

use crate::cell::{self, CellOptions};
use crate::cluster::Program;
use crate::judge::RESULTS;
use crate::limits::ROTATING_CELLS;
use crate::nemesis::Nemesis;
use crate::report;
use crate::resolve::map_of;
use crate::workload::Workload;
use anyhow::{Context, Result};
use mechi_checker::edn::Edn;
use mechi_checker::verdict::{Results, Verdict};
use mechi_harness::process::Kind;
use mechi_harness::rng::Rng;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// A workload and a nemesis.
pub type Cell = (Workload, Nemesis);

/// The options of a campaign.
#[derive(Clone, Debug)]
pub struct MatrixOptions {
    /// The cells, in this order.
    pub cells: Vec<Cell>,
    /// Whether to skip cells that already have a verdict.
    pub resume: bool,
    /// Seconds of each cell.
    pub seconds: u64,
    /// The server, as it was named.
    pub server: String,
    /// Members of each cluster.
    pub members: usize,
    /// Seed of the first cell; the others count up from it.
    pub seed: u64,
    /// Milliseconds between two operations of each client.
    pub pause_ms: u64,
    /// The folder for the cells' folders.
    pub out: PathBuf,
}

/// The result of a campaign.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Valid cells.
    pub valid: usize,
    /// Cells with a finding, or too little evidence.
    pub wrong: Vec<String>,
    /// Cells whose run failed.
    pub failed: Vec<String>,
    /// Skipped cells.
    pub resumed: usize,
}

impl Summary {
    /// Whether all cells are valid, skipped ones included.
    pub fn is_valid(&self) -> bool {
        self.wrong.is_empty() && self.failed.is_empty()
    }
}

/// All cells that are possible with a server of this kind, ordered so that the first ones cover every workload and every
/// nemesis. Those with failpoints are left out, since they need another program.
pub fn all(kind: Kind) -> Vec<Cell> {
    let (workloads, nemeses) = (Workload::ALL, Nemesis::ALL);
    let possible = |(_, nemesis): &Cell| nemesis.impossible(kind).is_none() && *nemesis != Nemesis::Failpoint;
    let diagonal =
        |shift: usize| (0..nemeses.len()).map(move |n| (workloads[(n + shift) % workloads.len()], nemeses[n]));
    (0..workloads.len()).flat_map(diagonal).filter(possible).collect()
}

/// The cells of one commit, chosen by its hash: no workload and no nemesis twice.
pub fn of_commit(commit: &str, kind: Kind) -> Vec<Cell> {
    let mut left = all(kind);
    let seed = commit
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
    let mut rng = Rng::new(seed);
    let mut cells = Vec::new();
    while cells.len() < ROTATING_CELLS && !left.is_empty() {
        let (workload, nemesis) = *rng.pick(&left);
        left.retain(|(one, other)| *one != workload && *other != nemesis);
        cells.push((workload, nemesis));
    }
    cells
}

/// Reads `workload/nemesis`.
pub fn parse_cell(text: &str) -> Result<Cell, String> {
    let (workload, nemesis) = text.split_once('/').ok_or("it must be WORKLOAD/NEMESIS")?;
    Ok((workload.parse()?, nemesis.parse()?))
}

/// Runs the cells, and then writes the report of all runs in the folder.
///
/// - Errors: the folder or the report cannot be written. A cell that fails is counted, and the next one runs.
pub async fn run(options: &MatrixOptions) -> Result<Summary> {
    std::fs::create_dir_all(&options.out).with_context(|| format!("create {}", options.out.display()))?;
    let mut summary = Summary::default();
    for (number, (workload, nemesis)) in options.cells.iter().enumerate() {
        let name = format!("{workload}-{nemesis}");
        let dir = options.out.join(&name);
        if options.resume && dir.join(RESULTS).exists() {
            summary.resumed += 1;
            if *map_of(&dir.join(RESULTS))?.get("valid?") != Edn::Bool(true) {
                summary.wrong.push(name);
            }
            continue;
        }
        if dir.exists() {
            std::fs::remove_dir_all(&dir).with_context(|| format!("remove {}", dir.display()))?;
        }
        let began = Instant::now();
        let cell = CellOptions {
            workload: *workload,
            nemesis: *nemesis,
            seconds: options.seconds,
            server: options.server.clone(),
            members: options.members,
            seed: options.seed + number as u64,
            pause_ms: options.pause_ms,
            dir,
        };
        let place = format!("{:3}/{}", number + 1, options.cells.len());
        match cell::run(&cell).await {
            Ok(results) => {
                println!("{place} {name:32} {:7} {:4.0?}", word(&results), began.elapsed());
                print_findings(&results);
                match results.verdict() {
                    Verdict::Valid => summary.valid += 1,
                    _ => summary.wrong.push(name),
                }
            }
            Err(error) => {
                println!("{place} {name:32} failed: {error:#}");
                summary.failed.push(name);
            }
        }
    }
    // Not after each cell: it reads the history of every run.
    report::write(&options.out, &report_path(&options.out)).context("write the report")?;
    Ok(summary)
}

/// The path of a campaign's report.
pub fn report_path(root: &Path) -> PathBuf {
    root.join("report.html")
}

/// A verdict in one word.
pub fn word(results: &Results) -> &'static str {
    match results.verdict() {
        Verdict::Valid => "valid",
        Verdict::Unknown(_) => "unknown",
        Verdict::Invalid(_) => "INVALID",
    }
}

/// Prints findings, and reasons for unknown verdicts.
pub fn print_findings(results: &Results) {
    for (checker, verdict) in results.iter() {
        match verdict {
            Verdict::Valid => {}
            Verdict::Unknown(why) => why.iter().for_each(|why| println!("    {checker}: unknown: {why}")),
            Verdict::Invalid(findings) => findings.iter().for_each(|finding| println!("    {checker}: {finding}")),
        }
    }
}

/// The kind of the named server.
pub fn kind_of(server: &str) -> Result<Kind> {
    Ok(Program::find(server)?.kind)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[tokio::test]
    async fn a_resumed_campaign_fails_if_a_skipped_cell_was_not_valid() {
        let (out, cell) = (tempfile::tempdir().unwrap(), all(Kind::Mechi)[0]);
        let dir = out.path().join(format!("{}-{}", cell.0, cell.1));
        std::fs::create_dir(&dir).unwrap();
        let (cells, server, out) = (vec![cell], String::new(), out.path().to_owned());
        let options = MatrixOptions { cells, resume: true, seconds: 1, server, members: 3, seed: 0, pause_ms: 0, out };
        for (verdict, is_valid) in [("true", true), ("false", false), (":unknown", false)] {
            std::fs::write(dir.join(RESULTS), format!("{{:valid? {verdict}}}")).unwrap();
            assert_eq!(run(&options).await.unwrap().is_valid(), is_valid, "{verdict}");
        }
    }

    #[test]
    fn each_cell_occurs_once_and_the_first_cover_everything() {
        let cells = all(Kind::Mechi);
        let nemeses = Nemesis::ALL.len() - 1;
        assert_eq!(cells.len(), Workload::ALL.len() * nemeses);
        let different: BTreeSet<String> = cells.iter().map(|(one, other)| format!("{one}/{other}")).collect();
        assert_eq!(different.len(), cells.len());
        let first = &cells[..nemeses];
        assert_eq!(first.iter().map(|(_, nemesis)| *nemesis).collect::<BTreeSet<_>>().len(), nemeses);
        let names: BTreeSet<String> = first.iter().map(|(workload, _)| workload.to_string()).collect();
        assert_eq!(names.len(), Workload::ALL.len());
        assert!(all(Kind::Etcd).len() < cells.len());
        assert_eq!(parse_cell("register/kill"), Ok((Workload::Register, Nemesis::Kill)));
        assert!(parse_cell("register").is_err() && parse_cell("register/kil").is_err());
    }

    #[test]
    fn each_commit_has_its_own_cells() {
        let cells = of_commit("9f8de40", Kind::Mechi);
        assert_eq!(cells.len(), ROTATING_CELLS);
        assert_eq!(cells, of_commit("9f8de40", Kind::Mechi));
        assert_ne!(cells, of_commit("9f8de41", Kind::Mechi));
        let touched = (0..300).flat_map(|n| of_commit(&format!("{n:x}"), Kind::Mechi));
        let touched: BTreeSet<String> = touched.map(|(one, other)| format!("{one}/{other}")).collect();
        assert!(touched.len() > 150, "{}", touched.len());
    }
}
