//! The config file: YAML or JSON whose keys are the flags' names, with etcd's few exceptions.
//!
//! If a config file is given, all other flags and variables are ignored. Unknown keys cause only a warning, since
//! etcd's own sample file contains obsolete keys.
//!
//! etcd parses the file as YAML 1.1, and passes it through Go's JSON decoder. This module follows the resulting rules:
//! keys are case-insensitive, `on` and `yes` are booleans, and `2e9` is an integer. Only the first document is read. If
//! a key is repeated, the last value wins.

use super::findings::Findings;
use super::flags::{Flags, Source};
use super::limits::{CAUSE_LINES_MAX, FILE_BYTES_MAX};
use super::limits::{FILE_COPIED_BYTES_MAX, FILE_DEPTH_MAX, FILE_VALUES_MAX};
use super::notice::Notice;
use super::pasted_text;
use super::table::{self, Effect, Flag};
use super::value::{Kind, parse_any_bool, yaml_number};
use mechi_text::encoding::{Flaw, decode};
use mechi_text::yaml::{self, Bounds, Entry, Node, Value};
use std::collections::BTreeMap;
use std::io::Read;

/// The keys of a section, each with its flag.
pub(super) type Section = &'static [(&'static str, &'static str)];

/// Keys whose value is a mapping.
pub(super) const SECTIONS: &[(&str, Section)] = &[
    (
        "client-transport-security",
        &[
            ("cert-file", "cert-file"),
            ("key-file", "key-file"),
            ("client-cert-file", "client-cert-file"),
            ("client-key-file", "client-key-file"),
            ("client-cert-auth", "client-cert-auth"),
            ("trusted-ca-file", "trusted-ca-file"),
            ("auto-tls", "auto-tls"),
            ("allowed-hostname", "client-cert-allowed-hostname"),
            ("client-crl-file", "client-crl-file"),
        ],
    ),
    (
        "peer-transport-security",
        &[
            ("cert-file", "peer-cert-file"),
            ("key-file", "peer-key-file"),
            ("client-cert-file", "peer-client-cert-file"),
            ("client-key-file", "peer-client-key-file"),
            ("client-cert-auth", "peer-client-cert-auth"),
            ("trusted-ca-file", "peer-trusted-ca-file"),
            ("auto-tls", "peer-auto-tls"),
            ("allowed-cn", "peer-cert-allowed-cn"),
            ("allowed-hostname", "peer-cert-allowed-hostname"),
            ("skip-client-san-verification", "peer-skip-client-san-verification"),
            ("client-crl-file", "peer-crl-file"),
        ],
    ),
    ("socket-options", &[("reuse-port", "socket-reuse-port"), ("reuse-address", "socket-reuse-address")]),
    (
        "discovery-config",
        &[
            ("token", "discovery-token"),
            ("discovery-token", "discovery-token"),
            ("endpoints", "discovery-endpoints"),
            ("discovery-endpoints", "discovery-endpoints"),
        ],
    ),
];

/// Flags that are not keys at the file's top level. The TLS files are named inside the two sections for TLS.
const NOT_TOP_LEVEL_KEYS: [&str; 5] = ["config-file", "version", "cert-file", "key-file", "trusted-ca-file"];

/// Reads the file at `path`.
///
/// Errors go to `findings`, each with the file's name, and with the line if there is one.
pub fn read(path: &str, findings: &mut Findings) -> Flags {
    let mut flags = Flags::of_file(path);
    match load(path) {
        Ok(bytes) => {
            for Flaw { line, reason } in parse(&bytes, &mut flags, &mut findings.notices) {
                findings.refused.push(at(path, line, &reason));
            }
        }
        Err(reason) => {
            findings.refused.push(reason);
            findings.has_unusable_file = true;
        }
    }
    flags
}

/// An error with its place in the config file.
pub fn at(path: &str, line: usize, reason: &str) -> String {
    format!("config file {path}, line {line}: {reason}")
}

fn load(path: &str) -> Result<Vec<u8>, String> {
    let file = std::fs::File::open(path).map_err(|error| format!("open {path}: {}", in_go_wording(&error)))?;

    // Read one byte more than the limit, to detect a file that is too large.
    let mut bytes = Vec::new();
    let read = file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes);
    read.map_err(|error| format!("read {path}: {}", in_go_wording(&error)))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(format!("config file {path} has more than {FILE_BYTES_MAX} bytes"));
    }
    Ok(bytes)
}

/// An error of the operating system as Go formats it: starting in lower case, and without the error number.
fn in_go_wording(error: &std::io::Error) -> String {
    let mut text = error.to_string();
    if let Some(number_begins) = text.find(" (os error") {
        text.truncate(number_begins);
    }
    if let Some(first_letter) = text.get_mut(..1) {
        first_letter.make_ascii_lowercase();
    }
    text
}

/// A flag that the file sets.
struct Setting<'a> {
    flag: &'static Flag,
    /// The key as etcd spells it, with its section.
    key: String,
    /// The key as it is written.
    written: &'a str,
    line: usize,
    /// Whether the key comes from a YAML merge (`<<`).
    merged: bool,
    node: &'a Node,
}

/// Reads a file's bytes into `flags`; returns everything that is wrong with them.
fn parse(bytes: &[u8], flags: &mut Flags, notices: &mut Vec<Notice>) -> Vec<Flaw> {
    let bounds = Bounds {
        depth: FILE_DEPTH_MAX,
        values: FILE_VALUES_MAX,
        copied_bytes: FILE_COPIED_BYTES_MAX,
        other_tags: false,
    };
    let read =
        decode(bytes).and_then(|text| yaml::parse(&text, bounds).map_err(|flaw| move_to_likely_cause(flaw, &text)));
    let document = match read {
        Ok(document) => document,
        Err(flaw) => return vec![flaw],
    };
    if let Some(line) = document.next {
        let notice = Notice::warn("only the first document of the config file is read");
        notices.push(notice.with("ignored-from-line", line.to_string()));
    }

    let entries = match &document.root {
        None => return Vec::new(),
        Some(root) if root.is_null() => return Vec::new(),
        Some(Node { value: Value::Mapping(entries), .. }) => entries,
        Some(Node { line, .. }) => return vec![Flaw::new(*line, "the file is not a mapping of keys to values")],
    };

    let mut flaws = Vec::new();
    let settings = settings(entries, &mut flaws, notices);
    for setting in last_of_each(settings, notices).into_values() {
        if let Err(reason) = set(flags, &setting) {
            flags.set_malformed(setting.flag);
            flaws.push(Flaw::new(setting.line, format!("{}: {reason}", setting.key)));
        }
    }
    flaws.sort_by_key(|flaw| flaw.line);
    flaws
}

/// Moves a syntax error to the nearest line that contains a likely cause, such as a tab or a no-break space.
///
/// The parser's own position for such an error can be one line before the cause, or several lines after it.
fn move_to_likely_cause(flaw: Flaw, text: &str) -> Flaw {
    let is_json = text.trim_start().starts_with('{');

    // From CAUSE_LINES_MAX lines before the error to the line after it, each with its number.
    let nearby: Vec<(usize, &str)> =
        (1..).zip(text.lines()).take(flaw.line + 1).skip(flaw.line.saturating_sub(CAUSE_LINES_MAX)).collect();

    for (number, line) in nearby.into_iter().rev() {
        if let Some(cause) = likely_cause(line.trim_end_matches('\r'), is_json) {
            return Flaw::new(number, format!("{cause}: {}", flaw.reason));
        }
    }
    flaw
}

/// Describes a tab in the line's indentation, or a character that only looks like a blank or a quote.
fn likely_cause(line: &str, is_json: bool) -> Option<String> {
    let content = line.trim_start_matches([' ', '\t']);
    if content.starts_with('#') {
        return None;
    }

    // JSON may be indented with tabs.
    let indentation = &line[..line.len() - content.len()];
    if indentation.contains('\t') && !is_json {
        return Some("it is indented with a tab".to_string());
    }

    // Tabs outside of the indentation are valid, so they must not be reported.
    pasted_text::stray(&content.replace('\t', " "))
}

/// Finds the flags that the keys stand for.
fn settings<'a>(entries: &'a [Entry], flaws: &mut Vec<Flaw>, notices: &mut Vec<Notice>) -> Vec<Setting<'a>> {
    let mut settings = Vec::new();
    let mut unknown = Vec::new();

    for entry in entries {
        let written = &entry.key;
        if let Some(reason) = pasted_text::stray(written) {
            flaws.push(Flaw::new(entry.line, format!("the key {written:?}: {reason}")));
            continue;
        }

        if let Some(&(section, keys)) = SECTIONS.iter().find(|(name, _)| name.eq_ignore_ascii_case(written)) {
            settings.extend(section_settings(section, keys, entry, flaws, &mut unknown));
            continue;
        }

        match table::FLAGS.iter().find(|flag| flag.name.eq_ignore_ascii_case(written)) {
            Some(flag) if !NOT_TOP_LEVEL_KEYS.contains(&flag.name) => {
                settings.push(setting(flag, flag.name.into(), entry))
            }
            _ => unknown.push(unknown_key(written, entry.line)),
        }
    }

    if !unknown.is_empty() {
        notices.push(Notice::warn("ignored unknown keys of the config file").with("keys", unknown.join(",")));
    }
    settings
}

/// Finds the flags that the keys of one section stand for. `parent` is the section's own entry.
fn section_settings<'a>(
    section: &str,
    keys: Section,
    parent: &'a Entry,
    flaws: &mut Vec<Flaw>,
    unknown: &mut Vec<String>,
) -> Vec<Setting<'a>> {
    if parent.node.is_null() {
        return Vec::new();
    }
    let Value::Mapping(entries) = &parent.node.value else {
        flaws.push(Flaw::new(parent.line, format!("{section} must be a mapping of keys to values")));
        return Vec::new();
    };

    let mut settings = Vec::new();
    for entry in entries {
        let key = format!("{section}.{}", entry.key);
        match keys.iter().find(|(name, _)| name.eq_ignore_ascii_case(&entry.key)) {
            Some((name, flag)) => {
                let flag = table::find(flag).expect("the sections name flags of the table");
                settings.push(setting(flag, format!("{section}.{name}"), entry));
            }
            // An unknown TLS option must not be lost silently.
            None if section.ends_with("security") && is_meaningful(&entry.node) => {
                let reason = format!("{key} is not served, and serving without it could be unsafe");
                flaws.push(Flaw::new(entry.line, reason));
            }
            None => unknown.push(unknown_key(&key, entry.line)),
        }
    }
    settings
}

fn setting<'a>(flag: &'static Flag, key: String, entry: &'a Entry) -> Setting<'a> {
    Setting { flag, key, written: &entry.key, line: entry.line, merged: entry.merged, node: &entry.node }
}

/// Describes an unknown key for the warning, and suggests a known key with a similar name.
fn unknown_key(key: &str, line: usize) -> String {
    match table::find_similar(key).filter(|flag| flag.name != key) {
        Some(flag) => format!("{key} (line {line}; meant is perhaps {})", flag.name),
        None => format!("{key} (line {line})"),
    }
}

/// Keeps one setting per flag. If a key is repeated, the last occurrence wins. If keys differ only in letter case, the
/// last in byte order wins, as in etcd. A flag's current name wins over an older alias. Each overridden line is
/// reported.
fn last_of_each<'a>(mut settings: Vec<Setting<'a>>, notices: &mut Vec<Notice>) -> BTreeMap<&'static str, Setting<'a>> {
    // Sort the winning settings to the end, so that they overwrite the others below.
    let is_alias = |setting: &Setting<'_>| matches!(setting.flag.effect, Effect::Alias(_));
    settings.sort_by_key(|setting| (!is_alias(setting), setting.written));

    let mut last = BTreeMap::new();
    for setting in settings {
        let key = setting.key.clone();
        let line = setting.line;
        let Some(earlier) = last.insert(setting.flag.target().name, setting) else { continue };

        // Overriding a key from a YAML merge is intentional, and needs no warning.
        if !earlier.merged {
            let notice = Notice::warn("the config file sets a key more than once");
            let notice = notice.with("key", key).with("used-line", line.to_string());
            notices.push(notice.with("ignored-line", earlier.line.to_string()));
        }
    }
    last
}

/// Whether a value asks for something: it is neither null, nor empty, nor false.
fn is_meaningful(node: &Node) -> bool {
    match &node.value {
        Value::Scalar { text, .. } => !node.is_null() && !text.is_empty() && parse_any_bool(text) != Some(false),
        Value::List(items) => !items.is_empty(),
        Value::Mapping(_) => true,
    }
}

/// Sets the flag of one setting, unless its value is null or empty.
fn set(flags: &mut Flags, setting: &Setting<'_>) -> Result<(), String> {
    let kind = setting.flag.target().kind;
    let value = match &setting.node.value {
        _ if setting.node.is_null() => return Ok(()),
        // An empty text means "not set", even if the flag's default is not empty.
        Value::Scalar { text, .. } if text.is_empty() => return Ok(()),
        Value::Scalar { text, .. } => scalar_as_flag(text, kind),
        Value::List(items) if matches!(kind, Kind::Strings | Kind::Urls | Kind::UrlsOrStar) => {
            list_as_flag(items, kind)?
        }
        _ => return Err(format!("it must be {}", kind.form())),
    };

    flags.set(setting.flag, &value, Source::File(setting.line)).map_err(|reason| match &reason[..] {
        // Go's two generic error texts are too vague here.
        "parse error" | "invalid value" => format!("{value:?} is not {}", kind.form()),
        _ => reason,
    })
}

/// Converts a YAML scalar to the syntax of the command line, such as `yes` to `true`. Text that cannot be converted is
/// returned unchanged.
fn scalar_as_flag(text: &str, kind: Kind) -> String {
    let translated = match kind {
        Kind::Bool => parse_any_bool(text).map(|is_on| is_on.to_string()),
        Kind::Int | Kind::Uint | Kind::Uint32 | Kind::Bytes => yaml_number(text),
        // A bare number means nanoseconds, as in Go's JSON.
        Kind::Duration => yaml_number(text).map(|nanos| format!("{nanos}ns")),
        _ => None,
    };
    translated.unwrap_or_else(|| text.to_owned())
}

/// Joins the items of a list with commas, as on the command line.
fn list_as_flag(items: &[Node], kind: Kind) -> Result<String, String> {
    let mut texts = Vec::new();
    for item in items {
        let Value::Scalar { text, .. } = &item.value else { return Err(format!("it must be {}", kind.form())) };
        if text.contains(',') {
            return Err("an item of the list has a comma".to_string());
        }
        texts.push(text.as_str());
    }
    Ok(texts.join(","))
}

#[cfg(test)]
mod tests;
