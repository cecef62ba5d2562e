//! The manual as a script: every procedure in `docs/operate`, with the commands that its page has now.
//!
//! `page` reads the commands, and `shell` runs them. The scripts do the steps that a page gives in prose.

mod data;
mod members;
pub(super) mod page;
mod release;
mod service;
mod shell;

use super::operator::Operator;
use anyhow::{Context, Result, ensure};
use std::ops::RangeInclusive;

/// How one procedure is followed.
pub struct Script {
    /// Its name in a plan.
    pub name: &'static str,
    /// The sections whose commands it runs, all of them.
    sections: &'static [&'static str],
    /// The sizes of cluster that it is for.
    members: RangeInclusive<usize>,
    /// The errors and alerts that it may cause. Its pages must name them.
    announced: &'static [&'static str],
    run: fn(&mut Operator) -> Result<()>,
}

const fn script(
    name: &'static str,
    members: RangeInclusive<usize>,
    run: fn(&mut Operator) -> Result<()>,
    sections: &'static [&'static str],
) -> Script {
    Script { name, sections, members, announced: &[], run }
}

/// The script that needs small disks.
pub(super) const FULL_DISK: &str = "full disk";

/// All scripts.
pub static SCRIPTS: &[Script] = &[
    script("add", 1..=4, members::add, &["members.md#add-a-member"]),
    script("replace", 3..=5, members::replace, &["members.md#replace-a-member"]),
    script("remove", 2..=5, members::remove, &["members.md#remove-a-member"]),
    script("join", 1..=4, members::join, &["members.md#join-a-machine"]),
    script("recover", 2..=5, members::recover, &["recovery.md"]),
    Script {
        announced: &["the data directory is damaged", "is damaged", "MechiRepairedFromPeers", "MechiDamagedFile"],
        ..script("lost pages", 3..=3, members::lose_pages, &["damage.md#repair-from-peers", "monitoring.md"])
    },
    script(
        "lost identity",
        3..=5,
        members::lose_identity,
        &["damage.md#if-the-others-have-a-quorum", "failed-start.md"],
    ),
    script("export", 1..=5, data::export, &["backup.md#export-a-stopped-member", "damage.md#check-a-stopped-member"]),
    script("only member", 1..=1, data::rescue_only_member, &["damage.md#if-it-is-the-only-member"]),
    script("restore", 1..=5, data::restore, &["backup.md", "restore.md"]),
    script("import", 1..=5, data::import, &["import.md", "import.md#several-members"]),
    script(
        "backups",
        1..=5,
        data::back_up,
        &["continuous-backups.md#turn-them-on", "continuous-backups.md#restore", "undo.md#from-a-backup"],
    ),
    script("undo", 1..=5, data::undo, &["undo.md", "undo.md#go-back-to-a-moment"]),
    script(
        "etcd and back",
        3..=3,
        data::visit_etcd,
        &["migration.md#back-to-etcd", "migration.md#prepare", "migration.md#replace-the-members"],
    ),
    script(
        "look",
        1..=5,
        service::look,
        &[
            "inspect.md#space-du",
            "inspect.md#load-top",
            "inspect.md#the-page-ui",
            "keys.md#read-stored-objects",
            "keys.md#who-changed-a-key",
            "monitoring.md#probes",
            "tls.md#check-the-setup",
        ],
    ),
    script("flags", 1..=5, service::add_flags, &["logs.md#rotate-log-files", "logs.md#traces", "space.md#compaction"]),
    script("upgrade", 1..=5, service::upgrade, &["upgrade.md", "restart.md"]),
    script("move WAL", 1..=5, service::move_wal, &["slow-disk.md"]),
    script("quota rules", 1..=5, service::limit_prefix, &["quotas.md", "quotas.md#kubernetes"]),
    script("NOSPACE", 1..=5, service::exceed_quota, &["space.md#nospace"]),
    Script {
        announced: &["a write has failed for lack of space"],
        ..script(FULL_DISK, 3..=5, service::fill_disk, &["space.md#full-disk", "restart.md"])
    },
    script("renew", 1..=5, service::renew, &["certificates.md#renew"]),
    script(
        "change CA",
        1..=5,
        service::change_ca,
        &["tls.md#use-your-own-ca", "certificates.md#with-your-own-ca", "certificates.md#change-the-ca"],
    ),
];

impl Operator {
    /// Follows a procedure of the manual, and audits the site.
    pub(super) fn follow_manual(&mut self, name: &str) -> Result<()> {
        let script = SCRIPTS.iter().find(|script| script.name == name).context("no such script")?;
        while !script.members.contains(&self.members.len()) {
            let is_small = self.members.len() < *script.members.start();
            if is_small { members::add(self) } else { members::remove(self) }?;
            self.tidy()?;
        }
        let before = self.before()?;
        self.typed.clear();
        (script.run)(self)?;
        for (section, commands) in page::procedures()?.into_iter().filter(|(it, _)| script.sections.contains(&&**it)) {
            let left = (0..commands.len()).find(|at| !self.typed.contains(&(section.clone(), *at)));
            ensure!(left.is_none(), "no verdict: {name:?} has not run command {left:?} of {section}");
        }
        self.audit(&before, script.announced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::careless::life::SET_UP;

    /// These need an init system or Kubernetes, and their page says that they were run by hand.
    const NOT_RUN: [&str; 7] = [
        "migration.md#systemd",
        "migration.md#move-to-mechis-unit",
        "migration.md#kubeadm-stacked-etcd",
        "migration.md#a-statefulset",
        "migration.md#back-under-systemd",
        "migration.md#back-under-kubeadm",
        "migration.md#back-in-a-statefulset",
    ];

    #[test]
    fn every_procedure_of_the_manual_has_a_script() {
        let run = SCRIPTS.iter().flat_map(|script| script.sections).chain(&SET_UP).chain(&NOT_RUN);
        let mut sections = page::procedures().unwrap();
        run.for_each(|section| drop(sections.remove(*section)));
        // `upgrade_release` runs it.
        sections.remove("upgrade.md#downgrade");
        assert!(sections.is_empty(), "no script runs {sections:#?}");
        assert!(page::text("migration.md").unwrap().contains("were followed once, and no test repeats them"));
    }

    #[test]
    fn a_script_allows_only_errors_and_alerts_that_its_pages_name() {
        for script in SCRIPTS {
            let pages = script.sections.iter().map(|section| page::text(section.split('#').next().unwrap()).unwrap());
            let text: String = pages.collect();
            let unnamed: Vec<_> = script.announced.iter().filter(|it| !text.contains(**it)).collect();
            assert!(unnamed.is_empty(), "{}: {unnamed:?}", script.name);
        }
    }
}
