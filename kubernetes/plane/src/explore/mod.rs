//! The command `test`: runs a command against a new control plane, and searches for the faults that break it.
//!
//! Runs without faults show what the program does, and which objects it leaves. A search then runs the command
//! repeatedly with faults. A run goes wrong if its command fails, its operator exits, or its final objects differ and
//! are not repaired. Reruns show whether the fault was the cause, but the run is reported even if all reruns pass.
//!
//! | job | modules |
//! | --- | --- |
//! | read the flags, print messages | `flags`, `text` |
//! | compare the final objects | `random_names`, `compare` |
//! | do one run | `run` |
//! | do many runs side by side, first those without faults | `progress`, `pool`, `calibrate` |
//! | judge a run that went wrong, and describe it | `verdict`, `report` |
//! | choose the faults: `--explore` and `--seeds` | `search` |
//! | repeat a finding: `--replay` and `--confirm-on` | `replay`, `real_cluster` |

mod flags;
mod text;
mod random_names;
mod compare;
mod run;
mod report;
mod progress;
mod pool;
mod calibrate;
mod verdict;
mod search;
mod replay;
mod real_cluster;

pub use flags::Test;

use anyhow::{Result, ensure};
use pool::Pool;
use report::{junit, replay_file};
use run::{Job, Mode, Verdict, in_cluster, worker};
use tokio::sync::watch;

impl Test {
    /// Returns the exit code: the command's if that has failed, and otherwise the verdict's.
    pub async fn run(&self, stop: watch::Receiver<bool>) -> Result<u8> {
        if let Some(folder) = worker::own_folder() {
            return worker::work(self, &folder, stop).await.map(|()| 0);
        }

        match self.dispatch(stop).await {
            // An error exits with 1, which a script would take for a confirmation.
            Err(error) if self.confirm_on.is_some() => {
                text::announce(&format!("undecided: {error:#}"));
                Ok(Verdict::Suspicious.exit_code())
            }
            result => result,
        }
    }

    async fn dispatch(&self, stop: watch::Receiver<bool>) -> Result<u8> {
        self.check().await?;

        let pool = Pool::new(self, stop.clone());
        if let Some(path) = &self.replay {
            let faults = replay_file::read(path)?;
            self.check_kinds(faults.iter().map(|fault| fault.fault))?;
            return match &self.confirm_on {
                Some(kubeconfig) => real_cluster::confirm(&pool, kubeconfig, faults).await,
                None => pool.with_progress(replay::replay(&pool, faults)).await,
            };
        }

        if self.explore {
            pool.with_progress(search::systematic::search(&pool)).await
        } else if self.is_seeded() {
            pool.with_progress(search::seeds::search(&pool)).await
        } else {
            Ok(run::once(self, &Job::default(), Mode::Plain, stop).await?.code)
        }
    }

    /// Refuses flags that would fail only after many runs, or have no effect.
    async fn check(&self) -> Result<()> {
        self.check_kinds(self.faults.iter().copied())?;
        ensure!(self.ignore.is_empty() || self.compares(), "--ignore needs a comparison: --operator or --compare");

        if let Some(path) = &self.junit {
            junit::check_target(path)?;
        }
        if self.in_cluster {
            in_cluster::check().await?;
        }
        Ok(())
    }
}
