//! Data directories written by released versions; every later version must open them.
//!
//! Commit `891b699` wrote log format 2 and snapshot format 1. `one` has only a log, `snap` also snapshots and a store.
//! Commit `7984d29` wrote the formats of feature level 1: `users` has a snapshot, and a log with users and roles.
//! Commit `a059cfc` wrote those of level 2: `stamps` has changes with authors and times in snapshot and log.
//! Commit `742eb62` wrote those of level 3: `members` has a learner that was never started, and a removed member.

use anyhow::{Context, Result};
use mechi_harness::process::Server;
use mechi_harness::{command, oracle};
use std::path::Path;
use std::process::Command;

/// A data directory.
#[derive(Clone, Copy, Debug)]
pub struct Released {
    /// The archive's file.
    archive: &'static str,
    /// Its name in the archive.
    pub name: &'static str,
    /// The store's revision.
    pub revision: i64,
    /// HashKV at that revision.
    pub hash: u32,
}

/// The peer URL of the members that wrote them.
pub const PEER_URL: &str = "http://127.0.0.1:25101";

/// The directories and their content.
pub const DIRECTORIES: [Released; 2] = [
    Released { archive: FIRST, name: "one", revision: 319, hash: 4_007_174_576 },
    Released { archive: FIRST, name: "snap", revision: 3319, hash: 1_172_983_311 },
];

const FIRST: &str = "released-891b699.tar.xz";

/// A directory of feature level 1.
pub const USERS: Released =
    Released { archive: "level-1-7984d29.tar.xz", name: "users", revision: 63, hash: 2_316_172_618 };

/// A directory of feature level 2.
pub const STAMPS: Released =
    Released { archive: "level-2-a059cfc.tar.xz", name: "stamps", revision: 9, hash: 637_253_206 };

/// A directory of feature level 3.
pub const MEMBERS: Released =
    Released { archive: "level-3-742eb62.tar.xz", name: "members", revision: 4, hash: 2_183_248_841 };

/// A directory of feature level 4. Its snapshot has a used join token, and its log an unused one.
pub const JOINS: Released =
    Released { archive: "level-4-2ebb944.tar.xz", name: "joins", revision: 3, hash: 1_827_592_406 };

/// A directory of feature level 5, after a downgrade that was cancelled. Its identity file has format 2.
pub const DOWNGRADED: Released =
    Released { archive: "level-5-63e8796.tar.xz", name: "downgraded", revision: 4, hash: 2_959_383_418 };

/// A directory of the second release, with authentication. The password of `root` is its name.
pub const SECOND: Released =
    Released { archive: "released-22d1609.tar.xz", name: "full", revision: 160, hash: 3_332_949_993 };

/// A directory of feature level 6, after `--force-new-cluster`. Its snapshot has a predecessor, and its log a guarded
/// removal.
pub const RECOVERED: Released =
    Released { archive: "level-6-145c74b.tar.xz", name: "recovered", revision: 1_000_000_004, hash: 3_150_805_221 };

/// A directory whose database has format 3: two generations, with compacted, deleted and compressed records.
pub const GENERATIONS: Released =
    Released { archive: "database-3-35f4d79.tar.xz", name: "generations", revision: 10, hash: 1_145_944_626 };

/// A directory of feature level 7. Its snapshot has a quota rule, and its log a refused put and another rule.
pub const QUOTAS: Released =
    Released { archive: "level-7-6b9bb4af.tar.xz", name: "quotas", revision: 6, hash: 2_636_268_074 };

/// A restored member that has never started. Its manifest has format 3, and its WAL a tag. The revision is the one
/// before its first start, which leaves no revision to hash.
pub const RESTORED: Released =
    Released { archive: "manifest-3-da9677c3.tar.xz", name: "restored", revision: 1_000_000_003, hash: 0 };

/// A killed member of format 5, with sorted runs, a deletion and a compaction. Its WAL is trimmed, and alone has the
/// last revision.
pub const CHECKPOINT: Released =
    Released { archive: "format-5-6ba8870a.tar.xz", name: "checkpoint", revision: 116, hash: 3_563_644_694 };

const THIRD: &str = "released-f07bdbdd.tar.xz";

/// A directory of release 0.2.0, with authentication. The password of each user is its name.
pub const ONE: Released = Released { archive: THIRD, name: "one", revision: 39, hash: 1_764_000_294 };

/// A directory that 0.2.0 took over from etcd 3.7.4, at revision 34.
pub const TAKEN: Released = Released { archive: THIRD, name: "taken", revision: 35, hash: 3_602_961_279 };

/// A folder with the directories `n1` to `n3` of a cluster of 0.2.0. `n3` was killed, and lacks three revisions.
pub const THREE: Released = Released { archive: THIRD, name: "three", revision: 42, hash: 2_101_341_214 };

const FOURTH: &str = "released-69c1b31d.tar.xz";

/// The samples of release 0.3.0. They have the users of 0.2.0's, and all but the prepared one have two quota rules.
pub mod v0_3_0 {
    use super::{FOURTH, Released};

    /// A single member.
    pub const ONE: Released = Released { archive: FOURTH, name: "one", revision: 70, hash: 2_801_146_170 };

    /// A file that `snapshot save` wrote of that member.
    pub const SAVED: Released = Released { archive: FOURTH, name: "one.db", revision: 27, hash: 1_712_602_834 };

    /// A folder with the directories `n1` to `n3` of a cluster. `n3` was killed, and lacks three revisions.
    pub const THREE: Released = Released { archive: FOURTH, name: "three", revision: 30, hash: 28_288_822 };

    /// A directory of etcd 3.7.4, on which `mechi prepare` ran three revisions before its stop.
    pub const PREPARED: Released = Released { archive: FOURTH, name: "prepared", revision: 28, hash: 2_521_887_887 };

    /// The same after its takeover.
    pub const TAKEN: Released = Released { archive: FOURTH, name: "taken", revision: 30, hash: 1_817_823_162 };
}

const FIFTH: &str = "released-9e4e45b3.tar.xz";

/// The samples of release 0.4.0. Those that [`v0_3_0`] has, too, are as described there.
pub mod v0_4_0 {
    use super::{FIFTH, Released};

    /// A single member.
    pub const ONE: Released = Released { archive: FIFTH, name: "one", revision: 70, hash: 3_120_849_739 };

    /// A file that `snapshot save` wrote of that member.
    pub const SAVED: Released = Released { archive: FIFTH, name: "one.db", revision: 27, hash: 2_536_180_489 };

    /// A folder with the directories of a cluster.
    pub const THREE: Released = Released { archive: FIFTH, name: "three", revision: 30, hash: 357_349_337 };

    /// A prepared directory of etcd.
    pub const PREPARED: Released = Released { archive: FIFTH, name: "prepared", revision: 28, hash: 2_601_870_508 };

    /// The same after its takeover.
    pub const TAKEN: Released = Released { archive: FIFTH, name: "taken", revision: 30, hash: 2_490_367_876 };

    /// A member without users, with dead records, two snapshots and a trimmed WAL. Only that has its last revisions.
    pub const AGED: Released = Released { archive: FIFTH, name: "aged", revision: 164, hash: 285_965_473 };

    /// The same, with its WAL in the item `aged-wal.log`.
    pub const AGED_WAL: Released = Released { name: "aged-wal", ..AGED };
}

impl Released {
    /// Unpacks the directory to `to`, which must not exist.
    pub fn unpack(&self, to: &Path) -> Result<()> {
        self.unpack_item(self.name, to)
    }

    /// Unpacks another file or folder of the same archive, with the system's `tar` and `xz`.
    pub fn unpack_item(&self, name: &str, to: &Path) -> Result<()> {
        let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("data").join(self.archive);
        let parent = to.parent().context("a data directory has a parent")?;
        let unpacked = tempfile::Builder::new().prefix("unpacked-").tempdir_in(parent)?;

        command::run("tar", [Path::new("-xJSf"), &archive, Path::new("-C"), unpacked.path(), Path::new(name)]).ok();
        Ok(std::fs::rename(unpacked.path().join(name), to)?)
    }

    /// Describes a member of this build on a copy of the directory.
    ///
    /// - Panics: it cannot be unpacked.
    pub fn member(&self, flags: &[&str]) -> Server {
        let server = Server::mechi(flags);
        self.unpack(&server.data_dir()).expect("the archive has the directory");
        server
    }
}

/// Kills a member of this version if it runs, takes its directory back, and starts the last `release` on that.
///
/// - Panics: the downgrade fails.
pub fn go_back(member: &mut Server, release: &Path) {
    if member.pid().is_some() {
        member.must_kill();
    }
    command::output(Command::new(oracle::mechi()).arg("downgrade").args(member.arguments())).ok();
    member.swap(release);
}
