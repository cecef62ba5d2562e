//! Formats a log line as etcd's logging library, zap, does. A line is a JSON object with `level`, `ts`, `caller`, `msg`
//! and then the event's fields. The console format has the same content in tab-separated columns.

use serde_json::Value;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::SystemTime;
use tracing::field::{Field, Visit};
use tracing::{Event, Level};

/// Formats an event as a log line.
pub(super) fn of_event(event: &Event<'_>, now: SystemTime, console: bool) -> Arc<[u8]> {
    let mut fields = Fields::default();
    event.record(&mut fields);

    let metadata = event.metadata();
    let level = match *metadata.level() {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        Level::DEBUG | Level::TRACE => "debug",
    };
    let caller = caller(metadata.file().unwrap_or_default(), metadata.line().unwrap_or_default());
    text(level, now, caller, fields, console).into_bytes().into()
}

/// The line that reports dropped lines. It bypasses `tracing`, so that it can be written exactly where the lines are
/// missing.
pub(super) fn of_dropped(lines: u64, now: SystemTime, console: bool) -> Vec<u8> {
    let message = "log lines were dropped, since the log's output did not take them".to_owned();
    let fields = Fields { message, others: vec![("lines", lines.into())] };
    text("warn", now, caller(file!(), line!()), fields, console).into_bytes()
}

/// The prefix that gives a line its priority in systemd's journal; sd-daemon(3) has the numbers.
pub(super) fn priority(line: &[u8], console: bool) -> &'static [u8] {
    // The level is the second column of a console's line. In JSON it follows the third quote: `{"level":"warn"`.
    let (separator, column) = if console { (b'\t', 1) } else { (b'"', 3) };
    match line.split(|byte| *byte == separator).nth(column) {
        Some(b"error") => b"<3>",
        Some(b"warn") => b"<4>",
        Some(b"debug") => b"<7>",
        _ => b"<6>",
    }
}

fn text(level: &'static str, now: SystemTime, caller: String, fields: Fields, console: bool) -> String {
    let ts = timestamp(now);
    let mut text = String::with_capacity(256);
    if console {
        text.extend([&ts, "\t", level, "\t", &caller, "\t", &fields.message]);
        if !fields.others.is_empty() {
            text.push_str("\t{");
            push_json_members(&mut text, &fields.others);
            text.push('}');
        }
    } else {
        text.push('{');
        let head =
            [("level", level.into()), ("ts", ts.into()), ("caller", caller.into()), ("msg", fields.message.into())];
        push_json_members(&mut text, &head);
        if !fields.others.is_empty() {
            text.push(',');
            push_json_members(&mut text, &fields.others);
        }
        text.push('}');
    }
    text.push('\n');
    text
}

/// Appends `fields` as the members of a JSON object, without its braces.
fn push_json_members(text: &mut String, fields: &[(&'static str, Value)]) {
    for (position, (name, value)) in fields.iter().enumerate() {
        let comma = if position == 0 { "" } else { "," };
        write!(text, "{comma}{}:{value}", Value::from(*name)).expect("writing to a string does not fail");
    }
}

/// Formats a source location as `folder/file:line`, like zap's short caller format.
fn caller(file: &str, line: u32) -> String {
    let folder_begins = file.rmatch_indices('/').nth(1).map_or(0, |(slash, _)| slash + 1);
    format!("{}:{line}", &file[folder_begins..])
}

/// Go's layout `2006-01-02T15:04:05.999999Z0700`, in UTC.
pub(crate) fn timestamp(now: SystemTime) -> String {
    // A clock outside of the years that the library knows, -9999 to 9999, is shown as 1970.
    let now = jiff::Timestamp::try_from(now).unwrap_or_default();
    now.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string()
}

/// The message and the other fields of one event.
#[derive(Default)]
struct Fields {
    message: String,
    others: Vec<(&'static str, Value)>,
}

impl Fields {
    fn add(&mut self, field: &Field, value: Value) {
        match field.name() {
            "message" => self.message = value.as_str().map_or_else(|| value.to_string(), str::to_string),
            // Rename a field that collides with one of the line's own keys. Go's JSON decoder would otherwise let it
            // overwrite that key.
            "level" => self.others.push(("level_", value)),
            "ts" => self.others.push(("ts_", value)),
            "caller" => self.others.push(("caller_", value)),
            "msg" => self.others.push(("msg_", value)),
            name => self.others.push((name, value)),
        }
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.add(field, format!("{value:?}").into());
    }
    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value.into());
    }
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value.into());
    }
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value.into());
    }
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value.into());
    }
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value.into());
    }
    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.add(field, value.to_string().into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, UNIX_EPOCH};

    #[test]
    fn times_are_civil_dates() {
        for (seconds, micros, wanted) in [
            (0, 0, "1970-01-01T00:00:00.000000Z"),
            (951_782_400, 1, "2000-02-29T00:00:00.000001Z"),
            (1_795_304_794, 821_286, "2026-11-21T23:46:34.821286Z"),
            (4_107_542_399, 999_999, "2100-02-28T23:59:59.999999Z"),
            (4_107_542_400, 0, "2100-03-01T00:00:00.000000Z"),
        ] {
            assert_eq!(timestamp(UNIX_EPOCH + Duration::new(seconds, micros * 1000)), wanted);
        }
    }

    #[test]
    fn each_level_has_its_priority_in_both_formats() {
        for (level, wanted) in [("error", b"<3>"), ("warn", b"<4>"), ("info", b"<6>"), ("debug", b"<7>")] {
            for console in [false, true] {
                let line = text(level, UNIX_EPOCH, "error".into(), Fields::default(), console);
                assert_eq!(priority(line.as_bytes(), console), wanted, "{line}");
            }
        }
    }

    #[test]
    fn the_report_of_dropped_lines_is_a_line_like_the_others() {
        let line = of_dropped(7, UNIX_EPOCH, false);
        let value: Value = serde_json::from_slice(&line).unwrap();
        assert_eq!((&value["level"], &value["lines"]), (&"warn".into(), &7.into()));
        assert!(value["caller"].as_str().unwrap().starts_with("logs/line.rs:"), "{value}");
        assert_eq!(line.last(), Some(&b'\n'));
    }
}
