//! The names of the files in a run's folder. A verdict depends only on these files, so a run can be judged again.

use anyhow::{Context, Result, bail};
use mechi_checker::edn::{self, Edn};
use std::fs::{self, File};
use std::io::BufReader;
use std::path::Path;

/// The options of the run.
pub const OPTIONS: &str = "options.edn";
/// The operations of the clients, and the faults.
pub const HISTORY: &str = "history.edn";
/// The single requests, if the operations consist of several.
pub const REQUESTS: &str = "requests.edn";
/// The requests of the watchers, and the responses to them.
pub const WATCH: &str = "watch.edn";
/// The effects of the faults, and the times of the run's phases.
pub const RUN: &str = "run.edn";
/// The members' hashes at the end.
pub const HASHES: &str = "hashes.edn";
/// The changes of each revision, from the members' WALs.
pub const MERGED_LOG: &str = "wal-merged.edn";
/// The folder with the members' log output.
pub const LOGS: &str = "logs";

/// The verdict.
pub const RESULTS: &str = "results.edn";
/// A picture of the operations in findings.
pub const TIMELINE: &str = "timeline.svg";
/// A picture of the requests in findings.
pub const REQUESTS_TIMELINE: &str = "requests.svg";
/// The operations on registers, as Knossos reads them.
pub const KNOSSOS: &str = "history-knossos.edn";
/// The operations on registers, as Elle reads them.
pub const ELLE: &str = "history-elle.edn";

/// Opens a file for reading. The error names the file.
pub(crate) fn open(path: &Path) -> Result<BufReader<File>> {
    let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
    Ok(BufReader::new(file))
}

/// Reads a file that holds one map.
pub(crate) fn read_map(path: &Path) -> Result<Edn> {
    let context = || format!("read {}", path.display());
    let text = fs::read_to_string(path).with_context(context)?;
    match edn::parse(text.trim()).with_context(context)? {
        map @ Edn::Map(_) => Ok(map),
        _ => bail!("{} is not a map", path.display()),
    }
}

/// The last part of a path, as text.
pub(crate) fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}
