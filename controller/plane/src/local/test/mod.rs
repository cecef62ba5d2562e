//! The command `test`: runs a command against a new control plane, perhaps under faults, and removes everything.
//!
//! In reading order: the seeds and the report here, `run` (one run of the command), `shrink` (which faults matter).

mod run;
mod shrink;

use super::Nodes;
use crate::limits::{FAULTS_TOLD_MAX, RERUN_FACTOR_MAX, RERUN_MIN, SHRINK_RUNS_MAX};
use crate::log;
use anyhow::{Context as _, Result, ensure};
use mechi_apiserver::faults::{Fault, Injected, Kind, Plan};
use run::{Mode, Run};
use shrink::{End, Rerun, Shrinker};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use tokio::sync::watch;

#[derive(clap::Args, Debug)]
#[command(group = clap::ArgGroup::new("seeded").args(["seed", "seeds"]).multiple(true))]
pub struct Test {
    #[command(flatten)]
    nodes: Nodes,
    /// Injects the faults of this seed
    #[arg(long)]
    seed: Option<u32>,
    /// Runs the command without faults, and then with this many seeds, from --seed or 1 on, until a run fails
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    seeds: Option<u32>,
    /// The kinds of faults that seeds inject [default: all but lost-node]
    #[arg(long, value_enum, value_delimiter = ',', requires = "seeded")]
    faults: Vec<Kind>,
    /// Injects the faults in this file, which a failed run wrote
    #[arg(long, value_name = "FILE", conflicts_with = "seeded")]
    replay: Option<PathBuf>,
    /// Where a failed run writes its faults [default: mechi-faults-SEED.jsonl]
    #[arg(long, value_name = "FILE", requires = "seeded")]
    faults_to: Option<PathBuf>,
    /// Keeps all faults of a failed seed, instead of running the command again to find those that matter
    #[arg(long, requires = "seeded")]
    no_shrink: bool,
    /// The command; it gets KUBECONFIG, and MECHI_OBSERVER_KUBECONFIG for requests without faults
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl Test {
    /// Returns the command's exit code, or 1 if it succeeded and the auditor found a violation.
    pub async fn run(&self, mut stop: watch::Receiver<bool>) -> Result<u8> {
        if let Some(path) = &self.replay {
            let planned = read_faults(path)?;
            let run = self.once(Some(Plan::Listed(planned.clone())), Mode::Explained, &mut stop).await?;
            let missed = planned.iter().filter(|fault| !run.faults.iter().any(|one| one.fault == **fault));
            for fault in missed.take(FAULTS_TOLD_MAX) {
                say(&format!("not injected, since the command never reached this step: {}", serde_json::json!(fault)));
            }
            if run.code != 0 && !*stop.borrow() && !run.faults.is_empty() {
                tell("the replay failed with these faults:", &run.faults);
            }
            return Ok(run.code);
        }
        if self.seed.is_none() && self.seeds.is_none() {
            return Ok(self.once(None, Mode::Plain, &mut stop).await?.code);
        }
        self.faults_to.as_deref().map(check_target).transpose()?;
        let mut injected = 0;
        let seeds = (u64::from(self.seed.unwrap_or(1))..).take(self.seeds.unwrap_or(1) as usize);
        for seed in self.seeds.map(|_| None).into_iter().chain(seeds.map(Some)) {
            let plan = seed.map(|seed| Plan::Seeded { seed, kinds: self.faults.clone() });
            let run = self.once(plan, Mode::Explained, &mut stop).await?;
            if *stop.borrow() {
                return Ok(run.code.max(1));
            }
            if run.code != 0 {
                match seed {
                    Some(seed) => self.investigate(seed, &run, &mut stop).await?,
                    None => say(BROKEN),
                }
                return Ok(run.code);
            }
            injected += run.faults.len();
        }
        say(&format!("seeds that passed: {}; faults in all: {injected}", self.seeds.unwrap_or(1)));
        if injected == 0 {
            say("nothing was tested: only writes and watches with the file in KUBECONFIG get faults");
        }
        Ok(0)
    }

    /// Finds out which faults made a seed fail, and reports them.
    async fn investigate(&self, seed: u64, failed: &Run, stop: &mut watch::Receiver<bool>) -> Result<()> {
        let quiet = Mode::Quiet { timeout: RERUN_MIN.max(failed.duration * RERUN_FACTOR_MAX) };
        // With --seeds, a run without faults has passed already.
        if self.seeds.is_none() && self.once(None, quiet, stop).await?.code != 0 && !*stop.borrow() {
            say(BROKEN);
            return Ok(());
        }
        if failed.faults.is_empty() {
            say(FLAKY);
            return Ok(());
        }
        let path = self.faults_to.clone().unwrap_or_else(|| format!("mechi-faults-{seed}.jsonl").into());
        // The file is up to date at all times, since a second Ctrl-C ends the process at once.
        write_faults(&path, &failed.faults)?;
        let (mut faults, mut remark) = (failed.faults.clone(), String::new());
        if !self.no_shrink {
            say(&format!(
                "looking for the faults that matter, in up to {SHRINK_RUNS_MAX} runs without output; Ctrl-C keeps what \
                 was found"
            ));
            let mut fewest = faults.len();
            let rerun = async |plan: Vec<Fault>| {
                if *stop.borrow() {
                    return Ok(Rerun::Stopped);
                }
                let run = self.once(Some(Plan::Listed(plan)), quiet, stop).await?;
                if *stop.borrow() {
                    return Ok(Rerun::Stopped);
                }
                // Another exit code may be another failure, of which the user has seen no output.
                if run.is_overdue || run.code != failed.code {
                    return Ok(Rerun::Passed);
                }
                if (1..fewest).contains(&run.faults.len()) {
                    fewest = run.faults.len();
                    write_faults(&path, &run.faults)?;
                    say(&format!("it still fails with {fewest} of {} faults", failed.faults.len()));
                }
                Ok(Rerun::Failed(run.faults))
            };
            let shrunk = Shrinker::new(faults, rerun).shrink().await?;
            remark = match shrunk.end {
                End::FailsWithoutFaults => {
                    // The path may be a device, or a link to one.
                    if path.symlink_metadata().is_ok_and(|file| file.is_file()) {
                        std::fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))?;
                    }
                    say(FLAKY);
                    return Ok(());
                }
                End::Minimal => format!(", and in {} of {} replays", shrunk.replays_failed, shrunk.replays),
                End::NotRepeated => format!(
                    ", but in none of {} replays (it depends on timing, or the names of its objects are random)",
                    shrunk.replays
                ),
                End::OutOfRuns => format!(" (fewer may do: {SHRINK_RUNS_MAX} runs were not enough)"),
                End::Stopped => " (fewer may do: the search was stopped)".to_owned(),
            };
            faults = shrunk.faults;
        }
        tell(&format!("the command fails with {} of {} faults{remark}:", faults.len(), failed.faults.len()), &faults);
        say(&format!("seed {seed} failed; repeat it with --replay {}", shell_word(&path)));
        Ok(())
    }
}

const BROKEN: &str = "the command is broken: it fails without faults, so no seed is to blame";
const FLAKY: &str = "the command is flaky: it also failed in a run without faults, so no seed is to blame";

fn say(line: &str) {
    log::print(&format!("mechi-control: {line}"));
}

fn tell(heading: &str, faults: &[Injected]) {
    say(heading);
    for fault in faults.iter().take(FAULTS_TOLD_MAX) {
        log::print(&format!("  - {fault}"));
    }
    if faults.len() > FAULTS_TOLD_MAX {
        log::print(&format!("  - and {} more, which are in the file", faults.len() - FAULTS_TOLD_MAX));
    }
}

/// A path as a shell reads it.
fn shell_word(path: &Path) -> String {
    let text = path.to_string_lossy();
    let is_plain = text.chars().all(|letter| letter.is_alphanumeric() || "/._-".contains(letter));
    if is_plain { text.into_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// Checks before the first run that the faults can be written, and would replace only other faults.
fn check_target(path: &Path) -> Result<()> {
    let shown = path.display();
    if path.is_file() {
        return read_faults(path)
            .map(drop)
            .with_context(|| format!("--faults-to would overwrite {shown}, which holds no faults"));
    }
    ensure!(!path.is_dir(), "--faults-to {shown} is a folder");
    if !path.exists() {
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        tempfile::tempfile_in(folder).with_context(|| format!("--faults-to {shown} cannot be written"))?;
    }
    Ok(())
}

fn write_faults(path: &Path, faults: &[Injected]) -> Result<()> {
    let lines: String = faults.iter().map(|one| format!("{}\n", serde_json::json!(one.fault))).collect();
    std::fs::write(path, lines).with_context(|| format!("write the faults to {}", path.display()))
}

/// Reads one fault from each line that is not empty.
fn read_faults(path: &Path) -> Result<Vec<Fault>> {
    let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    let lines = text.trim_start_matches('\u{feff}').lines().zip(1..).filter(|(line, _)| !line.trim().is_empty());
    let parse = |line| {
        let fault: Fault = serde_json::from_str(line)?;
        ensure!(fault.nth > 0, "nth counts from 1");
        Ok(fault)
    };
    lines.map(|(line, number)| parse(line).with_context(|| format!("{}, line {number}", path.display()))).collect()
}
