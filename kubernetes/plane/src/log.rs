//! The program's log: a line on standard error for each event, written by a separate thread.

use mechi_logging::{Output, Stream, Writer};
use std::fmt::Write as _;
use std::io;
use std::sync::OnceLock;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// The variable with the log level: error, warn, info, debug or trace.
const LEVEL_VARIABLE: &str = "MECHI_CONTROL_LOG";

/// Writes to standard error, once the log is installed.
static WRITER: OnceLock<Writer> = OnceLock::new();

/// Installs the process's log. Panics are written to it, too.
///
/// # Errors
///
/// Fails if the writer's thread or file descriptor cannot be created.
pub fn install(default: Level) -> io::Result<()> {
    let level = std::env::var(LEVEL_VARIABLE).ok().and_then(|text| text.parse().ok()).unwrap_or(default);
    let writer = Writer::start(StandardError { stream: Stream::stderr()? })?;
    WRITER.get_or_init(|| writer.clone());

    // This fails only if a subscriber is already installed.
    let _ = tracing::subscriber::set_global_default(LineSubscriber { level, writer });
    crate::panics::record();
    Ok(())
}

/// Writes a line without a timestamp and a level, such as a panic or the error with which the program ends.
pub fn print(line: &str) {
    match WRITER.get() {
        Some(writer) => writer.push(format!("{line}\n").into_bytes().into()),
        None => eprintln!("{line}"),
    }
}

/// Waits, with a short timeout, until all lines are written. The process calls this before it ends.
pub fn flush() {
    // Lines that are lost now cannot be reported any more.
    let _ = mechi_logging::flush(WRITER.get().map_or(&[], std::slice::from_ref));
}

struct StandardError {
    stream: Stream,
}

impl Output for StandardError {
    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        self.stream.write(line)
    }

    fn report(&self, dropped: u64) -> Vec<u8> {
        let now = crate::clock::now();
        format!("{now} {:<5} {dropped} log lines were dropped, since standard error did not take them\n", Level::WARN)
            .into_bytes()
    }
}

/// Formats each event as a line, and queues it for the writer.
struct LineSubscriber {
    level: Level,
    writer: Writer,
}

impl Subscriber for LineSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        // Other libraries log only their warnings and errors.
        let is_own = metadata.target().starts_with("mechi");
        let most_verbose = if is_own { self.level } else { self.level.min(Level::WARN) };
        metadata.is_event() && *metadata.level() <= most_verbose
    }

    fn event(&self, event: &Event<'_>) {
        let mut fields = Fields::default();
        event.record(&mut fields);

        let level = event.metadata().level();
        let Fields { message, others } = fields;
        let line = format!("{} {level:<5} {message}{others}\n", crate::clock::now());
        self.writer.push(line.into_bytes().into());
    }

    // Spans are not used.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// The fields of an event as text: the message, and all others as ` name=value`.
#[derive(Default)]
struct Fields {
    message: String,
    others: String,
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        let written = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.others, " {name}={value:?}"),
        };
        written.expect("writing to a string does not fail");
    }
}
