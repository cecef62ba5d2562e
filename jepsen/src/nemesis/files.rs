//! Damaged and lost files of a stopped member. It may refuse to start, or repair itself; it must not serve wrong data. A member
//! that refuses gets the files back that it had when it stopped.

use super::context::Context;
use super::damage::{Damage, used_bytes};
use crate::limits::CONVERGE_MAX;
use anyhow::{Context as _, Result, ensure};
use mechi_checker::edn::Edn;
use mechi_harness::cluster::{Cluster, LATE, Outcome};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// How long a member may take to serve or to refuse.
const STARTS_WITHIN: Duration = Duration::from_secs(10);

/// How long a new member may take to serve, on a busy machine.
const JOINS_WITHIN: Duration = Duration::from_secs(60);

/// The end of a killed member's log that is not damaged: there, damage looks like an interrupted write (docs/reference/formats.md says
/// from where on).
const TORN_TAIL_BYTES: u64 = 256 << 10;

/// The files that are damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Wal,
    Snapshot,
    Store,
}

impl Part {
    fn name(self) -> &'static str {
        match self {
            Self::Wal => "corrupt-wal",
            Self::Snapshot => "corrupt-snapshot",
            Self::Store => "corrupt-store",
        }
    }

    /// Its files that are not empty, each with its length without the zeros at its end.
    fn files(self, data_dir: &Path) -> Result<Vec<(PathBuf, u64)>> {
        let member = data_dir.join("member");
        let all = walk(&member)?;
        let below = |path: &Path| path.strip_prefix(&member).map(Path::to_path_buf).unwrap_or_default();
        let own = all.into_iter().filter(|path| {
            let (below, kind) = (below(path), path.extension().and_then(|kind| kind.to_str()));
            match self {
                Self::Wal => below.starts_with("wal") && kind == Some("wal"),
                Self::Snapshot => below.starts_with("snap"),
                Self::Store => below.to_str().is_some_and(|below| below.starts_with("store-")),
            }
        });
        let mut files = Vec::new();
        for path in own {
            let bytes = used_bytes(&path)?;
            if bytes > 0 {
                files.push((path, bytes));
            }
        }
        Ok(files)
    }
}

/// Damages some files of a stopped member and starts it.
pub(super) async fn corrupt(ctx: &mut Context<'_>, part: Part) -> Result<()> {
    let (cluster, n) = (ctx.cluster, ctx.victim());
    // A member that is stopped every few seconds may never finish its first snapshot.
    if part == Part::Snapshot && !ctx.is_shared && !has_snapshot(&cluster.data_dir(n)) {
        ctx.hold(100..200).await;
        return Ok(());
    }
    let in_order = ctx.rng.chance(50);
    ctx.begin(part.name(), ctx.each(&[n], if in_order { "stopped" } else { "killed" }));
    // An end before this fault is a violation.
    cluster.ended(n);
    cluster.allow_end(n, true);
    tokio::task::block_in_place(|| {
        if in_order && cluster.is_running(n) && cluster.stop(n).is_err() {
            cluster.violation(n, &format!("{LATE} did not stop after SIGTERM"));
        }
        cluster.kill(n)
    })?;
    let data_dir = cluster.data_dir(n);
    let backup = Backup::new(cluster, n)?;
    let mut files = tokio::task::block_in_place(|| part.files(&data_dir))?;
    if part == Part::Wal && !in_order {
        // The newest segment is the last by name.
        files.sort();
        if let Some((_, bytes)) = files.last_mut() {
            *bytes = bytes.saturating_sub(TORN_TAIL_BYTES);
        }
        files.retain(|(_, bytes)| *bytes > 0);
    }
    let (mut damages, mut is_damaged) = (Vec::new(), false);
    if !files.is_empty() {
        for _ in 0..1 + ctx.rng.below(3) {
            let (path, bytes) = ctx.rng.pick(&files).clone();
            let damage = Damage::draw(&mut ctx.rng, bytes);
            // An earlier damage may have truncated the file.
            let bytes_now = std::fs::metadata(&path)?.len();
            if bytes_now < bytes {
                continue;
            }
            is_damaged |= damage.apply(&path)?;
            let name = path.strip_prefix(&data_dir).unwrap_or(&path).display().to_string();
            damages.push(Edn::text(format!("{name}: {damage}")));
        }
    }
    ctx.begin(&format!("{}-done", part.name()), Edn::Vector(damages));
    start(ctx, n, &backup, part.name(), is_damaged).await
}

fn has_snapshot(data_dir: &Path) -> bool {
    let mut files = std::fs::read_dir(data_dir.join("member/snap")).into_iter().flatten().flatten();
    files.any(|file| file.path().extension().is_some_and(|kind| kind == "snap"))
}

/// Removes a stopped member's database.
pub(super) async fn lose_store(ctx: &mut Context<'_>) -> Result<()> {
    let (cluster, n) = (ctx.cluster, ctx.victim());
    ctx.begin("engine-lost", ctx.each(&[n], "lost"));
    cluster.kill(n)?;
    let backup = Backup::new(cluster, n)?;
    let member = cluster.data_dir(n).join("member");
    let mut lost = false;
    for entry in std::fs::read_dir(&member).with_context(|| format!("list {}", member.display()))? {
        let path = entry?.path();
        if path.file_name().and_then(|name| name.to_str()).is_some_and(|name| name.starts_with("store-")) {
            std::fs::remove_dir_all(&path)?;
            lost = true;
        }
    }
    start(ctx, n, &backup, "engine-lost", lost).await
}

/// Starts a member with changed files; if it refuses, it gets its own files back.
async fn start(ctx: &mut Context<'_>, n: usize, backup: &Backup, f: &str, is_changed: bool) -> Result<()> {
    let (cluster, name) = (ctx.cluster, ctx.cluster.name(n).to_owned());
    ctx.hold(0..500).await;
    cluster.spawn_only(n)?;
    cluster.allow_end(n, true);
    let outcome = cluster.serves_within(n, if ctx.is_shared { STARTS_WITHIN } else { CONVERGE_MAX }).await;
    cluster.allow_end(n, false);
    match outcome {
        Outcome::Serves if is_changed => ctx.effect(format!("{name} serves with changed files ({f})")),
        Outcome::Serves => {}
        Outcome::Ended(status) => {
            let log = cluster.members[n].log();
            let why = log.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or_default().to_owned();
            ctx.begin(&format!("{f}-refused"), ctx.one(n, why));
            if f == "engine-lost" || f == "corrupt-store" {
                cluster.violation(n, &format!("does not start without its working store: {status}"));
            } else if is_changed {
                ctx.effect(format!("{name} refused damaged files ({f})"));
            } else {
                cluster.violation(n, &format!("refused unchanged files: {status}"));
            }
            backup.restore(cluster, n)?;
            cluster.spawn_only(n)?;
        }
        Outcome::Late if !ctx.is_shared => cluster.violation(n, &format!("{LATE} neither serves nor refuses ({f})")),
        Outcome::Late => ctx.begin(&format!("{f}-late"), ctx.each(&[n], "late")),
    }
    ctx.healed(f);
    ctx.hold(300..2_000).await;
    Ok(())
}

/// Starts a member with an empty directory. It must be refused: it could vote a second time in one term.
pub(super) async fn wipe(ctx: &mut Context<'_>) -> Result<()> {
    let (cluster, n) = (ctx.cluster, ctx.victim());
    let name = cluster.name(n).to_owned();
    ctx.begin("wipe", ctx.each(&[n], "wiped"));
    cluster.kill(n)?;
    let backup = Backup::new(cluster, n)?;
    empty(&cluster.data_dir(n))?;
    cluster.spawn_only(n)?;
    cluster.allow_end(n, true);
    match cluster.serves_within(n, STARTS_WITHIN).await {
        Outcome::Serves => cluster.violation(n, "serves under its old identity with an empty data directory"),
        Outcome::Ended(_) => ctx.effect(format!("{name} was refused without its data")),
        // It waits until a peer answers whether it is known.
        Outcome::Late => ctx.begin("wipe-late", ctx.each(&[n], "late")),
    }
    cluster.kill(n)?;
    backup.restore(cluster, n)?;
    cluster.spawn_only(n)?;
    ctx.healed("wipe");
    ctx.hold(300..2_000).await;
    Ok(())
}

/// A member ends and its files are gone; a new member takes its place.
pub(super) async fn replace(ctx: &mut Context<'_>) -> Result<()> {
    let cluster = ctx.cluster;
    let leader = cluster.leader_now().await.filter(|_| ctx.rng.chance(50));
    let n = leader.unwrap_or_else(|| ctx.rng.below(cluster.len() as u64) as usize);
    let name = cluster.name(n).to_owned();
    ctx.begin("replace", ctx.each(&[n], "replaced"));
    cluster.kill(n)?;
    empty(&cluster.data_dir(n))?;
    cluster.replace(n).await?;
    ctx.hold(0..500).await;
    cluster.spawn_only(n)?;
    match cluster.serves_within(n, JOINS_WITHIN).await {
        Outcome::Serves => ctx.effect(format!("{name} was replaced")),
        Outcome::Ended(status) => cluster.violation(n, &format!("ended with {status} when it joined the cluster")),
        Outcome::Late => cluster.violation(n, &format!("{LATE} does not serve {JOINS_WITHIN:?} after it joined")),
    }
    ctx.healed("replace");
    ctx.hold(200..1_500).await;
    Ok(())
}

/// A copy of a stopped member's data.
struct Backup {
    folder: PathBuf,
}

impl Backup {
    fn new(cluster: &Cluster, n: usize) -> Result<Self> {
        let folder = cluster.home().join(format!("{}.backup", cluster.name(n)));
        if folder.exists() {
            std::fs::remove_dir_all(&folder)?;
        }
        std::fs::create_dir(&folder)?;
        copy(&cluster.data_dir(n), &folder)?;
        Ok(Self { folder })
    }

    fn restore(&self, cluster: &Cluster, n: usize) -> Result<()> {
        ensure!(!cluster.is_running(n), "only a stopped member's files can be restored");
        empty(&cluster.data_dir(n))?;
        copy(&self.folder, &cluster.data_dir(n))
    }
}

/// Copies the content of a folder; sparse files stay sparse.
fn copy(from: &Path, to: &Path) -> Result<()> {
    let ran = tokio::task::block_in_place(|| {
        Command::new("cp").args(["-a", "--sparse=always"]).arg(from.join(".")).arg(to).output()
    })?;
    ensure!(ran.status.success(), "cp: {}", String::from_utf8_lossy(&ran.stderr));
    Ok(())
}

/// Removes the content of a folder, which itself may be a disk.
fn empty(folder: &Path) -> Result<()> {
    for entry in std::fs::read_dir(folder).with_context(|| format!("list {}", folder.display()))? {
        let path = entry?.path();
        if path.is_dir() { std::fs::remove_dir_all(&path)? } else { std::fs::remove_file(&path)? }
    }
    Ok(())
}

/// Every file below a folder, in order.
fn walk(folder: &Path) -> Result<Vec<PathBuf>> {
    let (mut found, mut folders) = (Vec::new(), vec![folder.to_owned()]);
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).with_context(|| format!("list {}", folder.display()))? {
            let path = entry?.path();
            if path.is_dir() { folders.push(path) } else { found.push(path) }
        }
    }
    found.sort();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_has_its_own_files() {
        let home = tempfile::tempdir().expect("a folder");
        let all = ["wal/01.wal", "wal/02.free", "snap/7.snap", "snap/7-0.chunk", "store-abc/db", "identity"];
        for path in all.map(|path| home.path().join("member").join(path)) {
            std::fs::create_dir_all(path.parent().expect("has one")).expect("is made");
            std::fs::write(path, "something").expect("writes");
        }
        let names = |part: Part| {
            let files = part.files(home.path()).expect("lists");
            let name = |(path, _): (PathBuf, u64)| path.file_name().expect("a file").to_string_lossy().into_owned();
            files.into_iter().map(name).collect::<Vec<_>>()
        };
        assert_eq!(names(Part::Wal), ["01.wal"]);
        assert_eq!(names(Part::Snapshot), ["7-0.chunk", "7.snap"]);
        assert_eq!(names(Part::Store), ["db"]);
        empty(home.path()).expect("removes");
        assert!(home.path().exists() && walk(home.path()).expect("lists").is_empty());
    }
}
