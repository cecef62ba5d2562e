//! Flag values: the command line, read by the rules of Go's `flag` package, and the values of all sources.
//!
//! Not clap: Go stops at the first word that is not a flag, lets a flag repeat (the last one wins), takes a boolean's
//! value only after `=`, and words its refusals in a way that clients' test suites match on.

use super::findings::Findings;
use super::table::{self, Effect, Flag, Group};
use super::text;
use super::value::Kind;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// Flags as they were set, each checked against its kind. An alias is kept under the name that it stands for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Flags {
    values: BTreeMap<&'static str, Typed>,
    /// Names as typed, for the rule that a flag and its variable exclude each other.
    typed: Vec<&'static str>,
    /// Flags whose value was refused. They keep their default, and follow-up errors are suppressed.
    malformed: BTreeSet<&'static str>,
    /// The config file, if the values come from one.
    file: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Typed {
    value: String,
    typed_as: &'static str,
    source: Source,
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
    /// - Errors: they go to `findings`, in Go's words. Unlike Go, it reads on after an error, to find all of them.
    /// - Source: Go `src/flag/flag.go`, `FlagSet.parseOne`.
    pub fn parse(args: &[String], findings: &mut Findings) -> Option<Self> {
        let mut flags = Self::default();
        let mut args = args.iter().peekable();
        // A stray word after a secret flag may be the secret.
        let mut after_secret = false;
        while let Some(arg) = args.next() {
            let not_a_flag = |word: &str| {
                let word = if after_secret { "(hidden)" } else { word };
                format!("{word:?} is not a valid flag")
            };
            let Some(body) = arg.strip_prefix('-').filter(|body| !body.is_empty()) else {
                findings.refused.push(not_a_flag(arg));
                continue;
            };
            let body = body.strip_prefix('-').unwrap_or(body);
            if body.is_empty() {
                // A bare `--` ends the flags; whatever follows is not one.
                findings.refused.extend(args.next().map(|word| not_a_flag(word)));
                break;
            }
            if body.starts_with(['-', '=']) {
                let shown = match arg.split_once('=') {
                    Some((name, _)) if name.contains("password") => name,
                    _ => arg,
                };
                findings.malformed.push(format!("bad flag syntax: {shown}"));
                continue;
            }
            let (name, value) = match body.split_once('=') {
                Some((name, value)) => (name, Some(value.to_string())),
                None => (body, None),
            };
            let Some(flag) = table::find(name) else {
                match name {
                    "help" | "h" if findings.is_clean() => return None,
                    "help" | "h" => {}
                    _ => findings.malformed.push(format!("flag provided but not defined: -{name}")),
                }
                // The next word is probably the value of the unknown flag.
                if value.is_none() {
                    args.next_if(|word| !word.starts_with('-'));
                }
                continue;
            };
            after_secret = flag.is_secret();
            let boolean = flag.target().kind == Kind::Bool;
            let value = match value {
                Some(value) => value,
                None if boolean => "true".into(),
                None => match args.next() {
                    Some(value) => value.clone(),
                    None => {
                        findings.malformed.push(format!("flag needs an argument: -{name}"));
                        break;
                    }
                },
            };
            if let Err(reason) = flags.set(flag, &value, Source::Flag) {
                let shown = flag.shown(&value);
                findings.malformed.push(match boolean {
                    true => format!("invalid boolean value {shown:?} for -{name}: {reason}"),
                    false => format!("invalid value {shown:?} for flag -{name}: {reason}"),
                });
            }
        }
        Some(flags)
    }

    /// Sets one flag, replacing what was set before.
    ///
    /// - Errors: the reason why the value is not of the flag's kind; the flag then has its default.
    pub fn set(&mut self, flag: &'static Flag, value: &str, source: Source) -> Result<(), String> {
        let target = flag.target();
        // etcd trims URLs, and takes an empty value of these two flags for their default.
        let value = match (target.name, target.kind) {
            ("initial-cluster", _) | (_, Kind::Urls) => value.trim_ascii(),
            ("log-format" | "metrics", _) if value.is_empty() => target.default,
            _ => value,
        };
        // JSON may have line breaks between its values.
        let stray = text::stray(value).filter(|_| target.name != "log-rotation-config-json");
        let read = stray.map_or_else(|| target.kind.read(value), Err);
        if read.is_err() {
            self.set_malformed(flag);
        }
        self.typed.push(flag.name);
        let value = read.clone().unwrap_or_else(|_| target.default.into());
        self.values.insert(target.name, Typed { value, typed_as: flag.name, source });

        match read {
            // etcd's settings keep etcd's words, which its test suites look for. A config file has its own.
            Err(reason) if reason == "parse error" && target.group == Group::Mechi && self.file.is_none() => {
                Err(format!("{reason}: it must be {}", target.kind.typed_form()))
            }
            read => read.map(drop),
        }
    }

    /// Notes that a value of the flag was refused, so that follow-up errors from its default are suppressed.
    pub fn set_malformed(&mut self, flag: &'static Flag) {
        self.malformed.insert(flag.target().name);
    }

    /// Whether the flag was set under this very name.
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
        self.values.get(name).map(|typed| (typed.typed_as, &typed.source))
    }

    /// The config file that the values come from.
    pub fn file(&self) -> Option<&str> {
        self.file.as_deref()
    }

    /// The flag's value, or its default.
    ///
    /// - Panics: on a name that is not in the table, which is a bug in the caller.
    pub fn get(&self, name: &str) -> &str {
        match self.values.get(name) {
            Some(typed) => &typed.value,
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

    /// Flags whose value differs from the default: the flag, the name it was typed as, the value.
    pub fn changed(&self) -> impl Iterator<Item = (&'static Flag, &'static str, &str)> {
        self.values.iter().filter_map(|(name, typed)| {
            let flag = table::find(name).expect("only flags of the table are set");
            let changed = match flag.effect {
                Effect::Ignored => true,
                _ => !flag.kind.same(&typed.value, flag.default),
            };
            changed.then_some((flag, typed.typed_as, &typed.value[..]))
        })
    }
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
                "invalid value \"-1\" for flag -max-concurrent-streams: strconv.ParseUint: parsing \"-1\": invalid syntax",
            ),
            (
                &["--listen-client-urls=foo"],
                "invalid value \"foo\" for flag -listen-client-urls: URL scheme must be http, https, unix, or unixs: foo",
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
                "invalid value \"ftp://xxxxx@a:1\" for flag -advertise-client-urls: URL scheme must be http, https, unix, \
                 or unixs: ftp://xxxxx@a:1",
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
