//! Takes a cluster of the last release to this version, back, and forward again, with the commands of upgrade.md.

use crate::careless::operator::Operator;
use crate::careless::site::MUST_MAX;
use anyhow::{Context, Result, ensure};
use mechi_harness::{oracle, wait};
use std::path::{Path, PathBuf};

/// The version of the last release.
const RELEASE: &str = "0.4.0";

/// The release has logged this on a busy machine. Its errors are not under test.
const SLOW_STOP: &str = "the stop took longer than";

fn released() -> Result<PathBuf> {
    oracle::released_mechi().context("no verdict: the last release is not built")
}

impl Operator {
    /// Lets all units start the last release.
    pub(in crate::careless) fn install_release(&mut self) -> Result<()> {
        let program = released()?;
        self.site.machines.iter_mut().for_each(|machine| machine.program.clone_from(&program));
        Ok(())
    }

    /// Upgrades, downgrades and upgrades again; the site is audited after each.
    pub(in crate::careless) fn upgrade_release(&mut self) -> Result<()> {
        let (new, via) = (self.site.program.clone(), self.any());
        self.roll(&new, env!("CARGO_PKG_VERSION"), &[SLOW_STOP])?;
        self.shell(via, "mechictl backup verify backups")?;
        self.roll(&released()?, RELEASE, &[])?;
        self.roll(&new, env!("CARGO_PKG_VERSION"), &[SLOW_STOP])
    }

    /// Replaces the program on one member after the other, and waits for a backup that has all writes so far.
    fn roll(&mut self, program: &Path, version: &str, announced: &[&str]) -> Result<()> {
        let before = self.before()?;
        for n in self.shuffled(self.machines()) {
            self.site.machines[n].program = program.to_owned();
            self.run_some("upgrade.md", ..2, n, &[])?;
            if program != self.site.program {
                self.site.stop(n)?;
                self.run("upgrade.md#downgrade", n, &[])?;
            }
            self.run("restart.md", n, &[("curl", "curl -sf")])?;
            self.judge.check_quorum(&self.site)?;
        }
        let (via, revision) = (self.any(), self.put("/upgraded", version.as_bytes())?);
        let versions = self.run_some("upgrade.md", 2.., via, &[])?;
        ensure!(versions.matches(&format!(": {version}+")).count() == self.members.len(), "O12: {versions}");
        self.check_rights(via)?;
        let is_backed_up = || {
            let listed = self.shell(via, "mechictl backup list backups")?;
            let proven = listed.split("proven to revision ").filter_map(|rest| rest.lines().next()?.parse().ok()).max();
            ensure!(proven >= Some(revision), "{listed}");
            Ok(())
        };
        wait::blocking_within(MUST_MAX, is_backed_up).context("O9: the backup lags")?;
        self.audit(&before, announced)
    }
}
