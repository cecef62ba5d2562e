//! The checks that can refuse a takeover.
//!
//! A starting member, `mechi prepare` and `mechi config` all call these functions, so the two commands correctly
//! predict whether a start would be refused.

use super::budget::Budget;
use super::decide::{Log, Stage, Standing};
use super::directory::{Directory, KEPT, REPLACE, Record};
use super::listen_urls;
use super::own_standing::{bootstrap, first_standing};
use crate::config::Config;
use crate::config::addresses::WITHOUT_CERTIFICATES;
use crate::etcd_files::stopped_member::Stopped;
use crate::member::recover;
use crate::storage::recovery::{folder, is_blank};
use anyhow::{Result, bail, ensure};
use mechi_core::apply::state::State;
use mechi_core::limits::MEMBERS_MAX;
use mechi_core::store::tally::Tally;
use mechi_etcd::directory::DATABASE;

/// Checks the flags against the data directory. It reads no data, so it is safe while etcd runs. Returns the warnings,
/// or `None` if the directory is not etcd's.
///
/// # Errors
///
/// A start would be refused. The message says what to do.
pub fn check(config: &Config) -> Result<Option<Vec<String>>> {
    let directory = Directory::new(config);
    let shown = config.data_dir.display();
    match directory.is_etcds() {
        Ok(true) => {}
        Ok(false) => {
            check_start_without_takeover(config, &directory)?;
            recover::check_flags(config)?;
            return Ok(None);
        }
        Err(why) => return Ok(Some(vec![format!("data directory {shown} is not checked: {why:#}")])),
    }

    match directory.current_record()? {
        None => check_flags(config, &directory)?,
        Some(Record { standing: None, .. }) => {
            return Ok(Some(vec![format!("a start resumes the takeover of data directory {shown}")]));
        }
        Some(_) => bail!(put_back_message(config)),
    }

    let mut warnings = vec![format!("data directory {shown} is etcd's: a start takes this member over")];
    // The file is at least as large as its data.
    let data = Tally { bytes: directory.path(DATABASE).metadata()?.len(), ..Tally::default() };
    if let Err(why) = Budget::of_switch(&directory, data) {
        warnings.push(format!("by the size of its database file, {why:#}"));
    }
    if config.requires_authentication {
        warnings.push(format!("a start is refused unless etcd has authentication enabled: {WITHOUT_CERTIFICATES}"));
    }
    Ok(Some(warnings))
}

/// The error message for when the operator has put etcd's files back after the takeover moved them aside.
pub(super) fn put_back_message(config: &Config) -> String {
    let shown = config.data_dir.display();
    format!(
        "etcd's files were put back into data directory {shown} after mechi had begun to take it over, and may lack \
         acknowledged writes: move {shown}/member away again. To go back to older data, restore a snapshot"
    )
}

/// Checks a data directory that is not etcd's.
pub(super) fn check_start_without_takeover(config: &Config, directory: &Directory) -> Result<()> {
    refuse_empty_start(config, directory)?;
    folder::refuse_foreign(&directory.disk)
}

/// Refuses to start an empty cluster if the files suggest that the operator meant to start on existing data.
fn refuse_empty_start(config: &Config, directory: &Directory) -> Result<()> {
    let shown = config.data_dir.display();
    // Only a blank directory is checked here. Any other is checked when the member is opened.
    if !matches!(is_blank(&config.data_dir), Ok(true)) {
        return Ok(());
    }

    let is_member_folder = directory.has("snap/db")? || (directory.has("identity")? && directory.has("snap")?);
    if is_member_folder {
        bail!("{shown} is the folder `member` of a data directory: give the directory above it as --data-dir");
    }

    ensure!(
        config.joins || !directory.record()?.is_some_and(|record| record.is_installed),
        "data directory {shown} was taken over from etcd, and its folder `member` is missing or empty: put that \
         back. {REPLACE}"
    );
    Ok(())
}

/// Runs the checks that need not read etcd's data.
pub(super) fn check_flags(config: &Config, directory: &Directory) -> Result<()> {
    ensure!(
        !config.forces_new_cluster,
        "--force-new-cluster does not act on etcd's data directory: start without it. If etcd has lost its quorum \
         for good, recover it with etcd first"
    );
    listen_urls::check(config)?;
    directory.check()
}

/// Runs the new member's startup checks early, while going back to etcd is still possible. Returns the disk budget for
/// the switch to Mechi.
pub(super) fn check_member(config: &Config, directory: &Directory, stopped: &Stopped) -> Result<Budget> {
    let own = first_standing(stopped);
    let meta = &stopped.meta;
    ensure!(meta.members.len() <= MEMBERS_MAX, "etcd has more than {MEMBERS_MAX} members: remove some under etcd");

    let members = meta.members.iter().map(|member| (member.id, member.clone())).collect();
    let state = State { members, members_removed: own.log.removed.iter().copied().collect(), ..State::empty() };
    bootstrap(&own, &own.log).check(config, &state)?;

    ensure!(
        !config.requires_authentication || meta.auth.as_ref().is_some_and(|auth| auth.enabled),
        "other machines reach --listen-client-urls, and authentication is disabled: {WITHOUT_CERTIFICATES}"
    );

    let is_only_voter = own.log.voters().eq([own.log.member]);
    if is_only_voter && let Some(obstacle) = &stopped.obstacle {
        bail!("the only voter of etcd cannot be taken over, and its directory is unchanged: {obstacle}");
    }

    ensure!(
        config.drops_v2 || !stopped.has_v2_keys,
        "etcd has keys of its v2 API, which mechi does not serve, and its directory is unchanged. Move their \
             clients to the v3 API under etcd. Then add --takeover-drop-v2 on each member: these keys stay only in \
             {KEPT}"
    );

    Budget::of_switch(directory, stopped.tally)
}

/// Checks that a member can adopt the `chosen` log without silently losing data. `standing` is the member's published
/// summary of its own log and progress.
pub(super) fn check_decision(standing: &Standing, chosen: &Log) -> Result<()> {
    let own = &standing.log;
    ensure!(
        chosen.members.iter().any(|seat| seat.id == own.member),
        "member {:x} was removed under etcd, and the others have taken the cluster over without it: move its data \
         directory aside, and add this machine again with `mechictl member add`",
        own.member
    );
    ensure!(
        own.commit <= chosen.last_index(),
        "the other members have taken over at entry {}, and this one knows that entry {} is committed: they began \
         with older data, as after a restore. To keep their data and lose the rest: {REPLACE}",
        chosen.last_index(),
        own.commit
    );
    if !own.contradicts(chosen) {
        return Ok(());
    }

    let revision = own.revision();
    let chosen_revision = chosen.revision();
    // Two kinds of members adopt the chosen log even if their own revision is higher. A fenced member has already
    // locked etcd out, and the others may need it for their quorum. An unfit member's log is not trusted, so its
    // revision proves nothing.
    let must_follow = matches!(standing.stage, Stage::Unfit | Stage::Fenced);
    ensure!(
        revision <= chosen_revision || must_follow,
        "the other members have taken over at revision {chosen_revision}, and this one has revision {revision} at the \
         same log position: they were restored from an older snapshot, or etcd's members had diverged. To keep this \
         member's data, stop all members, and restore one snapshot on all of them. To keep the others' data and lose \
         the rest: {REPLACE}"
    );

    tracing::warn!(
        revision,
        chosen_revision,
        "this member's data differs from the others' at the same log position, as after a restore of another \
         snapshot: it takes theirs, and keeps its own in {KEPT}"
    );
    Ok(())
}
