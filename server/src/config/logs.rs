//! How logs are written: level, outputs and rotation.

use super::flags::Flags;
use super::value::parse_bool;
use super::{Log, LogOutput, LogRotation};
use tracing::level_filters::LevelFilter;

/// Reads how logs are written.
///
/// # Errors
///
/// A value is invalid. The message names its flag.
pub fn log(flags: &Flags) -> Result<Log, String> {
    let level = log_level(flags.get("log-level"))?;
    let outputs = log_outputs(flags)?;
    let rotation = log_rotation(flags, &outputs)?;
    Ok(Log { level, console: flags.get("log-format") == "console", outputs, rotation })
}

fn log_level(level: &str) -> Result<LevelFilter, String> {
    // etcd's logging library, zap, accepts any letter case and `warning`; an empty value means `info`.
    match level.to_ascii_lowercase().as_str() {
        "debug" => Ok(LevelFilter::DEBUG),
        "info" | "" => Ok(LevelFilter::INFO),
        "warn" | "warning" => Ok(LevelFilter::WARN),
        "error" | "dpanic" | "panic" | "fatal" => Ok(LevelFilter::ERROR),
        _ => Err(format!("--log-level: unrecognized level: {level:?} (debug, info, warn, error, panic or fatal)")),
    }
}

/// The outputs, each only once.
fn log_outputs(flags: &Flags) -> Result<Vec<LogOutput>, String> {
    let mut outputs = Vec::new();
    for output in flags.get("log-outputs").split(',') {
        let output = match output {
            "default" | "stderr" | "/dev/stderr" => LogOutput::Stderr,
            "stdout" | "/dev/stdout" => LogOutput::Stdout,
            // systemd forwards a service's stderr to the journal.
            "systemd/journal" => LogOutput::Stderr,
            "" => return Err("--log-outputs must not name an empty output".into()),
            path => LogOutput::File(path.into()),
        };
        if !outputs.contains(&output) {
            outputs.push(output);
        }
    }
    Ok(outputs)
}

fn log_rotation(flags: &Flags, outputs: &[LogOutput]) -> Result<Option<LogRotation>, String> {
    if !parse_bool(flags.get("enable-log-rotation")).unwrap_or_default() {
        return Ok(None);
    }

    let files = outputs.iter().filter(|output| matches!(output, LogOutput::File(_))).count();
    if files != 1 {
        return Err(format!("--enable-log-rotation requires one file in --log-outputs (there are {files})"));
    }

    let text = flags.get("log-rotation-config-json");
    let rotation = read_rotation(text).map_err(|error| format!("--log-rotation-config-json={text}: {error}"))?;
    Ok(Some(rotation))
}

/// Parses the rotation settings. As in Go, the JSON keys are case-insensitive.
fn read_rotation(text: &str) -> serde_json::Result<LogRotation> {
    let options: serde_json::Map<String, serde_json::Value> = serde_json::from_str(text)?;
    let options = options.into_iter().map(|(key, value)| (key.to_ascii_lowercase(), value));
    serde_json::from_value(options.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_of_the_rotation_are_read_in_any_letter_case_and_unknown_ones_refused() {
        let wanted = LogRotation { max_size: 5, compress: true, ..LogRotation::default() };
        assert_eq!(read_rotation(r#"{"maxSize": 5, "COMPRESS": true}"#).unwrap(), wanted);
        assert_eq!(read_rotation("{}").unwrap(), LogRotation::default());
        for text in [r#"{"max-size": 5}"#, r#"{"maxsize": "5"}"#, "[]", ""] {
            assert!(read_rotation(text).is_err(), "{text}");
        }
    }
}
