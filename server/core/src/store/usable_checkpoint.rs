//! Decides whether a starting member can use the database's checkpoint with its WAL.
//!
//! An intact checkpoint is of no use unless the WAL continues it: the WAL must contain every entry after it, and must
//! belong to the same history. Otherwise the member rebuilds the database from a snapshot.

use crate::types::Index;
use crate::wal::Recovered;
use mechi_proto::mechipb::StateMeta;
use std::fmt;

/// Why a store is not used and is rebuilt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unusable {
    /// There is no store.
    Absent,
    /// Another version wrote it, in another format.
    OtherFormat,
    /// It has no checkpoint.
    Empty,
    /// It lacks entries that are no longer in the WAL.
    Behind {
        /// The store's applied index.
        applied: Index,
        /// The first index in the WAL.
        first: Index,
    },
    /// The WAL recorded a clean stop at a different index, so this is not the store that was closed then.
    NotAsClosed {
        /// The store's applied index.
        applied: Index,
        /// The applied index that the WAL recorded at the clean stop.
        clean: Index,
    },
    /// It has applied entries that are in neither the WAL nor a snapshot.
    Ahead {
        /// The store's applied index.
        applied: Index,
        /// The last index in the WAL and the snapshots.
        last: Index,
    },
    /// It cannot be read, or its records do not have the expected sums.
    Damaged(String),
}

impl fmt::Display for Unusable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Absent => write!(f, "there is no store"),
            Self::OtherFormat => write!(f, "another version wrote the database"),
            Self::Empty => write!(f, "the database has no checkpoint"),
            Self::Behind { applied, first } => {
                write!(f, "the database is at index {applied}, the WAL begins at {first}")
            }
            Self::NotAsClosed { applied, clean } => {
                write!(f, "the database is at index {applied}, the WAL says it was closed at {clean}")
            }
            Self::Ahead { applied, last } => write!(f, "the database is at index {applied}, the WAL ends at {last}"),
            Self::Damaged(detail) => write!(f, "the database is damaged: {detail}"),
        }
    }
}

/// Checks that the WAL continues the checkpoint with the state `meta`. `snapshot` is the index of the newest snapshot.
pub fn check(meta: &StateMeta, wal: &Recovered, snapshot: Index) -> Result<(), Unusable> {
    let applied = meta.applied_index;
    let first = wal.first_index;
    let last = wal.last_index.max(snapshot);

    if applied + 1 < first {
        return Err(Unusable::Behind { applied, first });
    }
    if let Some(clean) = wal.clean
        && clean != applied
    {
        return Err(Unusable::NotAsClosed { applied, clean });
    }
    if applied > last {
        return Err(Unusable::Ahead { applied, last });
    }
    if let Some(term) = wal.term_at(applied)
        && term != meta.applied_term
    {
        let detail = format!("its entry {applied} has term {}, the WAL's has term {term}", meta.applied_term);
        return Err(Unusable::Damaged(detail));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::entry::Entry;

    #[test]
    fn a_checkpoint_behind_ahead_of_or_beside_the_wal_is_unusable() {
        let entries: Vec<_> = (5..=9).map(|index| Entry { index, term: 1, ..Entry::default() }).collect();
        let at = |applied_index, applied_term, clean| {
            let wal =
                Recovered { first_index: 5, last_index: 9, clean, entries: entries.clone(), ..Default::default() };
            check(&StateMeta { applied_index, applied_term, ..Default::default() }, &wal, 0)
        };
        assert_eq!((at(4, 1, None), at(9, 1, Some(9))), (Ok(()), Ok(())));
        assert_eq!(at(3, 1, None), Err(Unusable::Behind { applied: 3, first: 5 }));
        assert_eq!(at(10, 1, None), Err(Unusable::Ahead { applied: 10, last: 9 }));
        assert_eq!(at(8, 1, Some(9)), Err(Unusable::NotAsClosed { applied: 8, clean: 9 }));
        assert!(matches!(at(8, 2, None), Err(Unusable::Damaged(_))));
    }
}
