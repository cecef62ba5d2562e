//! Damaged and missing files of a stopped member.
//!
//! The member may repair itself, or refuse to start. It must not serve wrong data, which the checkers would find. If it
//! refuses to start, we restore its undamaged files, so that the run can go on.

use super::context::Context;
use super::damage::{Damage, used_bytes};
use super::data_dir::{Backup, files_below, list};
use crate::limits::CONVERGE_MAX;
use crate::run_files::file_name;
use anyhow::Result;
use mechi_checker::edn::Edn;
use mechi_harness::cluster::{Cluster, LATE, Outcome};
use mechi_harness::rng::Rng;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long to wait for a member to serve or to refuse to start, when other faults may prevent both.
pub(super) const STARTS_WITHIN: Duration = Duration::from_secs(10);

/// This many bytes at the end of a killed member's WAL are never damaged. Damage there would look like a torn write,
/// which a member may cut off (docs/reference/formats.md).
const TORN_TAIL_BYTES: u64 = 256 << 10;

/// The name prefix of the folders that hold a member's sled database.
const STORE_PREFIX: &str = "store-";

/// The files that are damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Wal,
    /// The files of the database's checkpoint.
    Snapshot,
    Store,
}

/// A file that can be damaged.
struct Target {
    path: PathBuf,
    /// The number of bytes at the start of the file that may be damaged.
    bytes: u64,
}

impl Part {
    fn fault_name(self) -> &'static str {
        match self {
            Self::Wal => "corrupt-wal",
            Self::Snapshot => "corrupt-snapshot",
            Self::Store => "corrupt-store",
        }
    }

    /// The part's files that have content, in the order of their names.
    fn files(self, data_dir: &Path) -> Result<Vec<Target>> {
        let member_dir = data_dir.join("member");

        let mut targets = Vec::new();
        for path in files_below(&member_dir)? {
            if !self.contains(path.strip_prefix(&member_dir)?) {
                continue;
            }
            let bytes = used_bytes(&path)?;
            if bytes > 0 {
                targets.push(Target { path, bytes });
            }
        }
        Ok(targets)
    }

    /// Whether a path below `member/` belongs to this part.
    fn contains(self, path: &Path) -> bool {
        match self {
            Self::Wal => path.starts_with("wal") && has_extension(path, "wal"),
            Self::Snapshot => Self::Store.contains(path) && file_name(path).starts_with("checkpoint"),
            Self::Store => path.to_string_lossy().starts_with(STORE_PREFIX),
        }
    }
}

/// What a fault has done to a member's files.
struct Harm {
    fault: &'static str,
    /// Whether any byte has changed.
    has_changed_files: bool,
    /// Whether only the database is affected. The member must then get it from the others, if they can serve.
    affects_only_store: bool,
}

/// Stops a member, damages some of its files, and starts it again.
pub(super) async fn corrupt(ctx: &mut Context<'_>, part: Part) -> Result<()> {
    let cluster = ctx.cluster;
    let member = ctx.random_victim();
    let data_dir = cluster.data_dir(member);
    let fault = part.fault_name();

    // A member that is stopped every few seconds may never finish its first snapshot, so skip this fault until the
    // member has a snapshot.
    if part == Part::Snapshot && !ctx.has_concurrent_faults && part.files(&data_dir).is_ok_and(|files| files.is_empty())
    {
        ctx.sleep(100..200).await;
        return Ok(());
    }

    let is_clean_stop = ctx.rng.chance(50);
    ctx.record_members(fault, &[member], if is_clean_stop { "stopped" } else { "killed" });
    tokio::task::block_in_place(|| stop(cluster, member, is_clean_stop))?;
    let backup = Backup::take(cluster, member)?;

    let mut targets = tokio::task::block_in_place(|| part.files(&data_dir))?;
    if part == Part::Wal && !is_clean_stop {
        spare_torn_tail(&mut targets);
    }
    let damaged = damage_some(&targets, &data_dir, &mut ctx.rng)?;
    ctx.record(&format!("{fault}-done"), Edn::Vector(damaged.descriptions));

    let harm = Harm { fault, has_changed_files: damaged.has_changed_files, affects_only_store: part != Part::Wal };
    restart(ctx, member, &backup, harm).await
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found == extension)
}

fn stop(cluster: &Cluster, member: usize, is_clean_stop: bool) -> Result<()> {
    // This records a violation if the member has ended before the fault.
    cluster.ended(member);
    cluster.allow_end(member, true);

    if is_clean_stop && cluster.is_running(member) && cluster.stop(member).is_err() {
        cluster.violation(member, &format!("{LATE} did not stop after SIGTERM"));
    }
    cluster.kill(member)?;
    Ok(())
}

/// Excludes the end of the newest segment, which is the last by name.
fn spare_torn_tail(segments: &mut Vec<Target>) {
    if let Some(newest) = segments.last_mut() {
        newest.bytes = newest.bytes.saturating_sub(TORN_TAIL_BYTES);
    }
    segments.retain(|segment| segment.bytes > 0);
}

#[derive(Default)]
struct Damaged {
    descriptions: Vec<Edn>,
    has_changed_files: bool,
}

/// Damages the files in one to three random places.
fn damage_some(targets: &[Target], data_dir: &Path, rng: &mut Rng) -> Result<Damaged> {
    let mut damaged = Damaged::default();
    if targets.is_empty() {
        return Ok(damaged);
    }

    for _ in 0..1 + rng.below(3) {
        let Target { path, bytes } = rng.pick(targets);
        let damage = Damage::draw(rng, *bytes);
        // An earlier round of this loop may have truncated the file.
        let was_truncated = std::fs::metadata(path)?.len() < *bytes;
        if was_truncated {
            continue;
        }

        damaged.has_changed_files |= damage.apply(path)?;
        damaged.descriptions.push(Edn::text(format!("{}: {damage}", path.strip_prefix(data_dir)?.display())));
    }
    Ok(damaged)
}

/// Kills a member, removes its database, and starts it again.
pub(super) async fn remove_store(ctx: &mut Context<'_>) -> Result<()> {
    let cluster = ctx.cluster;
    let member = ctx.random_victim();
    let fault = "engine-lost";
    ctx.record_members(fault, &[member], "lost");

    cluster.kill(member)?;
    let backup = Backup::take(cluster, member)?;

    let mut stores = list(&cluster.data_dir(member).join("member"))?;
    stores.retain(|path| file_name(path).starts_with(STORE_PREFIX));
    for store in &stores {
        std::fs::remove_dir_all(store)?;
    }

    restart(ctx, member, &backup, Harm { fault, has_changed_files: !stores.is_empty(), affects_only_store: true }).await
}

/// Starts a member on its harmed files, and judges how it reacts.
async fn restart(ctx: &mut Context<'_>, member: usize, backup: &Backup<'_>, harm: Harm) -> Result<()> {
    let cluster = ctx.cluster;
    let name = cluster.name(member);
    let Harm { fault, has_changed_files, affects_only_store } = harm;
    ctx.sleep(0..500).await;

    cluster.spawn_only(member)?;
    cluster.allow_end(member, true);
    let timeout = if ctx.has_concurrent_faults { STARTS_WITHIN } else { CONVERGE_MAX };
    let outcome = cluster.serves_within(member, timeout).await;
    cluster.allow_end(member, false);

    match outcome {
        Outcome::Serves if has_changed_files => {
            ctx.record_effect(format!("{name} serves with changed files ({fault})"))
        }
        Outcome::Serves => {}
        Outcome::Ended(status) => {
            ctx.record_text(&format!("{fault}-refused"), member, &ctx.last_log_line(member));
            if affects_only_store && !ctx.has_concurrent_faults && cluster.members.len() > 2 {
                cluster.violation(member, &format!("does not get its database from its peers: {status}"));
            } else if has_changed_files {
                ctx.record_effect(format!("{name} refused damaged files ({fault})"));
            } else {
                cluster.violation(member, &format!("refused unchanged files: {status}"));
            }

            backup.restore()?;
            cluster.spawn_only(member)?;
        }
        Outcome::Late if ctx.has_concurrent_faults => ctx.record_members(&format!("{fault}-late"), &[member], "late"),
        Outcome::Late => cluster.violation(member, &format!("{LATE} neither serves nor refuses ({fault})")),
    }
    ctx.record_healed(fault);

    ctx.sleep(300..2_000).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_has_its_own_files() {
        let home = tempfile::tempdir().expect("a folder");
        let all = ["wal/01.wal", "wal/02.free", "store-abc/checkpoint", "store-abc/db", "identity"];
        for path in all.map(|path| home.path().join("member").join(path)) {
            std::fs::create_dir_all(path.parent().expect("has one")).expect("is made");
            std::fs::write(path, "something").expect("writes");
        }
        let names = |part: Part| {
            let files = part.files(home.path()).expect("lists");
            files.iter().map(|file| file_name(&file.path)).collect::<Vec<_>>()
        };
        assert_eq!(names(Part::Wal), ["01.wal"]);
        assert_eq!(names(Part::Snapshot), ["checkpoint"]);
        assert_eq!(names(Part::Store), ["checkpoint", "db"]);
        super::super::data_dir::remove_content(home.path()).expect("removes");
        assert!(home.path().exists() && files_below(home.path()).expect("lists").is_empty());
    }
}
