//! A *preparation* is the data that a takeover converts in advance. Its *anchor* is the entry of etcd's WAL up to which
//! it contains all changes.
//!
//! Within one cluster, two logs with the same term at an index are equal up to that index. But restoring a snapshot
//! begins a new log with the same cluster and member ids, which soon reaches the same terms and indexes. So an entry is
//! also identified by the CRC of its request, which differs because etcd includes a time-based request id.

use mechi_core::snapshot::manifest::Manifest;
use mechi_core::types::{Index, Term};
use mechi_etcd::wal;
use mechi_proto::etcdfilepb::Entry;
use mechi_proto::etcdserverpb::Member;

/// Identifies an entry of etcd's WAL that contains a request. It is unrelated to the marks in Mechi's own WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    /// Its index.
    pub index: Index,
    /// Its term.
    pub term: Term,
    /// The CRC of the request.
    pub crc: u32,
}

impl Mark {
    /// The mark of an entry; `None` if the entry has no request, since an unrelated log could contain an identical
    /// entry.
    pub(super) fn of(entry: &Entry) -> Option<Self> {
        let is_request = entry.r#type == wal::REQUEST && !entry.data.is_empty();
        is_request.then(|| Self { index: entry.index, term: entry.term, crc: crc32c::crc32c(&entry.data) })
    }
}

/// The etcd member, and the position in its WAL, against which a preparation was verified.
#[derive(Clone, Debug, Default)]
pub struct Anchor {
    /// The id of the cluster.
    pub cluster: u64,
    /// The id of the member.
    pub member: u64,
    /// The preparation contains the changes of all entries up to this one.
    pub entry: Mark,
    /// The revision of the preparation's last record.
    pub revision: i64,
    /// etcd's compaction revision when the preparation was made. The preparation may lack records that were compacted
    /// by then.
    pub compact_revision: i64,
    /// The members at that time.
    pub members: Vec<Member>,
    /// The ids of the members that were removed by then.
    pub removed: Vec<u64>,
}

impl Anchor {
    /// Reads the anchor in a preparation's manifest; `None` if there is none. Version 0.3.0 wrote no anchors.
    pub fn of(manifest: &Manifest) -> Option<Self> {
        let Manifest { meta, author, chunks, .. } = manifest;
        let crc = u32::try_from(meta.chain_digest).ok()?;
        if *author == 0 {
            return None;
        }

        Some(Self {
            cluster: meta.cluster_id,
            member: *author,
            entry: Mark { index: meta.applied_index, term: meta.applied_term, crc },
            revision: chunks.last().map_or(0, |chunk| chunk.last.main),
            compact_revision: meta.compact_revision,
            members: meta.members.clone(),
            removed: meta.members_removed.clone(),
        })
    }

    /// Anchors a preparation's manifest at an `entry` of this `member`.
    ///
    /// A manifest has no fields for an anchor, so four existing fields are reused. An `author` of 0 means no anchor.
    pub fn set(manifest: &mut Manifest, member: u64, entry: Mark) {
        manifest.author = member;
        manifest.meta.applied_index = entry.index;
        manifest.meta.applied_term = entry.term;
        manifest.meta.chain_digest = entry.crc.into();
    }

    /// Whether the WAL of this cluster and member contains the anchor's entry. `marks` must be ascending, and must come
    /// from a range of entries that extends to the WAL's end without a gap.
    pub fn is_in(&self, cluster: u64, member: u64, marks: &[Mark]) -> bool {
        let is_same_member = cluster == self.cluster && member == self.member;
        let found = marks.binary_search_by_key(&self.entry.index, |mark| mark.index);
        is_same_member && found.is_ok_and(|position| marks[position] == self.entry)
    }
}
