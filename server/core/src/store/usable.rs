//! Decides at open whether the database can be used.
//!
//! The store never calls fsync. After a process crash it is complete, since the operating system still writes its data. After a
//! power cut anything may be missing, even without an error. So it can be used only if the machine was not restarted since, or
//! if the WAL records that the store was closed and all its files were synced.

use super::applied::Applied;
use crate::types::Index;
use std::fmt;

/// Facts about a store's folder, before it is opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Folder<'a> {
    /// The machine's boot in which it was created, from its name.
    pub made_in: &'a str,
    /// The machine's current boot.
    pub boot: &'a str,
    /// The applied index at which the store was closed, if that is the WAL's last record.
    pub clean: Option<Index>,
}

/// Why a store is not used and is rebuilt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unusable {
    /// There is no store.
    Absent,
    /// The machine was restarted, and the store had not been closed.
    OtherBoot,
    /// It has no applied record.
    Empty,
    /// It lacks entries that are no longer in the WAL.
    Behind {
        /// The store's applied index.
        applied: Index,
        /// The first index in the WAL.
        first: Index,
    },
    /// It was closed at another index than the WAL says, so it is another store.
    NotAsClosed {
        /// The store's applied index.
        applied: Index,
        /// The index in the WAL.
        clean: Index,
    },
    /// It contains entries that neither the WAL nor a snapshot has.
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
            Self::OtherBoot => write!(f, "the machine was restarted and the database had not been closed"),
            Self::Empty => write!(f, "the database holds no applied record"),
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

/// Checks whether the store may be opened.
pub fn folder(folder: &Folder<'_>) -> Result<(), Unusable> {
    if folder.made_in == folder.boot || folder.clean.is_some() { Ok(()) } else { Err(Unusable::OtherBoot) }
}

/// Checks whether the opened store fits the WAL, whose entries are `first` to `last`.
///
/// `last` is the last index of the WAL, or that of the newest snapshot if it is higher.
pub fn applied(store: Option<&Applied>, clean: Option<Index>, first: Index, last: Index) -> Result<Applied, Unusable> {
    let store = store.ok_or(Unusable::Empty)?;
    let applied = store.index;
    if applied + 1 < first {
        return Err(Unusable::Behind { applied, first });
    }
    if let Some(clean) = clean.filter(|clean| *clean != applied) {
        return Err(Unusable::NotAsClosed { applied, clean });
    }
    if applied > last {
        return Err(Unusable::Ahead { applied, last });
    }
    Ok(*store)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_is_usable_only_within_its_boot_or_after_a_clean_close() {
        let boots = |made_in, clean| Folder { made_in, boot: "b", clean };
        assert_eq!(folder(&boots("b", None)), Ok(()));
        assert_eq!(folder(&boots("a", Some(7))), Ok(()));
        assert_eq!(folder(&boots("a", None)), Err(Unusable::OtherBoot));
    }

    #[test]
    fn a_store_behind_or_ahead_of_the_log_is_unusable() {
        let at = |index| Applied { index, ..Default::default() };
        assert_eq!(applied(None, None, 1, 9), Err(Unusable::Empty));
        assert_eq!(applied(Some(&at(4)), None, 5, 9), Ok(at(4)));
        assert_eq!(applied(Some(&at(3)), None, 5, 9), Err(Unusable::Behind { applied: 3, first: 5 }));
        assert_eq!(applied(Some(&at(9)), None, 5, 9), Ok(at(9)));
        assert_eq!(applied(Some(&at(10)), None, 5, 9), Err(Unusable::Ahead { applied: 10, last: 9 }));
        assert_eq!(applied(Some(&at(8)), Some(9), 5, 9), Err(Unusable::NotAsClosed { applied: 8, clean: 9 }));
    }
}
