//! Runs many cells (pairs of a workload and a nemesis) in sequence: either the whole matrix, as a resumable campaign,
//! or a small sample for one commit.

use crate::cell::{self, CellOptions};
use crate::limits::CELLS_PER_COMMIT;
use crate::nemesis::Nemesis;
use crate::report;
use crate::run_files::{RESULTS, read_map};
use crate::workload::Workload;
use anyhow::{Context, Result};
use mechi_checker::edn::Edn;
use mechi_checker::verdict::{Results, Verdict};
use mechi_harness::process::Kind;
use mechi_harness::rng::Rng;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Instant;

/// One workload under one nemesis.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cell {
    /// What clients do.
    pub workload: Workload,
    /// The faults.
    pub nemesis: Nemesis,
}

impl Cell {
    /// Its name in the output, which is also the name of its folder.
    fn name(self) -> String {
        format!("{}-{}", self.workload, self.nemesis)
    }
}

impl FromStr for Cell {
    type Err = String;

    /// Reads `workload/nemesis`.
    fn from_str(text: &str) -> Result<Self, String> {
        let (workload, nemesis) = text.split_once('/').ok_or("it must be WORKLOAD/NEMESIS")?;
        Ok(Self { workload: workload.parse()?, nemesis: nemesis.parse()? })
    }
}

/// The options of a campaign.
#[derive(Clone, Debug)]
pub struct MatrixOptions {
    /// The cells, in this order.
    pub cells: Vec<Cell>,
    /// Whether to skip cells that already have a verdict.
    pub resume: bool,
    /// Seconds of each cell.
    pub seconds: u64,
    /// The value of `--server`: `mechi`, `etcd`, or the path of a program.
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

/// All cells that are possible with a server of this kind, except those with failpoints, which need another program.
///
/// The matrix is traversed along its diagonals, so the first cells already cover every workload and every nemesis.
pub fn all(kind: Kind) -> Vec<Cell> {
    let mut cells = Vec::new();
    for diagonal in 0..Workload::ALL.len() {
        for (column, nemesis) in Nemesis::ALL.into_iter().enumerate() {
            let workload = Workload::ALL[(column + diagonal) % Workload::ALL.len()];
            if nemesis != Nemesis::Failpoint && nemesis.why_impossible(kind).is_none() {
                cells.push(Cell { workload, nemesis });
            }
        }
    }
    cells
}

/// Picks a few random cells, with the commit hash as the seed. No two have the same workload or the same nemesis.
pub fn of_commit(commit: &str, kind: Kind) -> Vec<Cell> {
    let mut rng = Rng::new(fnv1a(commit));
    let mut candidates = all(kind);

    let mut cells = Vec::new();
    while cells.len() < CELLS_PER_COMMIT && !candidates.is_empty() {
        let chosen = *rng.pick(&candidates);
        candidates.retain(|cell| cell.workload != chosen.workload && cell.nemesis != chosen.nemesis);
        cells.push(chosen);
    }
    cells
}

/// The FNV-1a hash, which is the same on every machine and with every compiler.
fn fnv1a(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
}

/// Runs the cells, and then writes the report of all runs in the folder.
///
/// # Errors
///
/// Fails if the folder or the report cannot be written. A cell whose run fails is counted, and the next one runs.
pub async fn run(options: &MatrixOptions) -> Result<Summary> {
    std::fs::create_dir_all(&options.out).with_context(|| format!("create {}", options.out.display()))?;

    let mut summary = Summary::default();
    for (position, cell) in options.cells.iter().enumerate() {
        let results_path = options.out.join(cell.name()).join(RESULTS);
        if options.resume && results_path.exists() {
            summary.resumed += 1;
            if *read_map(&results_path)?.get("valid?") != Edn::Bool(true) {
                summary.wrong.push(cell.name());
            }
        } else {
            run_cell(options, position, &mut summary).await?;
        }
    }

    // The report reads the history of every run, so it is written only once.
    report::write(&options.out, &report_path(&options.out)).context("write the report")?;
    Ok(summary)
}

/// Runs one cell in an empty folder, prints its verdict, and counts it.
async fn run_cell(options: &MatrixOptions, position: usize, summary: &mut Summary) -> Result<()> {
    let cell = options.cells[position];
    let name = cell.name();
    let dir = options.out.join(&name);
    if dir.exists() {
        std::fs::remove_dir_all(&dir).with_context(|| format!("remove {}", dir.display()))?;
    }

    let cell_options = CellOptions {
        workload: cell.workload,
        nemesis: cell.nemesis,
        seconds: options.seconds,
        server: options.server.clone(),
        members: options.members,
        seed: options.seed + position as u64,
        pause_ms: options.pause_ms,
        dir,
    };
    let start = Instant::now();
    let outcome = cell::run(&cell_options).await;

    let progress = format!("{:3}/{}", position + 1, options.cells.len());
    match outcome {
        Ok(results) => {
            println!("{progress} {name:32} {:7} {:4.0?}", verdict_word(&results), start.elapsed());
            print_findings(&results);
            if results.verdict().is_valid() {
                summary.valid += 1;
            } else {
                summary.wrong.push(name);
            }
        }
        Err(error) => {
            println!("{progress} {name:32} failed: {error:#}");
            summary.failed.push(name);
        }
    }
    Ok(())
}

/// The path of a campaign's report.
pub fn report_path(root: &Path) -> PathBuf {
    root.join("report.html")
}

/// A verdict in one word.
pub fn verdict_word(results: &Results) -> &'static str {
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
            Verdict::Unknown(reasons) => {
                for reason in reasons {
                    println!("    {checker}: unknown: {reason}");
                }
            }
            Verdict::Invalid(findings) => {
                for finding in findings {
                    println!("    {checker}: {finding}");
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[tokio::test]
    async fn a_resumed_campaign_fails_if_a_skipped_cell_was_not_valid() {
        let (out, cell) = (tempfile::tempdir().unwrap(), all(Kind::Mechi)[0]);
        let dir = out.path().join(cell.name());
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
        assert_eq!(cells.iter().collect::<BTreeSet<_>>().len(), cells.len());

        let first = &cells[..nemeses];
        assert_eq!(first.iter().map(|cell| cell.nemesis).collect::<BTreeSet<_>>().len(), nemeses);
        assert_eq!(first.iter().map(|cell| cell.workload).collect::<BTreeSet<_>>().len(), Workload::ALL.len());

        assert!(all(Kind::Etcd).len() < cells.len());
        assert_eq!("register/kill".parse(), Ok(Cell { workload: Workload::Register, nemesis: Nemesis::Kill }));
        assert!("register".parse::<Cell>().is_err() && "register/kil".parse::<Cell>().is_err());
    }

    #[test]
    fn each_commit_has_its_own_cells() {
        let cells = of_commit("9f8de40", Kind::Mechi);
        assert_eq!(cells.len(), CELLS_PER_COMMIT);
        assert_eq!(cells, of_commit("9f8de40", Kind::Mechi));
        assert_ne!(cells, of_commit("9f8de41", Kind::Mechi));
        let touched: BTreeSet<Cell> = (0..300).flat_map(|n| of_commit(&format!("{n:x}"), Kind::Mechi)).collect();
        assert!(touched.len() > 150, "{}", touched.len());
    }
}
