//! The arguments of `mechi dump`.

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, ValueEnum};
use std::io::IsTerminal;
use std::path::PathBuf;

const EXAMPLES: &str = "\
Nothing is written to the data directory. Damage is printed with its place, and makes the exit code 1.

Examples:
  mechi dump --data-dir default.etcd
  mechi dump --data-dir default.etcd --wal --from-index 1000 --limit 20 -w json";

/// Print what the files of a stopped member hold: its WAL, its snapshots and its database
#[derive(Clone, Debug, PartialEq, Eq, Parser)]
#[command(bin_name = "mechi dump", no_binary_name = true, allow_negative_numbers = true, after_help = EXAMPLES)]
pub(in crate::cli) struct Arguments {
    /// The member's data directory
    #[arg(long, value_name = "DIR", default_value = "default.etcd")]
    pub(super) data_dir: PathBuf,
    /// The member's WAL directory, if it is not in the data directory
    #[arg(long, value_name = "DIR")]
    pub(super) wal_dir: Option<PathBuf>,
    /// Print the WAL. Default: all three of --wal, --snapshots and --store
    #[arg(long)]
    wal: bool,
    /// Print the snapshots
    #[arg(long)]
    snapshots: bool,
    /// Print the sled database
    #[arg(long)]
    store: bool,
    /// List the newest version of each key, in the snapshot and in the database
    #[arg(long)]
    pub(super) keys: bool,
    /// Skip WAL entries before this index
    #[arg(long, value_name = "INDEX", default_value_t = 0)]
    pub(super) from_index: u64,
    /// Maximum number of WAL entries, and of keys in each list; 0 for all
    #[arg(long, value_name = "N", default_value_t = 0)]
    limit: u64,
    /// Print WAL values also if the output is no terminal; JSON then includes whole commands, in hex
    #[arg(long)]
    values: bool,
    /// Output format
    #[arg(short = 'w', long, value_name = "FORMAT", default_value = "simple")]
    write_out: Form,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Form {
    Simple,
    Json,
}

impl Arguments {
    /// Refuses a flag that concerns none of the selected parts. clap's `requires` cannot say that, because all parts
    /// are selected by default.
    pub(super) fn check(&self) -> Result<(), clap::Error> {
        let why = if self.keys && !self.snapshots() && !self.store() {
            "--keys needs --snapshots or --store"
        } else if self.wal() {
            return Ok(());
        } else if self.from_index > 0 {
            "--from-index needs --wal"
        } else if self.values {
            "--values needs --wal"
        } else if self.limit > 0 && !self.keys {
            "--limit needs --wal or --keys"
        } else {
            return Ok(());
        };
        Err(Self::command().error(ErrorKind::MissingRequiredArgument, why))
    }

    /// Whether the WAL is to be printed.
    pub(super) fn wal(&self) -> bool {
        self.wal || self.has_no_part_flag()
    }

    /// Whether the snapshots are to be printed.
    pub(super) fn snapshots(&self) -> bool {
        self.snapshots || self.has_no_part_flag()
    }

    /// Whether the database is to be printed.
    pub(super) fn store(&self) -> bool {
        self.store || self.has_no_part_flag()
    }

    fn has_no_part_flag(&self) -> bool {
        !(self.wal || self.snapshots || self.store)
    }

    /// Whether the output is JSON.
    pub(super) fn is_json(&self) -> bool {
        self.write_out == Form::Json
    }

    /// Whether values are printed, and not only their sizes. A file or a pipe may be a log, which no secret must reach.
    pub(super) fn shows_values(&self) -> bool {
        self.values || std::io::stdout().is_terminal()
    }

    /// Whether `printed` items reach `--limit`.
    pub(super) fn is_limit_reached(&self, printed: u64) -> bool {
        self.limit > 0 && printed >= self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Arguments, clap::Error> {
        let arguments = Arguments::try_parse_from(line.split_whitespace())?;
        arguments.check().map(|()| arguments)
    }

    #[test]
    fn flags_select_sections_and_the_default_is_all_sections() {
        let all = parse("").unwrap();
        assert!(all.wal() && all.snapshots() && all.store() && !all.keys && !all.is_json());
        assert_eq!((all.data_dir, all.from_index, all.limit), ("default.etcd".into(), 0, 0));
        let some = parse("--data-dir=d --wal -w json --from-index 7 --limit=3").unwrap();
        assert!(some.wal() && !some.snapshots() && !some.store() && some.is_json());
        assert!(!some.is_limit_reached(2) && some.is_limit_reached(3) && some.wal_dir.is_none());
        assert_eq!((some.data_dir, some.from_index, some.limit), ("d".into(), 7, 3));
        let two = parse("--store --snapshots --wal-dir w").unwrap();
        assert!(!two.wal() && two.snapshots() && two.store());
        assert_eq!(two.wal_dir, Some("w".into()));
    }

    #[test]
    fn bad_arguments_are_named() {
        for (line, why) in [
            ("x", "unexpected argument 'x' found"),
            ("--xyz", "unexpected argument '--xyz' found"),
            ("--limit", "a value is required for '--limit <N>'"),
            ("--limit=a", "invalid value 'a' for '--limit <N>'"),
            ("--from-index -1", "invalid value '-1' for '--from-index <INDEX>'"),
            ("-w yaml", "invalid value 'yaml' for '--write-out <FORMAT>'\n  [possible values: simple, json]"),
            ("--wal=1", "unexpected value '1' for '--wal' found"),
            ("--wal --keys", "--keys needs --snapshots or --store"),
            ("--store --from-index=7", "--from-index needs --wal"),
            ("--store --keys --values", "--values needs --wal"),
            ("--snapshots --limit=3", "--limit needs --wal or --keys"),
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.to_string().starts_with(&format!("error: {why}")), "{line}: {error}");
            assert_eq!(error.exit_code(), 2, "{line}");
        }
    }
}
