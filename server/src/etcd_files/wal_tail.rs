//! Reads the *tail* of etcd's WAL: the entries that are not yet applied to its database.
//!
//! Applying the WAL of another member or cluster would give a state that never existed. Ids cannot rule this out: a
//! database records neither its member id nor its cluster id, and clusters with equal flags have equal ids anyway. So
//! this module compares everything that both the WAL and the database record: the index and term of the last applied
//! entry, the newest change of a key (see `wal_witness`), and the member list.

use super::anchor::{Anchor, Mark};
use super::database::{Content, Position};
use super::members::Members;
use super::requests::{LoggedStep, Step};
use super::wal_witness::Witness;
use anyhow::{Context, Result, ensure};
use mechi_core::types::{Index, Term};
use mechi_etcd::directory;
use mechi_etcd::version::Version;
use mechi_etcd::wal::{self, Ending, Wal};
use mechi_proto::etcdfilepb::Entry;
use mechi_proto::etcdfilepb::conf_change::Kind;
use std::path::Path;

/// The first version of etcd that takes its members from the database.
const MEMBERS_IN_DATABASE: Version = Version { major: 3, minor: 6 };

/// The last version that does not keep the term in its database up to date.
const WITHOUT_TERM: Version = Version { major: 3, minor: 4 };

/// The end of a WAL.
pub(super) struct Tail {
    /// The member that wrote it.
    pub(super) member: u64,
    /// The position of the last entry. In any majority, the member with the highest position has every committed entry.
    pub(super) last: Position,
    /// The last index in the WAL itself; the database may be ahead of it.
    pub(super) wal_last: Index,
    /// The member's current term.
    pub(super) term: Term,

    /// The committed entries. If this member is the only voter, all entries count, since it would commit them at its
    /// next start.
    pub(super) committed: Vec<LoggedStep>,
    /// The entries after those. Only the other members can say whether they are committed.
    pub(super) uncommitted: Vec<LoggedStep>,

    /// The members after the committed entries.
    pub(super) members: Members,
    /// The members after all entries.
    pub(super) members_at_end: Members,
    /// Whether `members` is known to be the list that etcd would start with. If not, it is based on the database's
    /// list, which may be outdated.
    pub(super) are_members_certain: bool,

    /// The last entry that writes a key of the v2 API.
    pub(super) last_v2_write: Option<Index>,
    /// The index, term and CRC of each request that was read, ascending, and without gaps up to the end of the WAL.
    pub(super) marks: Vec<Mark>,
}

/// Called with the index and the decoded content of each entry, in the order of writing. The content is `None` if it
/// cannot be decoded.
pub(super) type Observer<'a> = &'a mut dyn FnMut(Index, Option<&Step>);

/// A summary of the entries that the database has applied. They are read one by one, and not kept.
struct Applied {
    marks: Vec<Mark>,
    witness: Witness,
    /// The entries that change the members or publish their names, ascending.
    member_steps: Vec<LoggedStep>,
    last_v2_write: Option<Index>,
}

impl Applied {
    /// Adds an entry, which replaces those at and after its index.
    fn add(&mut self, entry: &Entry, step: Option<Step>) {
        add_mark(&mut self.marks, entry);
        self.witness.observe(entry.index, step.as_ref());

        let kept_count = self.member_steps.partition_point(|logged| logged.index < entry.index);
        self.member_steps.truncate(kept_count);
        match step {
            Some(step @ (Step::ConfChange(_) | Step::Publish(_))) => {
                self.member_steps.push(LoggedStep { index: entry.index, step });
            }
            Some(Step::V2Write) => self.last_v2_write = self.last_v2_write.max(Some(entry.index)),
            _ => {}
        }
    }
}

impl Tail {
    /// Reads the WAL in `folder`, which belongs to `data_dir`. The keys of `content` need not be loaded yet.
    ///
    /// # Errors
    ///
    /// The WAL is damaged, incomplete, or does not belong to the database.
    pub(super) fn read(data_dir: &Path, folder: &Path, content: &Content, ending: Ending) -> Result<Self> {
        Self::read_from(None, data_dir, folder, content, ending, &mut |_, _| {})
    }

    /// Like [`Tail::read`]. With an `anchor`, it skips the earlier WAL segments, and uses the anchor's member list in
    /// their place.
    pub(super) fn read_from(
        anchor: Option<&Anchor>,
        data_dir: &Path,
        folder: &Path,
        content: &Content,
        ending: Ending,
        observe: Observer<'_>,
    ) -> Result<Self> {
        // Scan the entries that the database has already applied, and check that they are consistent with it.
        let index = content.applied.index;
        let from = anchor.map_or(0, |anchor| anchor.entry.index.min(index));
        let witness = Witness::new(content)?;
        let mut applied = Applied { marks: Vec::new(), witness, member_steps: Vec::new(), last_v2_write: None };
        let mut wal = wal::read_from(folder, from, index, ending, &mut |entry| {
            let step = Step::decode(entry).ok();
            observe(entry.index, step.as_ref());
            applied.add(entry, step);
        })?;
        let Applied { mut marks, witness, member_steps, last_v2_write } = applied;
        let database_end = Position { term: trusted_term(content, &wal), index };
        check_continues(&wal, database_end, &witness)?;

        // Decode the entries that the database lacks.
        for entry in &wal.entries {
            add_mark(&mut marks, entry);
        }
        marks.retain(|mark| mark.index >= wal.first);
        let mut unapplied = decode_all(std::mem::take(&mut wal.entries))?;
        for logged in &unapplied {
            observe(logged.index, Some(&logged.step));
        }
        let later_v2_write = unapplied.iter().rfind(|logged| matches!(logged.step, Step::V2Write));
        let last_v2_write = later_v2_write.map(|logged| logged.index).or(last_v2_write);

        let committed_count = unapplied.partition_point(|logged| logged.index <= wal.commit);
        let mut uncommitted = unapplied.split_off(committed_count);
        let mut committed = unapplied;

        // Find the members as etcd would at its next start.
        let member = wal.owner.member_id;
        let in_database = Members { cluster_id: wal.owner.cluster_id, ..content.members.clone() };
        let mut members = members_after(in_database, &committed)?;
        let is_in_database = members_after(members.clone(), &uncommitted)?.knows(member);
        let mut are_members_certain = true;
        if content.version() < MEMBERS_IN_DATABASE {
            match members_before_3_6(anchor, data_dir, content, &wal, member_steps, &committed)? {
                Some(Members { listed, removed, .. }) => {
                    members.listed = listed;
                    members.removed = removed;
                }
                None => are_members_certain = false,
            }
        }
        let members_at_end = members_after(members.clone(), &uncommitted)?;

        // After a restore by etcd 3.4, the database still lists the old members, so it may not know the WAL's owner.
        let is_restored_member = database_end.term == 0 && members_at_end.knows(member);
        ensure!(is_in_database || is_restored_member, "{}, which has no such member", describe_foreign(&wal));

        // The only voter commits all its entries when it starts again.
        if members.is_only_voter(member) {
            committed.append(&mut uncommitted);
            members = members_at_end.clone();
        }

        let wal_end = Position { term: wal.term_at(wal.last).unwrap_or(0), index: wal.last };
        let last = wal_end.max(database_end);
        Ok(Self {
            member,
            last,
            wal_last: wal.last,
            term: wal.term.max(last.term),
            committed,
            uncommitted,
            members,
            members_at_end,
            are_members_certain,
            last_v2_write,
            marks,
        })
    }

    /// Refuses a WAL that ends before the database's entry `index`.
    pub(super) fn ensure_reaches(self, index: Index) -> Result<Self> {
        ensure!(self.wal_last >= index, "it ends at entry {}, before the database's entry {index}", self.wal_last);
        Ok(self)
    }

    /// The number of clients' requests in it.
    pub(super) fn request_count(&self) -> usize {
        request_count(&self.committed) + request_count(&self.uncommitted)
    }
}

/// The number of clients' requests among these entries.
pub(super) fn request_count(steps: &[LoggedStep]) -> usize {
    steps.iter().filter(|logged| logged.step.request().is_some()).count()
}

/// The term of the database's last entry; 0 if the stored term cannot be trusted.
///
/// etcd 3.4 does not store the term. If it restores a snapshot from a later version, that snapshot's term stays in the
/// database.
fn trusted_term(content: &Content, wal: &Wal) -> Term {
    let is_just_restored = wal.is_restored && wal.term_at(content.applied.index) == Some(wal::RESTORE_TERM);
    if is_just_restored || content.version() == WITHOUT_TERM { 0 } else { content.applied.term }
}

/// Fails if the WAL contradicts the database's last entry or its newest change.
fn check_continues(wal: &Wal, database_end: Position, witness: &Witness) -> Result<()> {
    let Position { term, index } = database_end;
    let foreign = describe_foreign(wal);

    if term != 0
        && let Some(found) = wal.term_at(index)
    {
        ensure!(found == term, "{foreign}: its entry {index} has term {found}, the database's has term {term}");
    }
    ensure!(wal.last < index || witness.agrees(wal), "{foreign}: none of its entries made the newest change there");
    Ok(())
}

/// The beginning of each error about a WAL that belongs to another database.
fn describe_foreign(wal: &Wal) -> String {
    let member = wal.owner.member_id;
    let cluster = wal.owner.cluster_id;
    format!("it is of member {member:x} of cluster {cluster:x}, and does not belong to the database")
}

fn decode_all(entries: Vec<Entry>) -> Result<Vec<LoggedStep>> {
    let mut steps = Vec::with_capacity(entries.len());
    for entry in entries {
        let step = Step::decode(&entry).with_context(|| format!("decode entry {}", entry.index))?;
        steps.push(LoggedStep { index: entry.index, step });
    }
    Ok(steps)
}

/// Adds the mark of an entry, which replaces those at and after its index.
fn add_mark(marks: &mut Vec<Mark>, entry: &Entry) {
    marks.truncate(marks.partition_point(|mark| mark.index < entry.index));
    if let Some(mark) = Mark::of(entry) {
        marks.push(mark);
    }
}

/// The members after the `committed` entries, as etcd before 3.6 finds them: from a file `*.snap` and the WAL after it.
/// Returns `None` if these are incomplete.
///
/// The database of such an etcd may have former members, and may lack promotions and new URLs. `applied` has the
/// changes of members among the entries that the database has applied.
fn members_before_3_6(
    anchor: Option<&Anchor>,
    data_dir: &Path,
    content: &Content,
    wal: &Wal,
    mut applied: Vec<LoggedStep>,
    committed: &[LoggedStep],
) -> Result<Option<Members>> {
    // Begin with the members at some entry that the WAL continues.
    let mut members = Members::default();
    let mut base_index = 0;
    if let Some(anchor) = anchor {
        members.listed = anchor.members.iter().map(|member| (member.id, member.clone())).collect();
        members.removed = anchor.removed.iter().copied().collect();
        base_index = anchor.entry.index;
    } else if wal.first > 1 {
        let found = directory::old_store(data_dir, wal.first - 1..=wal.commit.max(content.applied.index));
        let Some((index, json)) = found.context("read the files *.snap")? else { return Ok(None) };
        members = Members::from_v2_store(&json)?;
        base_index = index;
    }

    // Skip added learners that the database does not know. etcd rejected them because of `--max-learners`, which the
    // WAL does not show.
    applied.retain(|logged| match &logged.step {
        Step::ConfChange(change) => change.kind != Kind::AddLearner as i32 || content.members.knows(change.member_id),
        _ => true,
    });

    for steps in [applied.as_slice(), committed] {
        let known_count = steps.partition_point(|logged| logged.index <= base_index);
        members = members_after(members, &steps[known_count..])?;
    }
    Ok(if members.listed.is_empty() { None } else { Some(members) })
}

/// Applies the changes of members among `steps`.
fn members_after(mut members: Members, steps: &[LoggedStep]) -> Result<Members> {
    for LoggedStep { index, step } in steps {
        match step {
            Step::ConfChange(change) => members.change(change).with_context(|| format!("decode entry {index}"))?,
            Step::Publish(member) => members.publish(member),
            Step::Request(_) | Step::Version(_) | Step::V2Write | Step::Nothing => {}
        }
    }
    Ok(members)
}
