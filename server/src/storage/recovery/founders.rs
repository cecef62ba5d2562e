//! The cluster's first members, written down at the first start so that later starts need no `--initial-cluster`.
//!
//! The file is needed until the cluster commits its first entry, which lists the members. That requires a quorum, and a
//! member may be restarted many times before a quorum forms.

use crate::storage::disk::RealDisk;
use anyhow::{Context, Result, ensure};
use mechi_core::disk;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::ClusterInit;
use prost::Message;
use std::io::ErrorKind;

/// The file's path. It contains an encoded `ClusterInit`, followed by its CRC-32C.
pub(super) const PATH: &str = "member/founders";

/// Writes the first members; durable when it returns.
pub fn store(disk: &RealDisk, cluster_id: u64, members: &[pb::Member]) -> Result<()> {
    disk::write_atomic(disk, PATH, &encode(cluster_id, members)).context("write the first members")
}

pub(super) fn encode(cluster_id: u64, members: &[pb::Member]) -> Vec<u8> {
    let mut bytes = ClusterInit { cluster_id, members: members.to_vec() }.encode_to_vec();
    bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

/// Reads the first members of this cluster. Returns `None` if the file is missing, as in a directory of an older
/// version.
///
/// # Errors
///
/// The file is damaged, or belongs to another cluster.
pub fn load(disk: &RealDisk, cluster_id: u64) -> Result<Option<Vec<pb::Member>>> {
    let bytes = match disk::read(disk, PATH) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    decode(&bytes, Some(cluster_id)).map(Some)
}

/// Reads the file without checking its cluster; `None` if it is missing or damaged.
pub(super) fn read(disk: &RealDisk) -> Option<ClusterInit> {
    let bytes = disk::read(disk, PATH).ok()?;
    decode_init(&bytes).ok()
}

/// Decodes the first members from the file's bytes.
///
/// # Errors
///
/// The file is damaged, or belongs to another cluster than the given one.
pub fn decode(bytes: &[u8], cluster_id: Option<u64>) -> Result<Vec<pb::Member>> {
    let init = decode_init(bytes)?;
    if let Some(cluster_id) = cluster_id {
        ensure!(
            init.cluster_id == cluster_id,
            "{PATH} is of cluster {:x}, the data of {cluster_id:x}",
            init.cluster_id
        );
    }
    Ok(init.members)
}

fn decode_init(bytes: &[u8]) -> Result<ClusterInit> {
    let (body, crc) = bytes.split_last_chunk::<4>().with_context(|| format!("{PATH} is cut"))?;
    ensure!(u32::from_le_bytes(*crc) == crc32c::crc32c(body), "{PATH} is damaged");
    ClusterInit::decode(body).with_context(|| format!("read {PATH}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn founders_round_trip_and_damage_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(dir.path());
        std::fs::create_dir(dir.path().join("member")).unwrap();
        assert_eq!(load(&disk, 7).unwrap(), None);
        let members = vec![pb::Member { id: 1, peer_ur_ls: vec!["http://a:1".into()], ..Default::default() }];
        store(&disk, 7, &members).unwrap();
        assert_eq!(load(&disk, 7).unwrap(), Some(members));
        assert!(load(&disk, 8).is_err(), "another cluster's");
        let mut bytes = std::fs::read(dir.path().join(PATH)).unwrap();
        bytes[3] ^= 1;
        std::fs::write(dir.path().join(PATH), bytes).unwrap();
        assert!(load(&disk, 7).is_err());
    }
}
