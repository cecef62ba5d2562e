//! The check of the stored data's format at each start, and the command `migrate`, which migrates an older version's
//! data.

use crate::limits::{MIGRATE_WAIT_MAX, OLD_LEADER_LOOK, READ_RETRY};
use crate::store::Store;
use anyhow::{Context as _, Result, bail};
use clap::Args;
use mechi_model::format::{self, Refusal};
use mechi_model::kv::{Error, Etcd, Kv};
use mechi_model::migrate::{Mode, Report, run as migrate};
use std::io::Write;
use std::time::Instant;
use tokio::sync::watch;
use tokio::time::sleep;

/// The command's options.
#[derive(Args, Clone, Debug)]
pub struct Migrate {
    #[command(flatten)]
    pub store: Store,
    /// Prints what would be moved, and changes nothing
    #[arg(long)]
    dry_run: bool,
    /// Leaves the older version's objects where they are and starts without any
    #[arg(long, conflicts_with = "dry_run")]
    start_empty: bool,
}

impl Migrate {
    /// Migrates the store's data.
    ///
    /// - Errors: a replica still leads after `MIGRATE_WAIT_MAX`; a newer version wrote the data; the store does not
    ///   answer.
    pub async fn run(&self) -> Result<bool> {
        let mode = match (self.dry_run, self.start_empty) {
            (true, _) => Mode::DryRun,
            (_, true) => Mode::StartEmpty,
            _ => Mode::Move,
        };
        let kv = self.store.open()?;
        let report = without_leader(&kv, mode, &mut std::io::stdout()).await?;
        print_report(&report, mode, &mut std::io::stdout())?;
        Ok(true)
    }
}

/// Migrates. Waits for the lease of a leader that was killed shortly before.
async fn without_leader<K: Kv>(kv: &K, mode: Mode, out: &mut impl Write) -> Result<Report> {
    let begun = Instant::now();
    loop {
        // The migration goes on if standard output is closed.
        let mut line = |line: String| drop(writeln!(out, "{line}"));
        match migrate(kv, mode, &mut line).await {
            Err(Refusal::Leads { .. }) if begun.elapsed() < MIGRATE_WAIT_MAX => sleep(OLD_LEADER_LOOK).await,
            done => return done.context("migrate the control plane's data"),
        }
    }
}

fn print_report(report: &Report, mode: Mode, out: &mut impl Write) -> Result<()> {
    let would = if mode == Mode::DryRun { "would be " } else { "" };
    for (key, why) in &report.left {
        writeln!(out, "{would}left as it is: {key}: {why}")?;
    }
    let Report { moved, foreign, left } = report;
    let left = left.len();
    writeln!(out, "{moved} objects {would}moved, {left} {would}left as they are, {foreign} belong to other programs")?;
    Ok(())
}

/// Waits for the store and checks the format of its data before anything else is read or written. A replica that may
/// become the leader (`leads`) also waits until no older version's replica leads, and keeps those from ever leading
/// again.
///
/// - Errors: an older or a newer version wrote the data.
pub async fn ready(store: &Store, leads: bool, stop: &mut watch::Receiver<bool>) -> Result<()> {
    let kv: Etcd = store.open()?;
    let mut logged = None;
    while !*stop.borrow() {
        let checked = if leads { format::claim(&kv).await } else { format::check(&kv).await };
        let (refusal, wait) = match checked {
            Ok(()) => return Ok(()),
            Err(refusal @ Refusal::Leads { .. }) => (refusal, OLD_LEADER_LOOK),
            Err(refusal @ Refusal::Store(Error::Unavailable(_) | Error::Unknown(_) | Error::Compacted(_))) => {
                (refusal, READ_RETRY)
            }
            Err(Refusal::Store(error)) => {
                let rights = "; --user or --cert must name a user who may read /registry/, and also write \
                              /registry/_coord/ and /mechi-control";
                let is_denied =
                    ["permission denied", "user name is empty"].iter().any(|text| error.to_string().contains(text));
                bail!("check the format of the stored data: {error}{}", if is_denied { rights } else { "" });
            }
            Err(refusal) => bail!(refusal),
        };
        let why = refusal.to_string();
        if logged.as_ref() != Some(&why) {
            tracing::warn!(%why, "waiting for the store");
            logged = Some(why);
        }
        tokio::select! {
            // An error means that the sender is gone, because the program ends.
            _ = stop.changed() => {}
            () = sleep(wait) => {}
        }
    }
    Ok(())
}
