//! `mechi dump`: prints the contents of a stopped member's files and the location of any damage. It writes nothing.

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

use crate::storage::recovery::folder;
use crate::storage::recovery::pair::{self, Tie};
use anyhow::{Context, Result, bail};
pub(super) use arguments::Arguments;
use clap::Parser;
pub(super) use disk::ReadOnly;
use fact::Out;
use mechi_core::disk::join;
use mechi_core::snapshot;
use mechi_core::wal::inspect;
use std::ffi::OsString;
use std::io::{self, ErrorKind, Write};
use std::process::ExitCode;

/// Runs the dump; `args` are those after `dump`.
///
/// - Shape: exit code 0 if all files are intact, 1 if something is damaged or failed. `--help` and invalid arguments
///   (exit code 2) exit the process at once.
pub fn run(args: &[OsString]) -> ExitCode {
    let arguments = Arguments::parse_from(args);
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
    error.chain().any(|cause| cause.downcast_ref::<io::Error>().is_some_and(|e| e.kind() == ErrorKind::BrokenPipe))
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
        check_log(&disk, arguments, out)?;
    }
    small::dump(&disk, out)?;
    // If the WAL cannot be read, that is reported with the WAL.
    let recorded = inspect::recorded_snapshot(&disk, log::FOLDER).ok().flatten();
    // Damage is reported later, with the snapshots.
    let newest = snapshot::newest_verified(&disk, "snap").map_or(None, |(newest, _)| newest);
    if arguments.wal() {
        log::dump(&disk, arguments, newest.as_ref().map(|newest| (newest.index(), newest.term())), recorded, out)?;
    }
    if arguments.snapshots() {
        snapshots::dump(&disk, arguments, newest.as_ref(), recorded, out)?;
    }
    if arguments.store() {
        let stores = folder::stores(&member).unwrap_or_default();
        for path in &stores {
            store::dump(path, arguments, out)?;
        }
        if stores.is_empty() {
            out.head("store", &[("found", "none".into())])?;
        }
    }
    Ok(())
}

/// Refuses the WAL of another member. If the WAL is missing, the error names its last location. Reports damage of the
/// files `pair`.
fn check_log(disk: &ReadOnly, arguments: &Arguments, out: &mut Out) -> Result<()> {
    let (data, log) = (arguments.data_dir.display(), disk.resolve(log::FOLDER));
    let (here, damages) = (pair::place(&log), out.damages());
    let mut read = |dir: &str| {
        Tie::read(disk, dir)
            .or_else(|error| out.damage(&join(dir, pair::FILE), None, &format!("{error:#}")).map(|()| None))
    };
    let (own, its) = (read("")?, read(log::FOLDER)?);
    // A folder that cannot be listed is reported with the WAL.
    if !pair::has_log(disk, log::FOLDER).unwrap_or(true) {
        if let Some(last) = own.map(|tie| tie.other).filter(|last| *last != here) {
            bail!("the WAL of data directory {data} was last in {last}, and is not in {here}: add --wal-dir={last}");
        }
        if arguments.wal_dir.is_some() {
            bail!("{here} holds no log");
        }
        return Ok(());
    }
    let place = pair::place(&arguments.data_dir);
    if out.damages() > damages || Tie::fits(own.as_ref(), its.as_ref(), &place) {
        return Ok(());
    }
    if !Tie::may_be_damaged(own.as_ref(), its.as_ref(), &place, &here) {
        bail!("the WAL in {} is not that of data directory {data}", log.display());
    }
    let what = "it does not match the file pair of the data directory: one is damaged or missing, or this is another member's log";
    out.damage(&join(log::FOLDER, pair::FILE), None, what)?;
    Ok(())
}
