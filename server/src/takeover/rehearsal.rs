//! Prepares a takeover beside the running etcd: all checks of a start, and the conversion of the data so far.
//!
//! etcd changes its database in place, so a snapshot stands in for that. Its WAL is only appended to, and is read as it
//! is.

use super::budget::Budget;
use super::checks::{check_flags, check_member};
use super::converter::{Converter, Work};
use super::directory::{Directory, KEPT, STATES};
use super::hashes::{self, Hash};
use super::limits::{HASH_PAUSE, KUBELET_TIME, READ_ATTEMPTS_MAX, SWITCH_TIME};
use super::peers::Asker;
use super::prepared::Verify;
use super::standing;
use crate::backup::stopped::Stopped;
use crate::config::{Config, Quota};
use crate::storage::recovery::WAL_DIR;
use crate::tls::Sides;
use anyhow::{Context, Result, bail, ensure};
use mechi_core::mvcc::{HashJob, Mvcc};
use mechi_etcd::directory::DATABASE;
use mechi_etcd::{snapshot, wal};
use mechi_proto::etcdserverpb::AlarmType;
use rustix::fs::{major, minor};
use std::cell::Cell;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Prepares the member of `config` from a snapshot of its cluster. `say` gets the progress; returns the findings.
///
/// - Errors: a start would be refused, or the result is not what etcd has; with what to do.
pub async fn prepare(config: &Config, file: &Path, say: &dyn Fn(&str)) -> Result<Vec<String>> {
    let (directory, shown) = (Directory::new(config), config.data_dir.display());
    ensure!(directory.current_record()?.is_none(), "mechi has taken {shown} over, or has begun to: start the member");
    ensure!(directory.is_etcds()?, "{shown} is no data directory of etcd: give etcd's flags and variables");
    let user = etcds_user(&directory)?;
    ensure!(
        user == rustix::process::geteuid().as_raw(),
        "etcd runs as user {user}, and a start would have that user's permissions: run this as that user"
    );
    let _lock = directory.lock()?;
    check_flags(config, &directory)?;
    let asker = Asker { config: Arc::new(config.clone()), tls: Sides::load(config)?.peers };

    say(&format!("reads {} and etcd's WAL", file.display()));
    let (stopped, hash, read_time) = read(&asker, &directory, file).await?;
    let budget = check_member(config, &directory, &stopped).and_then(|budget| budget.beside_etcd());
    let budget = budget.or_else(|why| {
        // An earlier preparation must not keep the space that etcd lacks.
        if Budget::of_switch(&directory, stopped.tally).and_then(|budget| budget.beside_etcd()).is_err() {
            directory.remove_states()?;
        }
        Err(why)
    })?;
    if let Some(obstacle) = &stopped.obstacle {
        bail!("a start would not count this member, since {obstacle}");
    }
    // Before an earlier preparation is replaced. At a compaction's own revision, the index may have that one's hash.
    if hash.newest != hash.sum.1 {
        compare(stopped.keys(), hash)?;
    }

    let converter = Converter::new(&directory);
    let made = make(&converter, &stopped, hash, &budget, say).or_else(|why| {
        converter.discard()?;
        directory.remove_states()?;
        Err(why.context("the preparation has failed and was removed, and etcd's files are unchanged"))
    })?;

    let mut lines = vec![format!(
        "prepared {} keys at revision {} in {}; HashKV {} equals etcd's",
        made.keys,
        hash.newest,
        directory.path(STATES).display(),
        hash.sum.0
    )];
    lines.extend(notes(config, &stopped));
    // A start opens the preparation, and sorts out what has changed. Then the member loads its index.
    let read_time = if stopped.anchor(hash.newest).is_some() { 2 * made.open_time } else { read_time };
    let pause = SWITCH_TIME + read_time.max(made.open_time) + made.open_time + made.index_time;
    lines.push(format!(
        "a start would be accepted; writes would pause for about {:.1} s, or {:.1} s if a kubelet restarts the member",
        pause.as_secs_f64(),
        (pause + KUBELET_TIME).as_secs_f64()
    ));
    Ok(lines)
}

/// A preparation that is verified, and how long its loading took.
struct Made {
    keys: u64,
    open_time: Duration,
    index_time: Duration,
}

/// Makes or extends the preparation, reads it back, and anchors it if it has etcd's `hash`.
fn make(converter: &Converter, stopped: &Stopped, hash: Hash, budget: &Budget, say: &dyn Fn(&str)) -> Result<Made> {
    let tenths = Cell::new(None);
    let progress = |done: u64, all: u64| {
        let now = done * 10 / all.max(1);
        if tenths.replace(Some(now)) != Some(now) {
            say(&format!("converts: {}%", now * 10));
        }
    };
    converter.open(Verify::All)?;
    converter.prepare(stopped, hash.newest, Work { budget, progress: &progress })?;
    converter.close()?;

    // Each new chunk was read back when it was written.
    say("checks the result");
    let began = Instant::now();
    converter.open(Verify::Changed)?;
    let heads = converter.close()?;
    let open_time = began.elapsed();
    let mvcc = Mvcc::restore(hash.newest, hash.sum.1, heads)?.mvcc;
    let index_time = began.elapsed() - open_time;
    compare(&mvcc, hash).context("the result is wrong")?;

    converter.anchor(stopped, hash.newest)?;
    Ok(Made { keys: mvcc.live_keys(), open_time, index_time })
}

/// The user of the process that has locked etcd's database, or else the owner of that file. The owner of the directory
/// may be another one, since etcd can write there by its group.
fn etcds_user(directory: &Directory) -> Result<u32> {
    let database = directory.path(DATABASE).metadata().context("look at etcd's database")?;
    let file = format!("{:02x}:{:02x}:{}", major(database.dev() as _), minor(database.dev() as _), database.ino());
    let locks = fs::read_to_string("/proc/locks").unwrap_or_default();

    let holder = locks.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, "FLOCK", _, "WRITE", process, locked, ..] if locked == file => Some(process),
        _ => None,
    });
    let status = holder.and_then(|process| fs::read_to_string(format!("/proc/{process}/status")).ok());
    let ids = status.as_deref().and_then(|status| status.lines().find_map(|line| line.strip_prefix("Uid:")));
    let effective = ids.and_then(|ids| ids.split_whitespace().nth(1)?.parse().ok());
    Ok(effective.unwrap_or(database.uid()))
}

/// Checks that these keys have etcd's hash.
fn compare(keys: &Mvcc, etcds: Hash) -> Result<()> {
    let mut job = HashJob::new(keys, if keys.revision() == etcds.newest { 0 } else { etcds.newest })?;
    while job.step(keys)? {}
    let own = job.finish()?.hash;
    ensure!(
        u64::from(own) == etcds.sum.0,
        "the data has HashKV {own} at revision {}, and this member's etcd has {}. The snapshot is of another cluster, \
         or of a member with other keys: run `mechictl migrate check`",
        etcds.newest,
        etcds.sum.0
    );
    Ok(())
}

/// Asks this member's etcd for its hash, and reads the files up to that revision at least. Also returns how long a
/// start would read without an anchor.
async fn read(asker: &Asker, directory: &Directory, file: &Path) -> Result<(Stopped, Hash, Duration)> {
    let (root, wal_dir) = (directory.disk.root(), directory.disk.resolve(WAL_DIR));
    let open = || snapshot::open(file).with_context(|| format!("read snapshot {}", file.display()));
    let (mut database, has_sum) = open()?;
    ensure!(has_sum, "{} has no checksum: save a snapshot with `mechictl snapshot save`", file.display());
    let mut attempt = 1;
    loop {
        let hash = own_hash(asker, wal::owner(&wal_dir).context("read etcd's WAL")?.cluster_id).await?;
        let began = Instant::now();
        // etcd may have compacted, or have been in the middle of a write to its WAL.
        let read = Stopped::read_beside(database, root, &wal_dir).and_then(|stopped| {
            let (revision, compact) = (stopped.meta.revision, stopped.meta.compact_revision);
            ensure!(
                revision >= hash.newest && compact.max(0) == hash.sum.1.max(0),
                "they give revision {revision}, compacted up to {}, and etcd has revision {}, compacted up to {}",
                compact.max(0),
                hash.newest,
                hash.sum.1.max(0)
            );
            Ok((Hash { sum: (hash.sum.0, compact), ..hash }, stopped))
        });
        match read {
            Ok((hash, stopped)) => return Ok((stopped, hash, began.elapsed())),
            Err(_) if attempt < READ_ATTEMPTS_MAX => tokio::time::sleep(HASH_PAUSE).await,
            Err(why) => {
                let file = file.display();
                bail!("read {file} with this member's WAL: {why:#}. If it is old or of another cluster, save a new one")
            }
        }
        (database, attempt) = (open()?.0, attempt + 1);
    }
}

/// Asks only at the URLs that this member's flags have for itself.
async fn own_hash(asker: &Asker, cluster: u64) -> Result<Hash> {
    let (urls, mut errors) = (&asker.config.advertise_peer_urls, Vec::new());
    asker.tls.iter().for_each(|tls| tls.set_members(urls));
    for url in urls {
        match hashes::ask(asker, cluster, url, 0).await {
            Ok(hash) => return Ok(hash),
            Err(why) => errors.push(format!("{url}: {why:#}")),
        }
    }
    bail!(
        "this member's etcd does not tell its HashKV ({}): it must run, and --initial-advertise-peer-urls and the \
         peer TLS flags must be its own",
        errors.join("; ")
    )
}

/// What a takeover would lose, and the warnings of a start.
fn notes(config: &Config, stopped: &Stopped) -> Vec<String> {
    let (meta, log) = (&stopped.meta, standing(stopped).log);
    let own = log.members.iter().filter(|seat| seat.id == log.member && log.members.len() > 1);
    let is_advertised = |url: &String| config.advertise_peer_urls.iter().any(|it| it.to_string() == *url);
    let moved = own.map(|seat| &seat.peer_urls).find(|urls| !urls.iter().any(is_advertised));
    let is_alarmed = meta.alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Nospace);
    let is_above_quota = matches!(config.quota, Quota::Bytes(quota) if stopped.keys().live_bytes() >= quota as u64);
    let notes = [
        is_alarmed.then(|| "warning: puts are refused, as under etcd, until the alarm NOSPACE is disarmed".to_owned()),
        is_above_quota.then(|| "warning: puts would be refused, since the data exceeds --quota-backend-bytes".into()),
        stopped.has_v2_keys.then(|| format!("lost: the keys of the v2 API, which stay only in {KEPT}")),
        meta.auth.as_ref().is_some_and(|auth| auth.enabled).then(|| "lost: simple tokens; clients log in again".into()),
        (!meta.leases.is_empty()).then(|| "lost: the remaining time of leases, which get their full TTL".to_owned()),
        moved.map(|urls| format!("warning: a start is refused unless the peer URL {} leads here", urls.join(","))),
    ];
    notes
        .into_iter()
        .flatten()
        .chain(crate::tls::warnings(config).into_iter().map(|it| format!("warning: {it}")))
        .collect()
}
