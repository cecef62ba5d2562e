//! Flag values: the command line, read by the rules of Go's `flag` package, and the values of all sources.
//!
//! clap cannot be used, because Go's rules differ. Go stops at the first word that is not a flag, lets a flag repeat
//! (the last one wins), takes a boolean's value only after `=`, and has error messages that clients' test suites match
//! on.

use super::findings::Findings;
use super::pasted_text;
use super::table::{self, Effect, Flag, Group};
use super::value::Kind;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;
use std::path::PathBuf;
use std::slice;

/// Flags as they were set, each checked against its kind. An alias is kept under the name that it stands for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Flags {
    /// The flags that are set, by their current names.
    values: BTreeMap<&'static str, Setting>,
    /// The names under which flags were set, with aliases unresolved. They are needed to detect that both a flag and
    /// its variable are set.
    typed: Vec<&'static str>,
    /// Flags whose value was refused. They keep their default, and follow-up errors are suppressed.
    malformed: BTreeSet<&'static str>,
    /// The config file, if the values come from one.
    file: Option<String>,
}

/// The value of a flag that is set.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Setting {
    value: String,
    /// The name under which it was set, which may be an alias.
    typed_as: &'static str,
    source: Source,
}

/// A flag whose value differs from its default.
#[derive(Clone, Copy, Debug)]
pub struct Changed<'a> {
    /// The flag, under its current name.
    pub flag: &'static Flag,
    /// The name under which it was set, which may be an alias.
    pub typed_as: &'static str,
    /// Its value.
    pub value: &'a str,
}

/// Where a value comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// The command line.
    Flag,
    /// The environment variable of this name.
    Variable(String),
    /// This line of the config file.
    File(usize),
}

impl Flags {
    /// Makes flags that are all unset, for the values of the config file at `path`.
    pub fn of_file(path: &str) -> Self {
        Self { file: Some(path.into()), ..Self::default() }
    }

    /// Reads the arguments after the program's name; `None` if help is asked for.
    ///
    /// Errors go to `findings`, in the words of Go's `FlagSet.parseOne`. Unlike Go, it reads on after an error, to find
    /// all of them.
    pub fn parse(args: &[String], findings: &mut Findings) -> Option<Self> {
        let mut flags = Self::default();
        let mut args = args.iter().peekable();
        // A stray word after a secret flag may be the secret, so no message shows it.
        let mut follows_secret = false;

        while let Some(arg) = args.next() {
            let (name, value) = match Argument::of(arg) {
                Argument::Flag { name, value } => (name, value),
                Argument::Word => {
                    findings.refused.push(not_a_flag(arg, follows_secret));
                    continue;
                }
                Argument::Malformed => {
                    findings.malformed.push(bad_syntax(arg));
                    continue;
                }
                Argument::EndOfFlags => {
                    if let Some(word) = args.next() {
                        findings.refused.push(not_a_flag(word, follows_secret));
                    }
                    break;
                }
            };

            if let Some(flag) = table::find(name) {
                follows_secret = flag.is_secret();
                if let Err(error) = flags.set_from_args(flag, value, &mut args) {
                    findings.malformed.push(error);
                }
                continue;
            }

            match name {
                "help" | "h" if findings.is_clean() => return None,
                "help" | "h" => {}
                _ => findings.malformed.push(format!("flag provided but not defined: -{name}")),
            }
            // The next word is probably the value of the unknown flag.
            if value.is_none() {
                args.next_if(|word| !word.starts_with('-'));
            }
        }
        Some(flags)
    }

    /// Sets a flag of the command line. Without a `value` after `=`, a boolean is true, and any other flag takes the
    /// next argument.
    fn set_from_args(
        &mut self,
        flag: &'static Flag,
        value: Option<&str>,
        args: &mut Peekable<slice::Iter<'_, String>>,
    ) -> Result<(), String> {
        let name = flag.name;
        let is_boolean = flag.target().kind == Kind::Bool;
        let value = match value {
            Some(value) => value,
            None if is_boolean => "true",
            None => args.next().ok_or_else(|| format!("flag needs an argument: -{name}"))?.as_str(),
        };

        self.set(flag, value, Source::Flag).map_err(|reason| {
            let shown = flag.shown(value);
            if is_boolean {
                format!("invalid boolean value {shown:?} for -{name}: {reason}")
            } else {
                format!("invalid value {shown:?} for flag -{name}: {reason}")
            }
        })
    }

    /// Sets one flag, replacing what was set before.
    ///
    /// # Errors
    ///
    /// The reason why the value is not of the flag's kind. The flag then has its default.
    pub fn set(&mut self, flag: &'static Flag, value: &str, source: Source) -> Result<(), String> {
        let target = flag.target();

        // etcd trims URLs, and treats an empty `--log-format` or `--metrics` as the default.
        let value = match (target.name, target.kind) {
            ("initial-cluster", _) | (_, Kind::Urls) => value.trim_ascii(),
            ("log-format" | "metrics", _) if value.is_empty() => target.default,
            _ => value,
        };

        // The JSON flag is exempt from the check for stray characters, because JSON may contain line breaks.
        let is_json = target.name == "log-rotation-config-json";
        let read = match pasted_text::stray(value) {
            Some(reason) if !is_json => Err(reason),
            _ => target.kind.read(value),
        };
        if read.is_err() {
            self.set_malformed(flag);
        }

        let value = read.clone().unwrap_or_else(|_| target.default.into());
        self.typed.push(flag.name);
        self.values.insert(target.name, Setting { value, typed_as: flag.name, source });

        // Add the expected form to a parse error only for Mechi's own flags. Flags that etcd also has must keep etcd's
        // wording, which its test suites match on. The reader of config files adds its own explanation.
        let explains_errors = target.group == Group::Mechi && self.file.is_none();
        match read {
            Ok(_) => Ok(()),
            Err(reason) if explains_errors && reason == "parse error" => {
                Err(format!("{reason}: it must be {}", target.kind.command_line_form()))
            }
            Err(reason) => Err(reason),
        }
    }

    /// Unsets the flags that etcd has, too.
    pub fn only_own(mut self) -> Self {
        let is_own = |name: &str| table::find(name).is_some_and(Flag::is_own);
        self.values.retain(|name, _| is_own(name));
        self.typed.retain(|name| is_own(name));
        self.malformed.retain(|name| is_own(name));
        self
    }

    /// Adds flags and variables to the values of a config file. One that the file sets otherwise is refused.
    pub fn add(&mut self, beside: Self, findings: &mut Findings) {
        self.typed.extend(beside.typed);
        self.malformed.extend(beside.malformed);

        for (name, setting) in beside.values {
            let kind = table::find(name).expect("only flags of the table are set").kind;
            if self.values.get(name).is_some_and(|in_file| !kind.same(&in_file.value, &setting.value)) {
                findings.refused.push(format!(
                    "--{name} has one value in the config file, and another in a flag or variable: remove one of them"
                ));
            }
            self.values.entry(name).or_insert(setting);
        }
    }

    /// Notes that a value of the flag was refused, so that follow-up errors from its default are suppressed.
    pub fn set_malformed(&mut self, flag: &'static Flag) {
        self.malformed.insert(flag.target().name);
    }

    /// Whether the flag was set under exactly this name, as opposed to another of its names.
    pub fn was_typed(&self, name: &str) -> bool {
        self.typed.contains(&name)
    }

    /// Whether the flag was set, under any of its names, to whatever value.
    pub fn is_set(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// Whether a value of the flag was refused.
    pub fn is_malformed(&self, name: &str) -> bool {
        self.malformed.contains(name)
    }

    /// The name under which the flag was set, and where; `None` if it has its default.
    pub fn source(&self, name: &str) -> Option<(&'static str, &Source)> {
        self.values.get(name).map(|setting| (setting.typed_as, &setting.source))
    }

    /// The config file that the values come from.
    pub fn file(&self) -> Option<&str> {
        self.file.as_deref()
    }

    /// The flag's value, or its default.
    ///
    /// # Panics
    ///
    /// On a name that is not in the table, which is a bug in the caller.
    pub fn get(&self, name: &str) -> &str {
        match self.values.get(name) {
            Some(setting) => &setting.value,
            None => table::find(name).expect("callers name flags of the table").default,
        }
    }

    /// The data directory, which is named after the member by default.
    pub fn data_dir(&self) -> PathBuf {
        match self.get("data-dir") {
            "" => format!("{}.etcd", self.get("name")).into(),
            path => path.into(),
        }
    }

    /// Whether the flag is among the [`Flags::changed`] ones.
    pub fn is_changed(&self, name: &str) -> bool {
        self.changed().any(|changed| changed.flag.name == name)
    }

    /// The flags whose value differs from the default. An [`Effect::Ignored`] flag is included whenever it is set, even
    /// to its default.
    pub fn changed(&self) -> impl Iterator<Item = Changed<'_>> {
        self.values.iter().filter_map(|(name, setting)| {
            let flag = table::find(name).expect("only flags of the table are set");
            let is_changed = flag.effect == Effect::Ignored || !flag.kind.same(&setting.value, flag.default);
            is_changed.then_some(Changed { flag, typed_as: setting.typed_as, value: &setting.value })
        })
    }
}

/// One argument of the command line.
enum Argument<'a> {
    /// `-name` or `--name`, perhaps with `=value`.
    Flag { name: &'a str, value: Option<&'a str> },
    /// A bare `--`.
    EndOfFlags,
    /// A word without a leading dash, or a single dash.
    Word,
    /// More than two dashes, or no name before the `=`.
    Malformed,
}

impl<'a> Argument<'a> {
    fn of(arg: &'a str) -> Self {
        let body = match arg.strip_prefix('-') {
            None | Some("") => return Self::Word,
            Some("-") => return Self::EndOfFlags,
            Some(rest) => rest.strip_prefix('-').unwrap_or(rest),
        };
        if body.starts_with(['-', '=']) {
            return Self::Malformed;
        }

        match body.split_once('=') {
            Some((name, value)) => Self::Flag { name, value: Some(value) },
            None => Self::Flag { name: body, value: None },
        }
    }
}

fn not_a_flag(word: &str, may_be_secret: bool) -> String {
    let shown = if may_be_secret { "(hidden)" } else { word };
    format!("{shown:?} is not a valid flag")
}

fn bad_syntax(arg: &str) -> String {
    let shown = match arg.split_once('=') {
        Some((name, _)) if name.contains("password") => name,
        _ => arg,
    };
    format!("bad flag syntax: {shown}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &[&str]) -> (Option<Flags>, Findings) {
        let mut findings = Findings::default();
        let flags = Flags::parse(&args.iter().map(ToString::to_string).collect::<Vec<_>>(), &mut findings);
        (flags, findings)
    }

    #[test]
    fn go_forms_are_read() {
        for (args, name, value) in [
            (&["--name", "a"][..], "name", "a"),
            (&["-name=a"], "name", "a"),
            (&["--name="], "name", ""),
            (&["--name=a=b"], "name", "a=b"),
            (&["--name", "--pre-vote"], "name", "--pre-vote"),
            (&["--name=a", "--name=b"], "name", "b"),
            (&["--pre-vote=F"], "pre-vote", "F"),
            (&["--socket-reuse-port"], "socket-reuse-port", "true"),
            (&["--socket-reuse-port", "--name=x"], "name", "x"),
            (&["--experimental-corrupt-check-time=1s"], "corrupt-check-time", "1s"),
            (&["--experimental-enable-distributed-tracing"], "enable-distributed-tracing", "true"),
            (&["--election-timeout=0x10"], "election-timeout", "0x10"),
            (&["--name=a", "--"], "name", "a"),
        ] {
            let (flags, findings) = parse(args);
            assert_eq!(findings, Findings::default(), "{args:?}");
            assert_eq!(flags.unwrap().get(name), value, "{args:?}");
        }
    }

    #[test]
    fn refusals_are_worded_as_go_words_them() {
        for (args, wanted) in [
            (&["--foo"][..], "flag provided but not defined: -foo"),
            (&["--foo=1"], "flag provided but not defined: -foo"),
            (&["--name"], "flag needs an argument: -name"),
            (&["--pre-vote=maybe"], "invalid boolean value \"maybe\" for -pre-vote: parse error"),
            (&["--heartbeat-interval=x"], "invalid value \"x\" for flag -heartbeat-interval: parse error"),
            (&["--grpc-keepalive-min-time=5"], "invalid value \"5\" for flag -grpc-keepalive-min-time: parse error"),
            (
                &["--max-concurrent-streams=-1"],
                "invalid value \"-1\" for flag -max-concurrent-streams: strconv.ParseUint: parsing \"-1\": invalid \
                 syntax",
            ),
            (
                &["--listen-client-urls=foo"],
                "invalid value \"foo\" for flag -listen-client-urls: URL scheme must be http, https, unix, or unixs: \
                 foo",
            ),
            (
                &["--initial-cluster-state=maybe"],
                "invalid value \"maybe\" for flag -initial-cluster-state: invalid value",
            ),
            (
                &["--v2-deprecation", "never"],
                "invalid value \"never\" for flag -v2-deprecation: invalid value \"never\"",
            ),
            (&["-=x"], "bad flag syntax: -=x"),
            (&["---x"], "bad flag syntax: ---x"),
            (&["--name=“a”"], "invalid value \"“a”\" for flag -name: it has a typographic quote (U+201C)"),
            (&["--data-dir=/d\r"], "invalid value \"/d\\r\" for flag -data-dir: it has a carriage return (U+000D)"),
        ] {
            let (_, findings) = parse(args);
            assert_eq!(
                (&findings.malformed[..], &findings.refused[..]),
                (&[wanted.to_string()][..], &[][..]),
                "{args:?}"
            );
        }
        for (args, word) in [
            (&["x"][..], "x"),
            (&["-"], "-"),
            (&["--pre-vote", "false"], "false"),
            (&["--", "x", "y"], "x"),
            (&["--discovery-password=", "hunter2"], "(hidden)"),
        ] {
            let (_, findings) = parse(args);
            assert_eq!(findings.errors().collect::<Vec<_>>(), [format!("{word:?} is not a valid flag")], "{args:?}");
        }
        for args in [["--help"], ["-h"]] {
            assert_eq!(parse(&args), (None, Findings::default()));
        }
    }

    #[test]
    fn all_errors_of_a_line_are_found_and_no_secret_is_repeated() {
        let (flags, findings) = parse(&[
            "--root-password",
            "hunter2",
            "--root-password=hunter2",
            "--discovery-password=hunter2\u{a0}",
            "--advertise-client-urls=ftp://root:hunter2@a:1",
            "--pre-vote",
            "false",
            "--max-txn-ops=many",
            "--name=a",
            "--help",
        ]);
        assert_eq!(
            findings.errors().collect::<Vec<_>>(),
            [
                "flag provided but not defined: -root-password",
                "flag provided but not defined: -root-password",
                "invalid value \"(hidden)\" for flag -discovery-password: it has a no-break space (U+00A0)",
                "invalid value \"ftp://xxxxx@a:1\" for flag -advertise-client-urls: URL scheme must be http, https, \
                 unix, or unixs: ftp://xxxxx@a:1",
                "invalid value \"many\" for flag -max-txn-ops: parse error",
                "\"false\" is not a valid flag",
            ]
        );
        let flags = flags.unwrap();
        assert_eq!((flags.get("name"), flags.get("max-txn-ops")), ("a", "128"));
        assert!(flags.is_malformed("max-txn-ops") && flags.is_set("max-txn-ops"));
    }

    #[test]
    fn a_default_typed_out_is_not_a_change() {
        let (flags, _) = parse(&["--client-cert-auth=F", "--grpc-keepalive-interval=120m", "--max-txn-ops=0x80"]);
        let flags = flags.unwrap();
        assert_eq!(flags.changed().count(), 0);
        assert!(flags.is_set("max-txn-ops"));
    }
}
