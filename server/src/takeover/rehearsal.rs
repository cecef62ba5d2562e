//! Implements `mechi prepare`, which runs while etcd is still serving. It performs all checks of a takeover, and
//! converts the existing data in advance. The converted data is called the *preparation*.
//!
//! etcd modifies its database in place, so this module reads a snapshot instead. It reads the WAL directly, since etcd
//! only appends to it.

use super::budget::Budget;
use super::checks::{check_flags, check_member};
use super::converter::{Converter, Work};
use super::directory::{Directory, KEPT, STATES};
use super::etcd_process::EtcdProcess;
use super::hashes::{self, Hash, NEWEST_REVISION};
use super::limits::{KUBELET_TIME, READ_ATTEMPTS_MAX, RETRY_PAUSE, SWITCH_TIME};
use super::listen_urls;
use super::own_standing::first_standing;
use super::peers::Asker;
use super::prepared::Verify;
use crate::config::{Config, Quota};
use crate::etcd_files::stopped_member::Stopped;
use crate::member::peer_probe::listed_urls;
use crate::storage::recovery::WAL_DIR;
use crate::tls::Sides;
use anyhow::{Context, Result, bail, ensure};
use mechi_core::mvcc::{HashJob, Mvcc};
use mechi_etcd::database::Database;
use mechi_etcd::directory::DATABASE;
use mechi_etcd::{snapshot, wal};
use mechi_proto::etcdserverpb::{self as pb, AlarmType};
use std::cell::Cell;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Makes the preparation from the cluster snapshot in `file`. Calls `report` with progress messages, and returns one
/// line for each finding.
///
/// # Errors
///
/// A start would be refused, or the converted data differs from etcd's. The message says what to do.
pub async fn prepare(config: &Config, file: &Path, report: &dyn Fn(&str)) -> Result<Vec<String>> {
    let directory = Directory::new(config);
    check_directory(config, &directory)?;

    let database = directory.path(DATABASE).metadata().context("look at etcd's database")?;
    let etcd = EtcdProcess::find(&database);
    check_user(etcd.as_ref(), &database)?;

    let _lock = directory.lock()?;
    check_flags(config, &directory)?;
    let asker = Asker { config: Arc::new(config.clone()), tls: Sides::load(config)?.peers };

    report(&format!("reads {} and etcd's WAL", file.display()));
    let Running { stopped, hash, read_time } = read(&asker, &directory, file).await?;
    let port_notes = check_ports(config, etcd.as_ref(), &stopped)?;
    check_peers(&asker, &stopped).await?;
    let budget = check_member_and_space(config, &directory, &stopped)?;
    if let Some(obstacle) = &stopped.obstacle {
        bail!("a start would not count this member, since {obstacle}");
    }

    // Compare now, so that a wrong snapshot is refused before it replaces an earlier preparation. Skip this if etcd is
    // compacted up to its newest revision, where the index may return the hash that was saved by the compaction.
    // `prepare_and_verify` compares the finished preparation in either case.
    if hash.newest != hash.compact_revision {
        check_hash(stopped.keys(), hash)?;
    }

    let converter = Converter::new(&directory);
    let verified = match prepare_and_verify(&converter, &stopped, hash, &budget, report) {
        Ok(verified) => verified,
        Err(why) => {
            converter.discard()?;
            directory.remove_states()?;
            return Err(why.context("the preparation has failed and was removed, and etcd's files are unchanged"));
        }
    };

    let mut lines = vec![format!(
        "prepared {} keys at revision {} in {}; HashKV {} equals etcd's",
        verified.keys,
        hash.newest,
        directory.path(STATES).display(),
        hash.value
    )];
    lines.extend(notes(config, &stopped));
    lines.extend(port_notes);

    // With an anchor, a start reads only what has changed since. Estimate that from the time to open the preparation.
    let read_time = if stopped.anchor(hash.newest).is_some() { 2 * verified.open_time } else { read_time };
    lines.push(estimate_pause(&verified, read_time));
    Ok(lines)
}

/// Checks that the data directory is still etcd's.
fn check_directory(config: &Config, directory: &Directory) -> Result<()> {
    let shown = config.data_dir.display();
    ensure!(directory.current_record()?.is_none(), "mechi has taken {shown} over, or has begun to: start the member");
    ensure!(directory.is_etcds()?, "{shown} is no data directory of etcd: give etcd's flags and variables");
    Ok(())
}

/// Checks that this process runs as the same user as etcd. If etcd's process is not visible, the owner of its
/// `database` counts. The directory's owner would be unreliable, since etcd may have access only through its group.
fn check_user(etcd: Option<&EtcdProcess>, database: &fs::Metadata) -> Result<()> {
    let user = etcd.and_then(EtcdProcess::user).unwrap_or(database.uid());
    ensure!(
        user == rustix::process::geteuid().as_raw(),
        "etcd runs as user {user}, and a start would have that user's permissions: run this as that user"
    );
    Ok(())
}

/// Runs a start's checks of the data, and returns the budget of a preparation.
fn check_member_and_space(config: &Config, directory: &Directory, stopped: &Stopped) -> Result<Budget> {
    let budget = check_member(config, directory, stopped).and_then(|budget| budget.beside_etcd());
    if budget.is_err() {
        // If the disk is short of space, remove any earlier preparation to give its space back to etcd.
        let lacks_space = Budget::of_switch(directory, stopped.tally).and_then(|budget| budget.beside_etcd()).is_err();
        if lacks_space {
            directory.remove_states()?;
        }
    }
    budget
}

/// Estimates how long writes would pause. `read_time` is how long a start takes to read etcd's files.
fn estimate_pause(verified: &Verified, read_time: Duration) -> String {
    // A start opens the preparation while it reads. After the switch, the member opens it again and builds its index.
    let before_switch = read_time.max(verified.open_time);
    let after_switch = verified.open_time + verified.index_time;
    let pause = before_switch + SWITCH_TIME + after_switch;
    format!(
        "a start would be accepted; writes would pause for about {:.1} s, or {:.1} s if a kubelet restarts the member",
        pause.as_secs_f64(),
        (pause + KUBELET_TIME).as_secs_f64()
    )
}

/// The data of a running etcd, with the hash that etcd reported just before the data was read.
struct Running {
    stopped: Stopped,
    hash: Hash,
    /// How long a start would read without an anchor.
    read_time: Duration,
}

/// The size of a verified preparation, and how long it took to load.
struct Verified {
    keys: u64,
    open_time: Duration,
    index_time: Duration,
}

/// Makes or extends the preparation, reads it back, and records its anchor if its hash equals etcd's `hash`.
fn prepare_and_verify(
    converter: &Converter,
    stopped: &Stopped,
    hash: Hash,
    budget: &Budget,
    report: &dyn Fn(&str),
) -> Result<Verified> {
    let reported_tenths = Cell::new(None);
    let progress = |done: u64, all: u64| {
        let tenths = done * 10 / all.max(1);
        if reported_tenths.get() != Some(tenths) {
            reported_tenths.set(Some(tenths));
            report(&format!("converts: {}%", tenths * 10));
        }
    };

    converter.open(Verify::All)?;
    converter.prepare(stopped, hash.newest, Work { budget, progress: &progress })?;
    converter.close()?;

    // `Verify::Changed` is enough here, because each new chunk was read back when it was written.
    report("checks the result");
    let began = Instant::now();
    converter.open(Verify::Changed)?;
    let heads = converter.close()?;
    let open_time = began.elapsed();

    let mvcc = Mvcc::restore(hash.newest, hash.compact_revision, heads)?.mvcc;
    let index_time = began.elapsed() - open_time;
    check_hash(&mvcc, hash).context("the result is wrong")?;

    converter.set_anchor(stopped, hash.newest)?;
    Ok(Verified { keys: mvcc.live_keys(), open_time, index_time })
}

/// Compares the listen URLs with the ports of the running etcd, and returns the warnings.
fn check_ports(config: &Config, etcd: Option<&EtcdProcess>, stopped: &Stopped) -> Result<Vec<String>> {
    let Some(etcds_ports) = etcd.and_then(EtcdProcess::ports) else {
        return Ok(vec![
            "not checked: whether the ports are etcd's or free, since etcd's process is not visible".into(),
        ]);
    };

    listen_urls::check_ports_are_free(config, &etcds_ports)?;
    if stopped.meta.members.len() > 1 {
        listen_urls::check_peer_port(config, &etcds_ports)?;
    }

    let dropped_ports = listen_urls::dropped_ports(config, &etcds_ports);
    Ok(dropped_ports.iter().map(|port| format!("warning: etcd listens on port {port}, and mechi would not")).collect())
}

/// Checks that this machine reaches the other members. etcd also serves if only one of two members can dial the other.
async fn check_peers(asker: &Asker, stopped: &Stopped) -> Result<()> {
    // A member without client URLs has never started.
    let is_peer = |member: &&pb::Member| member.id != stopped.member && !member.client_ur_ls.is_empty();

    for member in stopped.meta.members.iter().filter(is_peer) {
        for url in listed_urls(member) {
            asker.transport().dial(&url, b"http/1.1").await.with_context(|| {
                format!("{} is not reached at {url}, and mechi needs connections in both directions", member.name)
            })?;
        }
    }
    Ok(())
}

/// Checks that these keys have etcd's hash.
fn check_hash(keys: &Mvcc, etcd_hash: Hash) -> Result<()> {
    let revision = if keys.revision() == etcd_hash.newest { NEWEST_REVISION } else { etcd_hash.newest };
    let mut job = HashJob::new(keys, revision)?;
    while job.step(keys)? {}
    let own = job.finish()?.hash;

    ensure!(
        u64::from(own) == etcd_hash.value,
        "the data has HashKV {own} at revision {}, and this member's etcd has {}. The snapshot is of another cluster, \
         or of a member with other keys: run `mechictl migrate check`",
        etcd_hash.newest,
        etcd_hash.value
    );
    Ok(())
}

/// Asks this member's etcd for its hash, and reads the snapshot in `file` and the WAL up to that revision at least.
async fn read(asker: &Asker, directory: &Directory, file: &Path) -> Result<Running> {
    let wal_dir = directory.disk.resolve(WAL_DIR);
    let open_snapshot = || snapshot::open(file).with_context(|| format!("read snapshot {}", file.display()));
    let (mut database, has_checksum) = open_snapshot()?;
    ensure!(has_checksum, "{} has no checksum: save a snapshot with `mechictl snapshot save`", file.display());

    let mut attempt = 1;
    loop {
        let cluster = wal::owner(&wal_dir).context("read etcd's WAL")?.cluster_id;
        let hash = own_hash(asker, cluster).await?;

        match read_once(database, directory.disk.root(), &wal_dir, hash) {
            Ok(running) => return Ok(running),
            // etcd may have compacted, or have been in the middle of a write to its WAL.
            Err(_) if attempt < READ_ATTEMPTS_MAX => tokio::time::sleep(RETRY_PAUSE).await,
            Err(why) => {
                let file = file.display();
                bail!("read {file} with this member's WAL: {why:#}. If it is old or of another cluster, save a new one")
            }
        }

        (database, _) = open_snapshot()?;
        attempt += 1;
    }
}

/// Reads the files, and checks that they reach the revision of `hash` and have the same compaction revision.
fn read_once(snapshot: Database, data_dir: &Path, wal_dir: &Path, hash: Hash) -> Result<Running> {
    let began = Instant::now();
    let stopped = Stopped::read_beside(snapshot, data_dir, wal_dir)?;

    // Before the first compaction, its revision may be given as 0 or as -1.
    let revision = stopped.meta.revision;
    let own_compaction = stopped.meta.compact_revision.max(0);
    let etcds_compaction = hash.compact_revision.max(0);
    ensure!(
        revision >= hash.newest && own_compaction == etcds_compaction,
        "they give revision {revision}, compacted up to {own_compaction}, and etcd has revision {}, compacted up to \
         {etcds_compaction}",
        hash.newest
    );

    let hash = Hash { compact_revision: stopped.meta.compact_revision, ..hash };
    Ok(Running { stopped, hash, read_time: began.elapsed() })
}

/// Asks this member's etcd for its hash. It tries only the URLs in `--initial-advertise-peer-urls`.
async fn own_hash(asker: &Asker, cluster: u64) -> Result<Hash> {
    let urls = &asker.config.advertise_peer_urls;
    if let Some(tls) = &asker.tls {
        tls.set_members(urls);
    }

    let mut errors = Vec::new();
    for url in urls {
        match hashes::ask(asker, cluster, url, NEWEST_REVISION).await {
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
    let meta = &stopped.meta;
    let mut notes = Vec::new();

    if meta.alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Nospace) {
        notes.push("warning: puts are refused, as under etcd, until the alarm NOSPACE is disarmed".to_owned());
    }
    if matches!(config.quota, Quota::Bytes(quota) if stopped.keys().live_bytes() >= quota as u64) {
        notes.push("warning: puts would be refused, since the data exceeds --quota-backend-bytes".to_owned());
    }

    if stopped.has_v2_keys {
        notes.push(format!("lost: the keys of the v2 API, which stay only in {KEPT}"));
    }
    if meta.auth.as_ref().is_some_and(|auth| auth.enabled) {
        notes.push("lost: simple tokens; clients log in again".to_owned());
    }
    if !meta.leases.is_empty() {
        notes.push("lost: the remaining time of leases, which get their full TTL".to_owned());
    }

    if let Some(urls) = unadvertised_peer_urls(config, stopped) {
        notes.push(format!("warning: a start is refused unless the peer URL {} leads here", urls.join(",")));
    }
    for warning in crate::tls::warnings(config) {
        notes.push(format!("warning: {warning}"));
    }
    notes
}

/// Returns this member's peer URLs from etcd's member list, if the flags advertise none of them.
fn unadvertised_peer_urls(config: &Config, stopped: &Stopped) -> Option<Vec<String>> {
    let log = first_standing(stopped).log;
    if log.members.len() <= 1 {
        return None;
    }

    let listed = &log.members.iter().find(|seat| seat.id == log.member)?.peer_urls;
    let is_advertised = config.advertise_peer_urls.iter().any(|url| listed.contains(&url.to_string()));
    if is_advertised { None } else { Some(listed.clone()) }
}
