//! The links that apply adds to the chain digest.
//!
//! Members compare their chain digests to detect a member whose state differs. The chain gets a link for each entry,
//! and then one for each of its commands or for its configuration change. A link covers the input, the outcome, and a
//! checksum of the state afterwards. Digests are stored, and compared between versions, so the results of these
//! functions must never change.

use super::state::State;
use crate::checksum::digest::Link;
use crate::outcome::{Error, Response};
use crate::types::entry::Entry;

/// The [`status_code`] of success. The link for an entry as a whole always has this status.
pub(super) const STATUS_OK: u32 = 0;

/// The checksum of an entry's index, term and data.
pub(crate) fn entry_crc(entry: &Entry) -> u32 {
    let crc = crc32c::crc32c(&entry.index.to_le_bytes());
    let crc = crc32c::crc32c_append(crc, &entry.term.to_le_bytes());
    crc32c::crc32c_append(crc, &entry.data)
}

/// Builds a link from the checksum of an input, the `status` of applying it, and the resulting `state`.
pub(super) fn link(state: &State, command_crc: u32, status: u32) -> Link {
    let writes = state.mvcc.content_sum() ^ state.auth.sum();
    Link { command_crc, status, revision: state.mvcc.revision(), writes }
}

/// The fixed number of an outcome. Stored digests contain it, so a number is never reused.
pub(super) fn status_code(outcome: &Result<Response, Error>) -> u32 {
    match outcome {
        Ok(_) => STATUS_OK,
        Err(Error::KeyNotFound) => 1,
        Err(Error::LeaseNotFound) => 2,
        Err(Error::LeaseExists) => 3,
        Err(Error::LeaseTtlTooLarge) => 4,
        Err(Error::Compacted) => 5,
        Err(Error::FutureRevision) => 6,
        Err(Error::Corrupt) => 7,
        Err(Error::MemberNotFound) => 8,
        Err(Error::PermissionDenied) => 9,
        Err(Error::MemberNotLearner) => 10,
        Err(Error::NotEnoughStartedMembers) => 11,
        Err(Error::UnhealthyCluster) => 12,
        Err(Error::UserEmpty) => 40,
        Err(Error::UserExists) => 41,
        Err(Error::UserNotFound) => 42,
        Err(Error::RoleEmpty) => 43,
        Err(Error::RoleExists) => 44,
        Err(Error::RoleNotFound) => 45,
        Err(Error::RoleNotGranted) => 46,
        Err(Error::PermissionNotGiven) => 47,
        Err(Error::PermissionNotGranted) => 48,
        Err(Error::RootUserNotFound) => 49,
        Err(Error::RootRoleNotGranted) => 50,
        Err(Error::InvalidAuthManagement) => 51,
        Err(Error::AuthNotEnabled) => 52,
        Err(Error::AuthFailed) => 53,
        Err(Error::AuthOldRevision) => 54,
        Err(Error::NoSpace) => 55,
        Err(Error::MemberExists) => 56,
        Err(Error::PeerUrlsExist) => 57,
        Err(Error::TooManyLearners) => 58,
        Err(Error::TooManyMembers) => 59,
        Err(Error::InvalidJoinToken) => 60,
        Err(Error::TooManyJoinTokens) => 61,
        Err(Error::NotCapable) => 62,
        Err(Error::QuotaExceeded(_)) => 63,
        Err(Error::TooManyQuotaRules) => 64,
        Err(Error::QuotaRuleNotFound) => 65,
        Err(_) => 255,
    }
}
