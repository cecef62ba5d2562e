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
//! | decide the verdict of a whole search or replay | `conclusion` |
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
mod conclusion;
mod search;
mod replay;
mod real_cluster;

pub use flags::Test;

use anyhow::Result;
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

        if !self.injects() {
            let job = Job { timeout: self.timeout, ..Job::default() };
            return Ok(run::once(self, &job, Mode::Plain, stop).await?.code);
        }

        let pool = Pool::new(self, stop);
        let results = if let Some(path) = &self.replay {
            let faults = replay_file::read(path)?;
            self.check_kinds(faults.iter().map(|fault| fault.fault))?;
            match &self.confirm_on {
                Some(kubeconfig) => real_cluster::confirm(&pool, kubeconfig, faults).await,
                None => pool.with_progress(replay::replay(&pool, faults)).await,
            }
        } else if self.explore {
            pool.with_progress(search::systematic::search(&pool)).await
        } else {
            pool.with_progress(search::seeds::search(&pool)).await
        };
        conclusion::conclude(&pool, results?)
    }

    /// Refuses flags that would fail only after many runs, or have no effect.
    async fn check(&self) -> Result<()> {
        self.check_kinds(self.faults.iter().copied())?;
        self.check_effects()?;

        if let Some(path) = &self.junit {
            junit::check_target(path)?;
        }
        if self.in_cluster {
            in_cluster::check().await?;
        }
        Ok(())
    }
}
