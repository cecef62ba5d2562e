//! Turns a *source* (a snapshot, database or data directory of etcd) into the initial state of a new cluster.
//!
//! An import can lose acknowledged writes that are only in the WAL or only on other members. It can also start a second
//! cluster while old members are still running. Unless the files rule these risks out, the import is refused, and the
//! error names the flag with which the operator can accept the risk. Accepted losses are noted in the output.

use super::database::{Content, Position};
use super::members::Members;
use super::replay::replay;
use super::requests::LoggedStep;
use super::source::{Kind, Source};
use super::wal_tail::{self, Tail};
use anyhow::{Context, Result, anyhow, bail, ensure};
use aws_lc_rs::digest::{self, Digest, SHA256};
use mechi_core::types::Index;
use mechi_etcd::{directory, wal};
use mechi_proto::etcdserverpb::{AlarmMember, AlarmType, Member};
use mechi_proto::mechipb::{ConfState, StateMeta};
use prost::Message;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

/// The value of `--bump-revision`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bump {
    /// By this number, which is not negative.
    By(i64),
    /// Beyond the revisions that clients have seen, also from an earlier restore. The members must agree, so the
    /// import raises it by a fixed number, and their first start by the clock.
    Auto,
}

impl std::str::FromStr for Bump {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.parse() {
            Ok(bump @ 0..) => Ok(Self::By(bump)),
            _ if text == "auto" => Ok(Self::Auto),
            _ => Err("it must be `auto`, or a number that is not negative"),
        }
    }
}

/// What to import, and which losses and risks the operator accepts.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// A snapshot file, or a data directory.
    pub path: PathBuf,
    /// The directory of etcd's WAL, if it is not in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The number of members of the new cluster.
    pub members: usize,
    /// How far the revision is raised.
    pub bump: Bump,
    /// Whether to import only the database, and lose the requests that are only in the WAL.
    pub without_wal: bool,
    /// Whether a file may lack its checksum.
    pub without_sum: bool,
    /// What to do with writes that may or may not be committed; `None` refuses them.
    pub uncommitted: Option<Uncommitted>,
    /// Whether the source's cluster may have more members than the new one.
    pub allows_fewer_members: bool,
    /// Whether the source may come from a member that was removed from its cluster.
    pub allows_removed_member: bool,
}

/// What to do with writes above the source's commit index, when only other members know whether they were committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Uncommitted {
    /// Keep them, as this member would as the next leader
    Apply,
    /// Leave them out, although they may have been acknowledged
    Drop,
}

/// A source that was read to its final state.
pub struct Import {
    /// That state.
    pub content: Content,
    /// Lines for the operator: what was applied, what is lost, and what to check.
    pub notes: Vec<String>,
    /// A hash of all of the state.
    fingerprint: Digest,
    bumps_at_founding: bool,
    /// Keeps etcd from starting on the source.
    _lock: Option<File>,
}

impl Import {
    /// Reads a source, applies its WAL, and then raises the revision.
    ///
    /// # Errors
    ///
    /// The message says what is wrong or unknown, and what to do.
    pub fn read(wanted: &Wanted) -> Result<Self> {
        let Source { database, kind, lock } = open_source(wanted)?;
        let reading = || format!("read {}", wanted.path.display());
        let mut content = Content::read(database).with_context(reading)?;

        let revision = content.state.mvcc.revision();
        let mut notes = match kind {
            Kind::Snapshot => {
                vec![format!("lost: all that the old cluster wrote after revision {revision}, if anything")]
            }
            Kind::Database { data_dir } => check_lone_database(wanted, &content, data_dir.as_deref())?,
            Kind::Directory { installed } => import_wal(wanted, &mut content, installed)?,
        };

        let bump = match wanted.bump {
            Bump::By(bump) => bump,
            Bump::Auto => super::RESTORE_BUMP,
        };
        content.finish(bump)?;
        let bumps_at_founding = wanted.bump == Bump::Auto;
        let fingerprint = fingerprint(&content, bumps_at_founding).with_context(reading)?;

        notes.extend(alarm_notes(&content.state.alarms.list(AlarmType::None)));
        notes.extend(closing_notes(wanted, &content.members, fingerprint));
        Ok(Self { content, notes, fingerprint, bumps_at_founding, _lock: lock })
    }

    /// The initial state of the new cluster of `members`, without keys and values.
    ///
    /// `id_if_empty` is the id that the cluster would have if it began empty. The actual id also depends on the data,
    /// so that members that imported different data cannot form a cluster.
    pub fn first_state(&self, id_if_empty: u64, members: Vec<Member>) -> StateMeta {
        let voters = members.iter().map(|member| member.id).collect();
        StateMeta {
            cluster_id: cluster_id(id_if_empty, self.fingerprint, self.content.members.cluster_id),
            conf_state: Some(ConfState { voters, ..ConfState::default() }),
            members,
            bumps_at_founding: self.bumps_at_founding,
            ..self.content.meta()
        }
    }
}

fn open_source(wanted: &Wanted) -> Result<Source> {
    let shown = wanted.path.display();
    let metadata = fs::metadata(&wanted.path).with_context(|| format!("read {shown}"))?;
    if metadata.is_dir() {
        return Source::directory(&wanted.path);
    }

    ensure!(wanted.wal_dir.is_none(), "{shown} is a file: only a data directory has a WAL beside it");
    ensure!(
        wanted.uncommitted.is_none() && !wanted.allows_removed_member,
        "{shown} is a file: --uncommitted and --removed-member concern the WAL of a data directory"
    );
    Source::file(&wanted.path, wanted.without_sum)
}

/// Returns a warning for each kind of alarm that the new cluster inherits, because an alarm makes it refuse requests.
pub fn alarm_notes(alarms: &[AlarmMember]) -> Vec<String> {
    let remedies = [
        (AlarmType::Nospace, "NOSPACE is raised, so puts are refused: free space or raise the quota"),
        (AlarmType::Corrupt, "CORRUPT is raised, so requests are refused: make sure that this data is right"),
    ];

    let mut notes = Vec::new();
    for (kind, remedy) in remedies {
        if alarms.iter().any(|alarm| alarm.alarm() == kind) {
            notes.push(format!("warning: the alarm {remedy}, and then run `mechictl alarm disarm`"));
        }
    }
    notes
}

/// The notes that say what the operator must check before the new cluster starts.
fn closing_notes(wanted: &Wanted, old_members: &Members, fingerprint: Digest) -> Vec<String> {
    let listed = old_members.initial_cluster();
    let listed = if listed.is_empty() { "the source names none" } else { listed.as_str() };

    let mut notes = vec![
        format!("the members of the old cluster must stay stopped, or two clusters take writes: {listed}"),
        format!("fingerprint of the data: {:016x}", leading_u64(fingerprint)),
    ];
    if wanted.members > 1 {
        notes.push(format!(
            "start the {} members only if all print this fingerprint and this cluster: otherwise they refuse each \
             other",
            wanted.members
        ));
    }
    notes
}

/// Checks a database that comes without its WAL, and returns the notes. `data_dir` is the directory that it is in.
fn check_lone_database(wanted: &Wanted, content: &Content, data_dir: Option<&Path>) -> Result<Vec<String>> {
    check_members(wanted, &content.members)?;

    if let Some(data_dir) = data_dir
        && !wanted.without_wal
    {
        let tail = Tail::read(data_dir, &data_dir.join(directory::WAL), content, wal::Ending::Allocated)
            .and_then(|tail| tail.ensure_reaches(content.applied.index));
        ensure!(
            tail.is_ok_and(|tail| tail.request_count() == 0),
            "the WAL of {0} may hold acknowledged writes that this file lacks: import the directory with \
             `mechi import {0}`, or accept their loss with --without-log",
            data_dir.display()
        );
    }

    let revision = content.state.mvcc.revision();
    Ok(vec![format!("lost: all that the old cluster wrote after revision {revision}, also if it is in etcd's WAL")])
}

/// Adds the WAL of a data directory to `content`, and returns the notes. The WAL must reach `installed`, the applied
/// index of `member/snap/db`.
fn import_wal(wanted: &Wanted, content: &mut Content, installed: Index) -> Result<Vec<String>> {
    let tail = match read_tail(wanted, content, installed) {
        Ok(tail) => tail,
        Err(why) if wanted.without_wal => {
            check_members(wanted, &content.members)?;
            let index = content.applied.index;
            return Ok(vec![format!("lost: all requests behind index {index}, and how many is not known: {why:#}")]);
        }
        Err(why) => bail!(
            "{why:#}. It is not known which acknowledged writes the database lacks: name this member's WAL with \
             --etcd-wal-dir if it is elsewhere, import another member's data directory, or accept the loss with \
             --without-log"
        ),
    };

    check_not_removed(wanted, &tail)?;
    check_members(wanted, &tail.members)?;
    check_members(wanted, &tail.members_at_end)?;

    let is_only_voter = tail.members.is_only_voter(tail.member);
    let member = tail.members_at_end.label(tail.member);
    let Position { term, index } = if wanted.without_wal { content.applied } else { tail.last };

    let mut notes = if wanted.without_wal { skip_tail(content, tail) } else { apply_tail(wanted, content, tail)? };
    if !is_only_voter {
        notes.push(format!(
            "this is the data of member {member} alone, up to term {term}, index {index}: if another member's import \
             prints another fingerprint, import copies of one directory on all machines, that with the highest term \
             and then index"
        ));
    }
    Ok(notes)
}

/// Reads the WAL from its usual folder, or from the one that the operator has named.
fn read_tail(wanted: &Wanted, content: &Content, installed: Index) -> Result<Tail> {
    let usual_folder = wanted.path.join(directory::WAL);
    let folder = wanted.wal_dir.as_ref().unwrap_or(&usual_folder);
    let tail = Tail::read(&wanted.path, folder, content, wal::Ending::Allocated)
        .and_then(|tail| tail.ensure_reaches(installed))
        .with_context(|| format!("read the WAL in {}", folder.display()))?;

    // If the data directory contains a WAL too, check that both WALs were written by the same member.
    if wanted.wal_dir.is_some()
        && let Ok(own_wal) = wal::read(&usual_folder, Index::MAX, &mut |_| {})
    {
        let named = tail.member;
        let own = own_wal.owner.member_id;
        ensure!(named == own, "the WAL in {} is of member {named:x}, the directory's own of {own:x}", folder.display());
    }
    Ok(tail)
}

/// Takes only the members from the WAL, and returns the notes.
fn skip_tail(content: &mut Content, tail: Tail) -> Vec<String> {
    let lost_count = tail.request_count();
    content.members = tail.members_at_end;

    if lost_count == 0 { Vec::new() } else { vec![format!("lost: the last {lost_count} requests in the WAL")] }
}

/// Applies the entries that the database lacks, and returns the notes.
fn apply_tail(wanted: &Wanted, content: &mut Content, tail: Tail) -> Result<Vec<String>> {
    let Tail { committed, uncommitted, members, members_at_end, last: Position { term, index }, .. } = tail;
    let uncommitted_count = wal_tail::request_count(&uncommitted);
    let mut applied_count = wal_tail::request_count(&committed);
    let mut notes = Vec::new();

    apply_steps(wanted, content, committed)?;
    content.members = members;

    if wanted.uncommitted == Some(Uncommitted::Drop) {
        if uncommitted_count > 0 {
            notes.push(format!("lost: the last {uncommitted_count} requests in the WAL, if they were committed"));
        }
    } else {
        let meta_before = content.meta();
        apply_steps(wanted, content, uncommitted)?;
        content.members = members_at_end;
        applied_count += uncommitted_count;

        // Uncommitted entries that change nothing need no decision of the operator.
        ensure!(
            wanted.uncommitted.is_some() || content.meta() == meta_before,
            "the WAL of {} ends with writes, up to term {term}, index {index}, and only the other members know whether \
             they were committed and acknowledged. Start the members of etcd again, and stop first their clients and \
             then them with SIGTERM. Or take the directory with the highest term and then index of all members, and \
             import copies of it with --uncommitted=apply, which loses no acknowledged write; --uncommitted=drop may \
             lose some",
            wanted.path.display()
        );
    }

    if applied_count > 0 {
        notes.push(format!("{applied_count} later requests from its WAL are applied"));
    }
    Ok(notes)
}

/// Replays entries, and adds advice to an error.
fn apply_steps(wanted: &Wanted, content: &mut Content, steps: Vec<LoggedStep>) -> Result<()> {
    replay(content, steps).map_err(|why| {
        anyhow!(
            "apply the WAL of {}: {why:#}. Start the members of etcd again and stop them with SIGTERM, so that their \
             databases have all entries, or accept the loss of the WAL's writes with --without-log",
            wanted.path.display()
        )
    })
}

/// Refuses the directory of a removed member: its cluster may have gone on without it.
fn check_not_removed(wanted: &Wanted, tail: &Tail) -> Result<()> {
    ensure!(
        wanted.allows_removed_member || !tail.members_at_end.removed.contains(&tail.member),
        "{} is of member {:x}, which its cluster has removed, so it is not known what the cluster wrote since: import \
         the directory of one of its members ({}), or accept the loss with --removed-member",
        wanted.path.display(),
        tail.member,
        tail.members_at_end.initial_cluster()
    );
    Ok(())
}

/// Refuses a new cluster with fewer members than the old one, because the other old members may still be running.
fn check_members(wanted: &Wanted, members: &Members) -> Result<()> {
    if wanted.allows_fewer_members {
        return Ok(());
    }

    let shown = wanted.path.display();
    let old = members.listed.len();
    let new = wanted.members;
    ensure!(
        old > 0,
        "it is not known how many members the cluster of {shown} has: if all of them are stopped permanently, add \
         --fewer-members"
    );
    ensure!(
        old <= new,
        "the cluster of {shown} has {old} members, --initial-cluster has {new}, and it is not known whether the others \
         still run: two clusters would then take writes. Stop all {old} and keep them stopped. Then import on each \
         machine, with --initial-cluster={} and its own --name and --initial-advertise-peer-urls; or, to continue with \
         {new}, add --fewer-members",
        members.initial_cluster()
    );
    Ok(())
}

/// Hashes the whole state: keys with their history, leases, alarms, users, and the old cluster.
fn fingerprint(content: &Content, bumps_at_founding: bool) -> Result<Digest> {
    let mut hash = digest::Context::new(&SHA256);
    hash.update(&StateMeta { bumps_at_founding, ..content.meta() }.encode_length_delimited_to_vec());

    content.changes(|changes| {
        for change in changes {
            let at = change.revision;
            let wire = change.record.wire();
            // The braces copy the fields, which cannot be borrowed in a packed struct.
            hash.update(&{ at.main }.to_be_bytes());
            hash.update(&{ at.sub }.to_be_bytes());
            hash.update(&[change.tombstone.into()]);
            hash.update(&(wire.len() as u64).to_be_bytes());
            hash.update(wire);
        }
        Ok(())
    })?;
    Ok(hash.finish())
}

/// The id of an imported cluster. It is neither 0, which means none, nor that of the `predecessor`.
fn cluster_id(id_if_empty: u64, fingerprint: Digest, predecessor: u64) -> u64 {
    let mut id = leading_u64(digest::digest(&SHA256, &[&id_if_empty.to_be_bytes(), fingerprint.as_ref()].concat()));
    while id == 0 || id == predecessor {
        id = id.wrapping_add(1);
    }
    id
}

/// The first eight bytes of a digest, as a number.
pub(super) fn leading_u64(digest: Digest) -> u64 {
    u64::from_be_bytes(*digest.as_ref().first_chunk().expect("a digest is longer"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_id_that_equals_the_predecessors_is_changed() {
        let fingerprint = digest::digest(&SHA256, b"data");
        let id = cluster_id(7, fingerprint, 0);
        assert_eq!(cluster_id(7, fingerprint, 1), id);
        assert_ne!(cluster_id(7, fingerprint, id), id);
    }
}
