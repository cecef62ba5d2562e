//! The entries that a database lacks, from a WAL that is shown to continue it.
//!
//! A database names neither its member nor its cluster, and clusters with equal flags have equal ids. So the WAL is compared
//! with the database in all that both record: the members, the last entry's index and term, and the newest change of a key.

use super::anchor::{Anchor, Mark};
use super::content::Content;
use super::members::Members;
use super::replay;
use super::requests::Step;
use anyhow::{Context, Result, ensure};
use mechi_core::record::Record;
use mechi_core::types::{Index, Term};
use mechi_etcd::directory;
use mechi_etcd::wal::{self, Ending};
use mechi_proto::etcdfilepb::Entry;
use mechi_proto::etcdfilepb::conf_change::Kind;
use mechi_proto::etcdserverpb::request_op::Request as Op;
use mechi_proto::etcdserverpb::{PutRequest, TxnRequest};
use mechi_proto::mechipb::command::Request;
use std::path::Path;

/// The first version of etcd that takes its members from the database.
const MEMBERS_IN_DATABASE: (u32, u32) = (3, 6);

/// The last version that does not keep the term in its database up to date.
const WITHOUT_TERM: (u32, u32) = (3, 4);

/// The end of a WAL.
pub(super) struct Tail {
    /// The member that wrote it.
    pub(super) member: u64,
    /// Term and index of the last entry. Of the members of a majority, the one with the highest has every committed entry.
    pub(super) last: (Term, Index),
    /// The last index in the WAL itself; the database may be ahead of it.
    pub(super) wal_last: Index,
    /// The member's current term.
    pub(super) term: Term,
    /// The entries that are committed, or that the only voter commits when it starts again.
    pub(super) committed: Vec<(Index, Step)>,
    /// The entries after those. Only the other members can say whether they are committed.
    pub(super) uncommitted: Vec<(Index, Step)>,
    /// The members after the committed entries.
    pub(super) members: Members,
    /// The members after all entries.
    pub(super) members_at_end: Members,
    /// Whether these are the members that etcd would start with. If not, they are the database's.
    pub(super) are_members_certain: bool,
    /// The last entry that writes a key of the v2 API.
    pub(super) old_write: Option<Index>,
    /// The entries with a request that were read, ascending. No entry is missing between them and the end.
    pub(super) marks: Vec<Mark>,
}

/// Gets each entry as it was written, with its step; that is `None` if it cannot be decoded.
pub(super) type Observer<'a> = &'a mut dyn FnMut(Index, Option<&Step>);

impl Tail {
    /// Reads the WAL of `data_dir`, which is in `folder`. It needs no key of `content`.
    ///
    /// - Errors: it is damaged, incomplete, or does not belong to the database.
    pub(super) fn read(data_dir: &Path, folder: &Path, content: &Content, ending: Ending) -> Result<Self> {
        Self::read_from(None, data_dir, folder, content, ending, &mut |_, _| {})
    }

    /// Like [`Tail::read`]. With an `anchor`, it skips the segments before that, and takes the members from there.
    pub(super) fn read_from(
        anchor: Option<&Anchor>,
        data_dir: &Path,
        folder: &Path,
        content: &Content,
        ending: Ending,
        observe: Observer<'_>,
    ) -> Result<Self> {
        let (term, index) = content.applied;
        let from = anchor.map_or(0, |anchor| anchor.entry.index.min(index));
        let mut marks = Vec::new();
        let mut witness = Witness::new(content)?;
        let (mut earlier, mut old_write) = (Vec::<(Index, Step)>::new(), None);
        let mut wal = wal::read_from(folder, from, index, ending, &mut |entry| {
            let step = Step::of(entry).ok();
            mark(&mut marks, entry);
            observe(entry.index, step.as_ref());
            witness.see(entry.index, step.as_ref());
            old_write = old_write.max(matches!(step, Some(Step::OldWrite)).then_some(entry.index));
            earlier.truncate(earlier.partition_point(|(index, _)| *index < entry.index));
            let step = step.filter(|step| matches!(step, Step::ConfChange(_) | Step::Publish(_)));
            earlier.extend(step.map(|step| (entry.index, step)));
        })?;
        let (member, cluster) = (wal.owner.member_id, wal.owner.cluster_id);
        let foreign = format!("it is of member {member:x} of cluster {cluster:x}, and does not belong to the database");
        // etcd 3.4 stores no term, and its restore leaves that of a later version's snapshot.
        let is_fresh = wal.is_restored && wal.term_at(index) == Some(wal::RESTORE_TERM);
        let term = if is_fresh || replay::version(content) == WITHOUT_TERM { 0 } else { term };
        if let Some(found) = wal.term_at(index).filter(|_| term != 0) {
            ensure!(found == term, "{foreign}: its entry {index} has term {found}, the database's has term {term}");
        }
        ensure!(
            wal.last < index || witness.agrees(&wal),
            "{foreign}: none of its entries made the newest change there"
        );

        for entry in &wal.entries {
            mark(&mut marks, entry);
        }
        marks.retain(|mark| mark.index >= wal.first);

        let step = |entry: Entry| {
            Ok((entry.index, Step::of(&entry).with_context(|| format!("decode entry {}", entry.index))?))
        };
        let mut committed = std::mem::take(&mut wal.entries).into_iter().map(step).collect::<Result<Vec<_>>>()?;
        for (index, step) in &committed {
            observe(*index, Some(step));
        }
        old_write = committed.iter().rfind(|(_, step)| matches!(step, Step::OldWrite)).map(|it| it.0).or(old_write);
        let mut uncommitted = committed.split_off(committed.partition_point(|(index, _)| *index <= wal.commit));
        let mut members = changed(Members { cluster_id: cluster, ..content.members.clone() }, &committed)?;
        let is_in_database = changed(members.clone(), &uncommitted)?.knows(member);
        let mut are_members_certain = true;
        if replay::version(content) < MEMBERS_IN_DATABASE {
            match old_members(anchor, data_dir, content, &wal, earlier, &committed)? {
                Some(Members { listed, removed, .. }) => (members.listed, members.removed) = (listed, removed),
                None => are_members_certain = false,
            }
        }
        let members_at_end = changed(members.clone(), &uncommitted)?;
        // A restore by etcd 3.4 leaves the former members in the database.
        ensure!(is_in_database || term == 0 && members_at_end.knows(member), "{foreign}, which has no such member");
        if members.decides_alone(member) {
            committed.append(&mut uncommitted);
            members = members_at_end.clone();
        }
        let last = (wal.term_at(wal.last).unwrap_or(0), wal.last).max((term, index));
        let (term, wal_last) = (wal.term.max(last.0), wal.last);
        Ok(Self {
            member,
            last,
            wal_last,
            term,
            committed,
            uncommitted,
            members,
            members_at_end,
            are_members_certain,
            old_write,
            marks,
        })
    }

    /// Refuses a WAL that ends before the database's entry `index`.
    pub(super) fn reaching(self, index: Index) -> Result<Self> {
        ensure!(self.wal_last >= index, "it ends at entry {}, before the database's entry {index}", self.wal_last);
        Ok(self)
    }

    /// The number of clients' requests in it.
    pub(super) fn requests(&self) -> usize {
        requests(&self.committed) + requests(&self.uncommitted)
    }
}

/// Adds the mark of an entry, which replaces those at and after its index.
fn mark(marks: &mut Vec<Mark>, entry: &Entry) {
    marks.truncate(marks.partition_point(|mark| mark.index < entry.index));
    if let Some(mark) = Mark::of(entry) {
        marks.push(mark);
    }
}

/// The number of clients' requests among these entries.
pub(super) fn requests(steps: &[(Index, Step)]) -> usize {
    steps.iter().filter_map(|(_, step)| step.request()).count()
}

/// The members after the `committed` entries as etcd before 3.6 finds them: from a file `*.snap` and the WAL after
/// it. `None` if these are incomplete. Its database may have former members, and may lack promotions and new URLs.
fn old_members(
    anchor: Option<&Anchor>,
    data_dir: &Path,
    content: &Content,
    wal: &wal::Wal,
    mut earlier: Vec<(Index, Step)>,
    committed: &[(Index, Step)],
) -> Result<Option<Members>> {
    let (mut members, mut base) = (Members::default(), 0);
    if let Some(anchor) = anchor {
        members.listed = anchor.members.iter().map(|member| (member.id, member.clone())).collect();
        members.removed = anchor.removed.iter().copied().collect();
        base = anchor.entry.index;
    } else if wal.first > 1 {
        let found = directory::old_store(data_dir, wal.first - 1..=wal.commit.max(content.applied.1));
        let Some((index, json)) = found.context("read the files *.snap")? else { return Ok(None) };
        (members, base) = (Members::of_old_store(&json)?, index);
    }
    // Only the database shows that a learner was rejected for `--max-learners`.
    earlier.retain(|(_, step)| match step {
        Step::ConfChange(change) => change.kind != Kind::AddLearner as i32 || content.members.knows(change.member_id),
        _ => true,
    });
    for steps in [&earlier[..], committed] {
        members = changed(members, &steps[steps.partition_point(|(index, _)| *index <= base)..])?;
    }
    Ok(Some(members).filter(|members| !members.listed.is_empty()))
}

fn changed(mut members: Members, steps: &[(Index, Step)]) -> Result<Members> {
    for (index, step) in steps {
        match step {
            Step::ConfChange(change) => members.change(change).with_context(|| format!("decode entry {index}"))?,
            Step::Publish(member) => members.publish(member),
            Step::Request(_) | Step::Version(_) | Step::OldWrite | Step::Nothing => {}
        }
    }
    Ok(members)
}

/// Looks for the request that made the database's newest revision among the entries that the database has applied.
struct Witness {
    /// The last put of that revision; `None` if it ends with a deletion, or nothing was written.
    newest: Option<Record>,
    is_blank: bool,
    /// Whether the database refuses no put for an alarm or a permission.
    takes_puts: bool,
    /// Whether an entry can have made that revision.
    is_found: bool,
    /// An entry that must have made a revision, so that the newest is by this one or a later one.
    certain: Option<Index>,
}

impl Witness {
    fn new(content: &Content) -> Result<Self> {
        let state = &content.state;
        Ok(Self {
            newest: content.newest_put()?,
            is_blank: state.mvcc.revision() == 1,
            takes_puts: !state.auth.is_enabled() && state.alarms == Default::default(),
            is_found: false,
            certain: None,
        })
    }

    /// Takes the entry at `index`; `None` if it cannot be decoded.
    fn see(&mut self, index: Index, step: Option<&Step>) {
        // A later leader may have replaced it.
        self.certain.take_if(|certain| index <= *certain);
        let Some(step) = step else {
            self.is_found = true;
            return;
        };
        match step.request() {
            Some(Request::Put(put)) => {
                self.is_found |= self.is_by_put(put);
                if self.takes_puts && put.lease == 0 && !put.ignore_value && !put.ignore_lease {
                    self.certain = Some(index);
                }
            }
            Some(Request::Txn(txn)) => self.is_found |= self.is_by_txn(txn),
            Some(Request::DeleteRange(_) | Request::LeaseRevoke(_)) => self.is_found |= self.is_by_deletion(),
            // Earlier puts may have been refused.
            Some(Request::Alarm(_) | Request::AuthDisable(_)) => self.certain = None,
            _ => {}
        }
    }

    fn is_by_put(&self, put: &PutRequest) -> bool {
        let newest = self.newest.as_ref().and_then(Record::fields);
        newest.is_some_and(|newest| newest.key == &put.key[..] && (put.ignore_value || newest.value == &put.value[..]))
    }

    fn is_by_deletion(&self) -> bool {
        self.newest.is_none() && !self.is_blank
    }

    fn is_by_txn(&self, txn: &TxnRequest) -> bool {
        txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
            Some(Op::RequestPut(put)) => self.is_by_put(put),
            Some(Op::RequestDeleteRange(_)) => self.is_by_deletion(),
            Some(Op::RequestTxn(nested)) => self.is_by_txn(nested),
            Some(Op::RequestRange(_)) | None => false,
        })
    }

    /// Whether the request was found, or may be older than the WAL.
    fn agrees(&self, wal: &wal::Wal) -> bool {
        let has_all_writes = wal.first == 1 && !wal.is_restored && !self.is_blank;
        self.is_found || !has_all_writes && self.certain.is_none_or(|certain| certain < wal.first)
    }
}
