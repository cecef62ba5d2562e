//! `mechi dump`: prints the contents of a stopped member's files and the location of any damage. It writes nothing.
//!
//! A dump is most needed when files are damaged. So it reports damage in its output and in its exit code, and carries
//! on. It stops with an error only if it cannot continue, for example because a member is running on the files.

mod arguments;
mod disk;
mod fact;
mod keys;
mod line;
mod log;
mod running;
mod small;
mod snapshots;
mod store;

use crate::storage::recovery::remains::DatabaseFiles;
use crate::storage::recovery::wal_pair::{self, Tie};
use anyhow::{Context, Result, bail};
pub(super) use arguments::Arguments;
use clap::Parser;
pub(super) use disk::ReadOnly;
use disk::WAL_FOLDER;
use fact::Out;
use mechi_core::disk::join;
use mechi_core::recovery::salvage::Remains;
use mechi_core::snapshot;
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::wal::inspect;
use std::ffi::OsString;
use std::io::{self, ErrorKind, Write};
use std::process::ExitCode;

/// Runs the dump; `args` are those after `dump`.
///
/// The exit code is 0 if all files are intact, and 1 if something is damaged or failed. `--help` and invalid arguments
/// (exit code 2) exit the process at once.
pub fn run(args: &[OsString]) -> ExitCode {
    let arguments = Arguments::parse_from(args);
    if let Err(error) = arguments.check() {
        error.exit();
    }

    let mut out = Out::new(arguments.is_json(), Box::new(io::BufWriter::new(io::stdout().lock())));

    match dump(&arguments, &mut out).and_then(|()| out.finish().context("write")) {
        Ok(()) if out.damages() == 0 => ExitCode::SUCCESS,
        Ok(()) => ExitCode::FAILURE,
        // The reader, such as `head`, has closed the pipe.
        Err(error) if is_closed_pipe(&error) => ExitCode::from(u8::from(out.damages() > 0)),
        Err(error) => {
            let _ = io::stdout().flush();
            eprintln!("mechi dump: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn is_closed_pipe(error: &anyhow::Error) -> bool {
    let mut io_errors = error.chain().filter_map(|cause| cause.downcast_ref::<io::Error>());
    io_errors.any(|cause| cause.kind() == ErrorKind::BrokenPipe)
}

fn dump(arguments: &Arguments, out: &mut Out) -> Result<()> {
    let shown = arguments.data_dir.display();
    let member = arguments.data_dir.join("member");
    if !member.is_dir() {
        bail!("{shown} is not a data directory of a member: it has no folder member/");
    }
    if let Some(holder) = running::holder(&arguments.data_dir.join("lock"))? {
        bail!("a member runs on {shown} ({holder}): stop it first, or dump a snapshot of its file system");
    }

    let disk = ReadOnly::new(&member, arguments.wal_dir.as_deref());
    if arguments.wal() {
        check_wal_belongs(&disk, arguments, out)?;
    }
    small::dump(&disk, out)?;

    // Checking the WAL needs the state that it continues. Errors are ignored here, since the dumps below report them.
    let recorded = inspect::recorded_snapshot(&disk, WAL_FOLDER).ok().flatten();
    let newest = snapshot::newest_verified(&disk, "snap").map_or(None, |(newest, _)| newest);

    if arguments.wal() {
        let databases = DatabaseFiles::all(&arguments.data_dir).unwrap_or_default();
        let checkpoints =
            databases.iter().filter_map(|files| Checkpoint::from_bytes(files.checkpoint()?)?.last_entry());
        let intact = checkpoints.chain(newest.as_ref().map(|newest| (newest.index(), newest.term()))).max();
        log::dump(&disk, arguments, intact, recorded, out)?;
    }
    if arguments.snapshots() {
        snapshots::dump(&disk, arguments, newest.as_ref(), out)?;
    }
    if arguments.store() {
        store::dump_all(&member, arguments, out)?;
    }
    Ok(())
}

/// Refuses the WAL of another member, and reports damage to the two files named `pair`, which tie a WAL to its data
/// directory.
///
/// If the WAL is missing, the error names its last location.
fn check_wal_belongs(disk: &ReadOnly, arguments: &Arguments, out: &mut Out) -> Result<()> {
    let data = arguments.data_dir.display();
    let wal_folder = disk.resolve(WAL_FOLDER);
    let wal_place = wal_pair::real_path(&wal_folder);

    let damages_before = out.damages();
    let data_tie = read_tie(disk, "", out)?;
    let wal_tie = read_tie(disk, WAL_FOLDER, out)?;
    let is_tie_damaged = out.damages() > damages_before;

    // If the folder cannot be listed, assume that it has a WAL. The dump of the WAL reports the error.
    if !wal_pair::has_log(disk, WAL_FOLDER).unwrap_or(true) {
        if let Some(Tie { other: last, .. }) = data_tie
            && last != wal_place
        {
            bail!(
                "the WAL of data directory {data} was last in {last}, and is not in {wal_place}: add --wal-dir={last}"
            );
        }
        if arguments.wal_dir.is_some() {
            bail!("{wal_place} holds no log");
        }
        return Ok(());
    }

    let data_place = wal_pair::real_path(&arguments.data_dir);
    if is_tie_damaged || Tie::fits(data_tie.as_ref(), wal_tie.as_ref(), &data_place) {
        return Ok(());
    }
    if !Tie::may_be_damaged(data_tie.as_ref(), wal_tie.as_ref(), &data_place, &wal_place) {
        bail!("the WAL in {} is not that of data directory {data}", wal_folder.display());
    }

    let what = "it does not match the file pair of the data directory: one is damaged or missing, or this is another \
                member's log";
    out.damage(&join(WAL_FOLDER, wal_pair::FILE), None, what)?;
    Ok(())
}

/// Reads the `pair` file in `dir`. Returns `None` if it is missing or damaged, and reports the damage.
fn read_tie(disk: &ReadOnly, dir: &str, out: &mut Out) -> Result<Option<Tie>> {
    match Tie::read(disk, dir) {
        Ok(tie) => Ok(tie),
        Err(error) => {
            out.damage(&join(dir, wal_pair::FILE), None, &format!("{error:#}"))?;
            Ok(None)
        }
    }
}
