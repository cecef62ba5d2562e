//! The arguments of `mechi export`.

use clap::Parser;
use std::path::PathBuf;

const EXAMPLES: &str = "\
The data directory is only read, and may be on a full or read-only disk. The folder of FILE needs room for about twice
the data. Of several members, export the one with the highest term and index in this command's output.

Examples:
  mechi export /mnt/backup.db --data-dir=/var/lib/mechi";

/// Write a snapshot, like that of `mechictl snapshot save`, from the data directory of a stopped member
#[derive(Clone, Debug, PartialEq, Eq, Parser)]
#[command(bin_name = "mechi export", no_binary_name = true, after_help = EXAMPLES)]
pub(in crate::cli) struct Arguments {
    /// The snapshot file, which must not exist
    pub(super) file: PathBuf,
    /// The member's data directory
    #[arg(long, value_name = "DIR", default_value = "default.etcd")]
    pub(super) data_dir: PathBuf,
    /// The member's WAL directory, if it is not in the data directory
    #[arg(long, value_name = "DIR")]
    pub(super) wal_dir: Option<PathBuf>,
    /// Leave out the last entries of the WAL, which are not known to be committed but may have been acknowledged
    #[arg(long)]
    pub(super) only_committed: bool,
    /// If some data cannot be recovered, save the rest, and list what is missing
    #[arg(long)]
    pub(super) allow_loss: bool,
    /// Ignore a damaged or lost WAL, and lose all writes that only it has
    #[arg(long, conflicts_with_all = ["only_committed", "wal_dir", "allow_loss"])]
    pub(super) without_log: bool,
}
