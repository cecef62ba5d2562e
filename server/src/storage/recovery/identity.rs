//! The file that says which cluster and member a data directory belongs to.
//!
//! A first start writes it after the WAL's first segment, so a directory with an identity must also have a WAL.
//!
//! The file's format number also stops an older version from opening newer data: every version reads this file first,
//! and refuses a number that it does not know. An older version takes the database for a cache, and would
//! delete the only copy of the state.

use anyhow::{Context, Result, bail};
use mechi_core::disk::{self, Disk};

/// The file's path in the data directory.
pub const PATH: &str = "member/identity";

const MAGIC: &[u8; 8] = b"MECHI-ID";
/// The format of a directory whose database is the only copy of the state. All formats have the same layout.
const FORMAT: u32 = 5;

/// The newest format that 0.4.0 opens. Up to it, a directory has a snapshot from which its WAL continues.
const FORMAT_WITH_SNAPSHOTS: u32 = 4;

// The offsets of the header's fields. The token, the voters and a CRC-32C follow the header.
const FORMAT_OFFSET: usize = 8;
const CLUSTER_ID_OFFSET: usize = 16;
const MEMBER_ID_OFFSET: usize = 24;
const TOKEN_BYTES_OFFSET: usize = 32;
const VOTER_COUNT_OFFSET: usize = 36;
const HEADER_BYTES: usize = 40;

/// Which cluster and member a data directory belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's id.
    pub cluster_id: u64,
    /// This member's id.
    pub member_id: u64,
    /// The token that the cluster was started with.
    pub token: String,
    /// The members that the cluster began with, ascending.
    pub voters: Vec<u64>,
}

/// The file is intact, and a newer version has written it.
#[derive(Debug, thiserror::Error)]
#[error("its format {0} is not known to this version")]
pub struct UnknownFormat(u32);

impl Identity {
    /// Encodes the file; docs/reference/formats.md has the byte table.
    pub fn encode(&self) -> Vec<u8> {
        self.encode_as(FORMAT)
    }

    fn encode_as(&self, format: u32) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.extend_from_slice(&format.to_le_bytes());
        let padding = [0u8; 4];
        out.extend_from_slice(&padding);
        out.extend_from_slice(&self.cluster_id.to_le_bytes());
        out.extend_from_slice(&self.member_id.to_le_bytes());
        out.extend_from_slice(&(self.token.len() as u32).to_le_bytes());
        out.extend_from_slice(&(self.voters.len() as u32).to_le_bytes());
        assert_eq!(out.len(), HEADER_BYTES, "the decoder expects the token here");

        out.extend_from_slice(self.token.as_bytes());
        for voter in &self.voters {
            out.extend_from_slice(&voter.to_le_bytes());
        }

        let crc = crc32c::crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes the file. An error says what is wrong with it, and may be an [`UnknownFormat`].
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let Some((body, crc)) = bytes.split_last_chunk::<4>() else { bail!("it is empty") };
        let is_intact = u32::from_le_bytes(*crc) == crc32c::crc32c(body);
        let has_header = body.len() >= HEADER_BYTES && body.starts_with(MAGIC);
        if !is_intact || !has_header {
            bail!("it is damaged, or not an identity file");
        }

        let u32_at = |at: usize| u32::from_le_bytes(body[at..at + 4].try_into().expect("four bytes"));
        let u64_at = |at: usize| u64::from_le_bytes(body[at..at + 8].try_into().expect("eight bytes"));
        let number = u32_at(FORMAT_OFFSET);
        if !(1..=FORMAT).contains(&number) {
            bail!(UnknownFormat(number));
        }

        let token_bytes = u32_at(TOKEN_BYTES_OFFSET) as usize;
        let voter_count = u32_at(VOTER_COUNT_OFFSET) as usize;
        let Some((token, ids)) = body[HEADER_BYTES..].split_at_checked(token_bytes) else { bail!("its token is cut") };
        if ids.len() != voter_count * 8 {
            bail!("its list of members is cut");
        }

        Ok(Self {
            cluster_id: u64_at(CLUSTER_ID_OFFSET),
            member_id: u64_at(MEMBER_ID_OFFSET),
            token: String::from_utf8(token.to_vec()).context("its token is not text")?,
            voters: ids.as_chunks().0.iter().map(|id| u64::from_le_bytes(*id)).collect(),
        })
    }

    /// Reads a data directory's identity; `None` if it has none yet.
    pub fn load<D: Disk>(disk: &D) -> Result<Option<Self>> {
        match disk::read(disk, PATH) {
            Ok(bytes) => Self::decode(&bytes).with_context(|| format!("read {PATH}")).map(Some),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).context("read the identity"),
        }
    }

    /// Writes the identity; durable when it returns.
    pub fn store<D: Disk>(&self, disk: &D) -> Result<()> {
        let bytes = self.encode();
        assert!(Self::decode(&bytes).is_ok_and(|decoded| decoded == *self), "the next start can read the identity");

        disk::write_atomic(disk, PATH, &bytes).context("write the identity")
    }

    /// Writes the identity in the format that 0.4.0 opens; durable when it returns.
    pub(super) fn store_for_downgrade<D: Disk>(&self, disk: &D) -> Result<()> {
        disk::write_atomic(disk, PATH, &self.encode_as(FORMAT_WITH_SNAPSHOTS)).context("write the identity")
    }

    /// Whether the directory has this identity in the current format.
    pub(super) fn is_stored<D: Disk>(&self, disk: &D) -> bool {
        disk::read(disk, PATH).is_ok_and(|stored| stored == self.encode())
    }

    /// Checks that `found` has the same ids as `self`. The start determines `self` before it locks the directory, and
    /// reads `found` afterwards.
    ///
    /// # Errors
    ///
    /// Another member was started in the directory before the lock was taken. The error names that member or its
    /// cluster.
    pub fn check(&self, found: &Self, directory: &str) -> Result<()> {
        let owner = if found.cluster_id != self.cluster_id {
            format!("cluster {:x}", found.cluster_id)
        } else if found.member_id != self.member_id {
            format!("member {:x}", found.member_id)
        } else {
            return Ok(());
        };

        bail!(
            "data directory {directory} belongs to {owner}, not to member {:x} of cluster {:x}: two members must never \
             share one; give this member its own --data-dir",
            self.member_id,
            self.cluster_id
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_round_trips_and_every_flipped_bit_is_detected() {
        let identity = Identity { cluster_id: 1, member_id: 2, token: "etcd-cluster".into(), voters: vec![2, 3] };
        let bytes = identity.encode();
        assert_eq!(Identity::decode(&bytes).unwrap(), identity);
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(Identity::decode(&bad).is_err(), "bit {bit}");
        }
        for cut in 0..bytes.len() {
            assert!(Identity::decode(&bytes[..cut]).is_err(), "cut at {cut}");
        }
    }

    #[test]
    fn another_cluster_or_member_is_refused() {
        let own = Identity { cluster_id: 1, member_id: 2, token: "t".into(), voters: vec![2] };
        let cluster = Identity { cluster_id: 9, ..own.clone() };
        let member = Identity { member_id: 9, ..own.clone() };
        assert!(own.check(&own.clone(), "d").is_ok());
        assert!(own.check(&cluster, "d").unwrap_err().to_string().contains("belongs to cluster 9"));
        assert!(own.check(&member, "d").unwrap_err().to_string().contains("belongs to member 9"));
    }
}
