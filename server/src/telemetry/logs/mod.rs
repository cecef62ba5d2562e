//! The process's log: events become lines in etcd's format, and each output has a thread that writes them.
//!
//! No serving thread may wait for a slow reader of the log. So the thread that logs an event only formats its line and
//! queues it. If an output is blocked, its lines are dropped and counted.
//!
//! In reading order: `line` (an event's text), `output` (where lines go), `rotation` (a file that is replaced when it
//! is full) and `old_files` (the retention and compression of full files).

mod line;
mod old_files;
mod output;
mod rotation;

pub(crate) use line::timestamp;
pub use output::check;

use crate::config::Log;
use mechi_logging::Writer;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::SystemTime;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::{Context, SubscriberExt};

/// The writers of the installed log. Each output has its own writer, so that a blocked output does not hold up the
/// others.
static WRITERS: OnceLock<Vec<Writer>> = OnceLock::new();

/// Whether [`flush`] has timed out.
static IS_BLOCKED: AtomicBool = AtomicBool::new(false);

/// Opens the outputs and installs the process's log.
///
/// # Errors
///
/// An output cannot be opened, or a log is installed already.
pub fn install(log: &Log) -> anyhow::Result<()> {
    let writers = start(log)?;
    let lines = Lines { level: log.level, console: log.console, writers: writers.clone() };
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(lines))?;
    WRITERS.get_or_init(|| writers);
    Ok(())
}

/// Opens the outputs, and starts the thread of each.
fn start(log: &Log) -> anyhow::Result<Vec<Writer>> {
    let mut writers = Vec::new();
    for to in &log.outputs {
        let output = output::Output::open(to, log.rotation, log.console)?;
        writers.push(Writer::start(output)?);
    }
    Ok(writers)
}

/// Log lines that were dropped since the start, because an output was blocked.
pub fn dropped_lines() -> u64 {
    installed().iter().map(Writer::dropped).sum()
}

/// Waits until everything that was logged is written, at most [`mechi_logging::limits::FLUSH_MAX`]. Every exit path
/// calls this, so that the last line is written. After a timeout, a second call does not wait again.
pub fn flush() {
    if !IS_BLOCKED.load(Relaxed) && !mechi_logging::flush(installed()) {
        IS_BLOCKED.store(true, Relaxed);
    }
}

/// Reopens the log files, for use after a program such as logrotate has renamed them. Does nothing if no output is a
/// file.
pub fn reopen() {
    for writer in installed() {
        writer.reopen();
    }
}

fn installed() -> &'static [Writer] {
    WRITERS.get().map_or(&[], Vec::as_slice)
}

/// The layer that turns events into lines.
struct Lines {
    level: LevelFilter,
    console: bool,
    writers: Vec<Writer>,
}

impl<S: Subscriber> Layer<S> for Lines {
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        // Log only the warnings and errors of libraries. Their other messages would make up most of the log.
        let most_verbose = match metadata.target() {
            target if target.starts_with("mechi") => Level::TRACE,
            // A client can make `h2` warn at any rate. The listeners log the refusals of `h2` themselves, with a rate
            // limit.
            target if target.starts_with("h2::") => Level::ERROR,
            _ => Level::WARN,
        };
        *metadata.level() <= self.level && *metadata.level() <= most_verbose
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let line = line::of_event(event, SystemTime::now(), self.console);
        for writer in &self.writers {
            writer.push(line.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::LogOutput;
    use serde_json::Value;

    fn lines_of(console: bool, level: LevelFilter, log: impl FnOnce()) -> Vec<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let outputs = vec![LogOutput::File(file.path().into())];
        let writers = start(&Log { level, console, outputs, rotation: None }).unwrap();
        let lines = Lines { level, console, writers: writers.clone() };
        tracing::subscriber::with_default(tracing_subscriber::registry().with(lines), log);
        assert!(mechi_logging::flush(&writers));
        let text = std::fs::read_to_string(file.path()).unwrap();
        text.lines().map(str::to_string).collect()
    }

    #[test]
    fn a_line_is_json_in_zaps_order() {
        let lines = lines_of(false, LevelFilter::INFO, || {
            tracing::info!(count = 3, name = "a\"b", on = true, ratio = 0.5, "ready to serve {}", "client requests");
        });
        let [line] = &lines[..] else { panic!("{lines:?}") };
        assert!(line.starts_with("{\"level\":\"info\",\"ts\":\""), "{line}");
        assert!(
            line.ends_with(
                "\"msg\":\"ready to serve client requests\",\"count\":3,\"name\":\"a\\\"b\",\"on\":true,\"ratio\":0.5}"
            ),
            "{line}"
        );
        let value: Value = serde_json::from_str(line).unwrap();
        assert!(value["caller"].as_str().unwrap().starts_with("logs/mod.rs:"), "{value}");
        let ts = value["ts"].as_str().unwrap();
        assert_eq!((ts.len(), &ts[10..11], &ts[26..]), (27, "T", "Z"));
    }

    #[test]
    fn low_levels_and_library_noise_are_filtered_out() {
        let lines = lines_of(false, LevelFilter::INFO, || {
            tracing::debug!("hidden");
            tracing::info!(target: "sled", "hidden");
            tracing::warn!(target: "h2::proto", "hidden");
            tracing::warn!(target: "sled", "shown");
            tracing::error!("shown");
        });
        assert_eq!(lines.len(), 2, "{lines:?}");
        assert!(lines.iter().all(|line| line.contains("\"msg\":\"shown\"")));
    }

    #[test]
    fn console_lines_are_columns() {
        let lines = lines_of(true, LevelFilter::INFO, || tracing::warn!(why = "x", "careful"));
        let columns: Vec<_> = lines[0].split('\t').collect();
        assert_eq!((columns[1], columns[3], columns[4]), ("warn", "careful", "{\"why\":\"x\"}"));
    }
}
