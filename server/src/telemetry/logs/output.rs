//! Where log lines go: a standard stream, a file, or a file that is replaced when it is full.

use super::line;
use super::rotation::Rotated;
use crate::config::{Log, LogOutput, LogRotation};
use anyhow::{Context as _, Result};
use mechi_logging::Stream;
use rustix::fs::{Access, access};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// One output of the log.
pub(super) struct Output {
    console: bool,
    target: Target,
}

enum Target {
    Stream(Stream),
    /// A standard stream that systemd has connected to its journal.
    Journal(Stream),
    File {
        path: PathBuf,
        stream: Stream,
    },
    Rotated(Rotated),
}

impl Output {
    /// Opens an output. A file is opened for appending. If `rotation` is set, the file is rotated when it is full.
    ///
    /// # Errors
    ///
    /// The output cannot be opened. The message names it.
    pub(super) fn open(to: &LogOutput, rotation: Option<LogRotation>, console: bool) -> Result<Self> {
        let target = match (to, rotation) {
            (LogOutput::Stderr, _) => stream_or_journal(Stream::stderr().context("open standard error")?),
            (LogOutput::Stdout, _) => stream_or_journal(Stream::stdout().context("open standard output")?),
            (LogOutput::File(path), Some(rotation)) => Target::Rotated(Rotated::open(path, rotation)?),
            (LogOutput::File(path), None) => {
                Target::File { path: path.clone(), stream: Stream::new(open_for_append(path)?) }
            }
        };
        Ok(Self { console, target })
    }
}

/// Returns the target for a standard stream, depending on whether the stream is connected to systemd's journal.
///
/// systemd puts the journal's device and inode into `JOURNAL_STREAM`. They must be compared with the stream's, because
/// a child process may inherit the variable while its stream is redirected.
fn stream_or_journal(stream: Stream) -> Target {
    let own = stream.file().metadata().map(|file| format!("{}:{}", file.dev(), file.ino()));
    match (own, std::env::var("JOURNAL_STREAM")) {
        (Ok(own), Ok(journal)) if own == journal => Target::Journal(stream),
        _ => Target::Stream(stream),
    }
}

/// Checks that the current user could open the log's files, without creating them.
pub fn check(log: &Log) -> Result<()> {
    for output in &log.outputs {
        let LogOutput::File(path) = output else { continue };
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let written = if path.exists() { path.as_path() } else { folder };
        access(written, Access::WRITE_OK).with_context(|| cannot_open(path))?;
    }
    Ok(())
}

fn cannot_open(path: &Path) -> String {
    format!("couldn't open sink {:?}", path.display().to_string())
}

/// Opens a log file, or makes it.
pub(super) fn open_for_append(path: &Path) -> Result<File> {
    let file = OpenOptions::new().create(true).append(true).open(path);
    file.with_context(|| cannot_open(path))
}

impl mechi_logging::Output for Output {
    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        match &mut self.target {
            Target::Stream(stream) | Target::File { stream, .. } => stream.write(line),
            Target::Journal(stream) => stream.write(&[line::priority(line, self.console), line].concat()),
            Target::Rotated(file) => file.write(line),
        }
    }

    fn report(&self, dropped: u64) -> Vec<u8> {
        line::of_dropped(dropped, SystemTime::now(), self.console)
    }

    fn reopen(&mut self) {
        let reopened = match &mut self.target {
            Target::Stream(_) | Target::Journal(_) => return,
            Target::File { path, stream } => open_for_append(path).map(|file| *stream = Stream::new(file)),
            Target::Rotated(file) => file.reopen(),
        };

        // This runs on the output's own thread. Logging here is safe, because the event is only queued, and is written
        // afterwards.
        match reopened {
            Ok(()) => tracing::info!("opened the log file again"),
            Err(error) => {
                tracing::warn!(error = format!("{error:#}"), "the log stays in its old file");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_logging::Output as _;

    #[test]
    fn an_output_that_cannot_be_opened_is_named() {
        for rotation in [None, Some(LogRotation::default())] {
            let error = Output::open(&LogOutput::File("/nonexistent/x".into()), rotation, false).err().unwrap();
            assert_eq!(error.to_string(), "couldn't open sink \"/nonexistent/x\"");
        }
    }

    #[test]
    fn a_renamed_file_is_written_until_the_log_is_reopened() {
        let dir = tempfile::tempdir().unwrap();
        let (path, old) = (dir.path().join("log"), dir.path().join("log.1"));
        let mut output = Output::open(&LogOutput::File(path.clone()), None, false).unwrap();
        output.write(b"one\n").unwrap();
        std::fs::rename(&path, &old).unwrap();
        output.write(b"two\n").unwrap();
        output.reopen();
        output.write(b"three\n").unwrap();
        assert_eq!(std::fs::read_to_string(&old).unwrap(), "one\ntwo\n");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "three\n");
    }

    #[test]
    fn a_log_that_cannot_be_reopened_stays_in_its_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let (path, old) = (dir.path().join("log"), dir.path().join("log.1"));
        let mut output = Output::open(&LogOutput::File(path.clone()), None, false).unwrap();
        std::fs::rename(&path, &old).unwrap();
        std::fs::create_dir(&path).unwrap();
        output.reopen();
        output.write(b"kept\n").unwrap();
        assert_eq!(std::fs::read_to_string(&old).unwrap(), "kept\n");
    }
}
