//! Under the name `mechictl`, a flag is honoured or refused.
//!
//! The test takes the commands and flags from the program's table, through its shell completion. It runs each command
//! with and without each flag, and with each two flags. A flag is honoured if it changes the requests, the output, or
//! the files that the command makes. A command or a flag that `cases` does not name fails the test.

mod cases;
mod recorder;
mod site;

use super::script::Call;
use super::{Tool, call, run_as, text};
use cases::{ALREADY_SO, CASES, Case, ELSEWHERE, End, NOT_OBSERVED, WITHOUT_MEANING};
use mechi_harness::process::Server;
use mechi_harness::{command, oracle};
use site::{Observed, Site};
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

/// The global flags that are tried on every command. The other ones configure the connection, in one place for all.
const OUTPUT_FLAGS: [&str; 5] =
    ["--write-out=json", "--write-out=fields", "--write-out=protobuf", "--write-out=table", "--hex"];

/// The flag that is tried on every command that sends requests and ends.
const TIMEOUT_FLAG: &str = "--command-timeout=10h";

/// The exit code for a format that a command cannot print.
const BAD_FEATURE: i32 = 4;

#[test]
fn each_command_and_flag_of_the_table_has_a_case() {
    let global = completions("", "--");
    let mut missing = Vec::new();

    for flag in &global {
        let is_tried = OUTPUT_FLAGS.iter().chain([&TIMEOUT_FLAG]).any(|word| name(word) == flag);
        if !is_tried && !is_covered("get", flag) && flag != "--help" {
            missing.push(flag.clone());
        }
    }

    let commands = commands("");
    assert!(commands.len() > 70 && global.len() > 20, "{commands:?} {global:?}");
    for command in commands {
        if !CASES.iter().any(|case| case.command == command) {
            missing.push(command.clone());
        }
        for flag in completions(&command, "--").iter().filter(|flag| !global.contains(flag)) {
            if !is_covered(&command, flag) {
                missing.push(format!("{command} {flag}"));
            }
        }
    }
    assert!(missing.is_empty(), "flags/cases.rs lacks:\n{}", missing.join("\n"));
}

/// The commands that have no subcommands, at or below `group`.
fn commands(group: &str) -> Vec<String> {
    let children = completions(group, "");
    if children.is_empty() {
        return vec![group.to_owned()];
    }
    children.iter().flat_map(|child| commands(format!("{group} {child}").trim())).collect()
}

fn completions(command: &str, typed: &str) -> Vec<String> {
    let words = ["__complete"].into_iter().chain(command.split_whitespace()).chain([typed]);
    let lines = command::run(oracle::mechictl(), words).ok();
    lines.lines().filter_map(|line| line.split_once('\t')).map(|(name, _)| name.to_owned()).collect()
}

/// Whether a case tries the flag, or a list says why none does.
fn is_covered(command: &str, flag: &str) -> bool {
    let names = |words: &str| words.split(' ').any(|word| name(word) == flag);
    let is_passed_in = |file: &str| {
        let source =
            std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).expect("the test exists");
        source.split(|letter: char| !letter.is_alphanumeric() && letter != '-').any(|word| word == flag)
    };

    CASES.iter().any(|case| case.command == command && names(case.flags))
        || ELSEWHERE.iter().any(|(owner, flags, file)| *owner == command && names(flags) && is_passed_in(file))
        || WITHOUT_MEANING.iter().chain(NOT_OBSERVED).any(|(owner, flags)| *owner == command && names(flags))
}

/// The name of the flag in a word of a case.
fn name(word: &str) -> &str {
    word.trim_start_matches('!').split('=').next().unwrap_or_default()
}

#[test]
fn each_flag_is_honoured_or_refused() {
    let site = Site::start();
    let mut flaws = Vec::new();

    for case in CASES {
        let mut proven = BTreeSet::new();
        for line in case.lines {
            match Trial::begin(&site, case, line) {
                Ok(trial) => trial.judge(&mut proven, &mut flaws),
                Err(why) => flaws.push(why),
            }
        }
        for word in case.flags.split_whitespace().filter(|word| !proven.contains(word)) {
            flaws.push(format!("{}: no line shows the effect of {word}", case.command));
        }
    }
    assert!(flaws.is_empty(), "{} flaws:\n{}", flaws.len(), flaws.join("\n"));
}

/// The runs of one line of a case.
struct Trial<'a> {
    site: &'a Site,
    case: &'static Case,
    words: Vec<&'static str>,
    /// What the line does as it is.
    plain: Observed,
}

impl<'a> Trial<'a> {
    /// Runs the line as it is. Fails unless it works, and does the same when it is repeated.
    fn begin(site: &'a Site, case: &'static Case, line: &'static str) -> Result<Self, String> {
        let words: Vec<&str> = case.command.split(' ').chain(line.split_whitespace()).collect();
        let [plain, repeated] = [(); 2].map(|()| site.run(&words, case.end));

        if plain.code != 0 && plain.out.is_empty() {
            return Err(format!("{} fails: {}", words.join(" "), plain.err));
        }
        if plain != repeated {
            return Err(format!("{} differs between runs:\n  {plain:?}\n  {repeated:?}", words.join(" ")));
        }
        Ok(Self { site, case, words, plain })
    }

    /// Tries each flag, and each two honoured ones. Adds the flags that have shown their effect to `proven`.
    fn judge(&self, proven: &mut BTreeSet<&'static str>, flaws: &mut Vec<String>) {
        let mut honoured: Vec<(&str, Observed)> = Vec::new();

        for word in self.case.flags.split_whitespace().chain(OUTPUT_FLAGS) {
            let flag = word.trim_start_matches('!');
            if self.words.contains(&flag) {
                let rest: Vec<&str> = self.words.iter().copied().filter(|other| *other != flag).collect();
                if self.site.run(&rest, self.case.end) != self.plain {
                    proven.insert(word);
                }
                continue;
            }

            let observed = self.run_with(&[flag]);
            if observed == self.plain {
                self.report_ignored(flag, None, flaws);
            } else if !self.is_refused(&observed) {
                proven.insert(word);
                honoured.push((flag, observed));
            } else if observed.code == BAD_FEATURE && !observed.requests.is_empty() {
                flaws.push(format!("{}: {flag} is refused only after the requests", self.words.join(" ")));
            } else if word != flag {
                proven.insert(word);
            }
        }

        for (position, (one, with_one)) in honoured.iter().enumerate() {
            for (other, with_other) in honoured[..position].iter().filter(|(other, _)| name(other) != name(one)) {
                let with_both = self.run_with(&[one, other]);
                if with_both == *with_other {
                    self.report_ignored(one, Some(other), flaws);
                } else if with_both == *with_one {
                    self.report_ignored(other, Some(one), flaws);
                }
            }
        }

        let is_short = matches!(self.case.end, End::Exit | End::Measured) && self.case.command != "watch";
        if is_short && !self.plain.requests.is_empty() && self.run_with(&[TIMEOUT_FLAG]) == self.plain {
            self.report_ignored(TIMEOUT_FLAG, None, flaws);
        }
    }

    /// Runs the line with further flags. They override equal flags of the line, and stand before a `--`.
    fn run_with(&self, flags: &[&str]) -> Observed {
        let end = self.words.iter().position(|word| *word == "--").unwrap_or(self.words.len());
        self.site.run(&[&self.words[..end], flags, &self.words[end..]].concat(), self.case.end)
    }

    fn is_refused(&self, observed: &Observed) -> bool {
        observed.code != 0 && (observed.code != self.plain.code || observed.out.is_empty())
    }

    fn report_ignored(&self, flag: &str, beside: Option<&str>, flaws: &mut Vec<String>) {
        let is_listed = |(command, listed, context): &(&str, &str, &str)| {
            let is_in_context = context.is_empty() || self.words.contains(context) || beside == Some(*context);
            *command == self.case.command && *listed == flag && is_in_context
        };
        if !ALREADY_SO.iter().any(is_listed) {
            flaws.push(format!("{} {}: {flag} has no effect", self.words.join(" "), beside.unwrap_or_default()));
        }
    }
}

#[test]
fn flags_that_only_etcdctl_ignores_are_refused_with_the_reason() {
    let server = Server::mechi(&[]).started();
    let http = format!("get k --insecure-transport=false --endpoints={}", server.client_url());

    for (line, input, why) in [
        ("get k --rev=-1", "", "--rev must not be negative"),
        ("get k --count-only -w fields --min-mod-rev=2", "", "--min-mod-rev has no effect together with --count-only"),
        ("get k --password=word", "", "--password has no effect without --user"),
        (&http, "", "--insecure-transport has no effect on http:// endpoints"),
        ("txn", "\nget k --print-value-only\n\n\n", "--print-value-only has no effect in a transaction"),
        ("role list --hex", "", "--hex has no effect"),
    ] {
        let call = Call { input: input.into(), ..call(&format!("--command-timeout=60s {line}")) };
        let [own, imitated] =
            ["mechictl", "etcdctl"].map(|name| run_as(name, Tool::Mechictl, &server.endpoint(), &call));
        assert!(own.code == Some(128) && text(&own.err).contains(why), "{line}: {}", text(&own.err));
        assert_eq!(imitated.code, Some(0), "{line}: {}", text(&imitated.err));
    }
}

#[test]
fn what_a_script_sets_for_all_commands_breaks_none() {
    let server = Server::mechi(&[]).started();
    let mechictl = |line: &str| {
        let variables = [("ETCDCTL_WRITE_OUT", "table"), ("ETCDCTL_HEX", "true"), ("ETCDCTL_PASSWORD", "word")];
        let mut program = Command::new(oracle::mechictl());
        program.envs(variables).args(["--command-timeout=60s", "--endpoints", &server.client_url()]);
        command::output(program.args(line.split(' ')).current_dir(&server.home)).ok()
    };

    assert_eq!(mechictl("put k v"), "OK\n");
    mechictl("snapshot save a.db");
    assert!(mechictl("snapshot status a.db --cacert=missing --user=a --auth-jwt-token=t").starts_with("+--"));
    mechictl("version --password=word");
}
