//! The check of the stored data's format at each start, and the command `migrate`, which migrates an older version's
//! data.

use crate::limits::{MIGRATE_LEADER_POLL, MIGRATE_WAIT_MAX, READ_RETRY};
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
    /// # Errors
    ///
    /// Fails if a replica still leads after `MIGRATE_WAIT_MAX`, if a newer version wrote the data, or if the store does
    /// not answer.
    pub async fn run(&self) -> Result<bool> {
        let mode = self.mode();
        let kv = self.store.open()?;

        let report = migrate_once_leaderless(&kv, mode, &mut std::io::stdout()).await?;
        print_report(&report, mode, &mut std::io::stdout())?;
        Ok(true)
    }

    fn mode(&self) -> Mode {
        if self.dry_run {
            Mode::DryRun
        } else if self.start_empty {
            Mode::StartEmpty
        } else {
            Mode::Move
        }
    }
}

/// Migrates as soon as no replica leads. The lease of a leader that was just killed has to expire first.
async fn migrate_once_leaderless<K: Kv>(kv: &K, mode: Mode, out: &mut impl Write) -> Result<Report> {
    let started = Instant::now();
    // The migration goes on if standard output is closed.
    let mut print_line = |line: String| {
        let _ = writeln!(out, "{line}");
    };

    loop {
        match migrate(kv, mode, &mut print_line).await {
            Err(Refusal::Leads { .. }) if started.elapsed() < MIGRATE_WAIT_MAX => sleep(MIGRATE_LEADER_POLL).await,
            result => return result.context("migrate the control plane's data"),
        }
    }
}

fn print_report(report: &Report, mode: Mode, out: &mut impl Write) -> Result<()> {
    let Report { moved, foreign, left } = report;
    let would = if mode == Mode::DryRun { "would be " } else { "" };

    for (key, why) in left {
        writeln!(out, "{would}left as it is: {key}: {why}")?;
    }

    let left = left.len();
    writeln!(out, "{moved} objects {would}moved, {left} {would}left as they are, {foreign} belong to other programs")?;
    Ok(())
}

/// Waits for the store and checks the format of its data, before anything else is read or written. Returns early on
/// `stop`.
///
/// A replica that `may_lead` also writes the format key into a store that has none.
///
/// # Errors
///
/// Fails if an older or a newer version wrote the data, or if the store refuses the check.
pub async fn ready(store: &Store, may_lead: bool, stop: &mut watch::Receiver<bool>) -> Result<()> {
    let kv: Etcd = store.open()?;
    let mut logged_reason = None;

    while !*stop.borrow() {
        let checked = if may_lead { format::claim(&kv).await } else { format::check(&kv).await };
        let Err(refusal) = checked else { return Ok(()) };
        match &refusal {
            Refusal::Store(Error::Unavailable(_) | Error::Unknown(_) | Error::Compacted(_)) => {}
            Refusal::Store(error) => bail!("check the format of the stored data: {error}{}", advice_on_rights(error)),
            _ => bail!(refusal),
        }

        let why = refusal.to_string();
        if logged_reason.as_ref() != Some(&why) {
            tracing::warn!(%why, "waiting for the store");
            logged_reason = Some(why);
        }

        tokio::select! {
            // An error means that the sender is gone, because the program ends.
            _ = stop.changed() => {}
            () = sleep(READ_RETRY) => {}
        }
    }
    Ok(())
}

/// Returns advice to append to an error of the store. It is empty unless the user lacks a permission.
fn advice_on_rights(error: &Error) -> &'static str {
    let message = error.to_string();
    if message.contains("permission denied") || message.contains("user name is empty") {
        "; --user or --cert must name a user who may read /registry/, and also write /mechi-control"
    } else {
        ""
    }
}
