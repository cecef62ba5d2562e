//! What a report reads from the folder of one run. Any of its files may be missing.

use super::load::Load;
use crate::run_files::{self, OPTIONS, REQUESTS_TIMELINE, RESULTS, RUN, TIMELINE};
use mechi_checker::edn::Edn;
use std::fs;
use std::path::Path;

/// A verdict without its findings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Valid,
    Invalid,
    Unknown,
    /// The run has no verdict.
    Missing,
}

impl Status {
    /// Reads the status from the EDN map of a verdict, either a whole run's or one checker's.
    fn from_edn(verdict: &Edn) -> Self {
        match verdict.get("valid?") {
            Edn::Bool(true) => Self::Valid,
            Edn::Bool(false) => Self::Invalid,
            Edn::Nil => Self::Missing,
            _ => Self::Unknown,
        }
    }

    /// The word on the page, which is also the name of its CSS class.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Valid => "valid",
            Self::Invalid => "invalid",
            Self::Unknown => "unknown",
            Self::Missing => "missing",
        }
    }
}

/// The verdict of one checker.
pub(super) struct CheckerVerdict {
    pub(super) checker: String,
    pub(super) status: Status,
    /// The findings, or the reasons why the verdict is unknown.
    pub(super) details: Vec<String>,
}

/// The number of operations or requests with each outcome.
#[derive(Clone, Copy)]
pub(super) struct Outcomes {
    pub(super) ok: u64,
    pub(super) fail: u64,
    pub(super) info: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Run {
    /// The id of its section on the page.
    pub(super) anchor: String,
    pub(super) status: Status,
    options: Edn,
    results: Edn,
    facts: Edn,

    pub(super) load: Load,
    /// Why the history could not be read.
    pub(super) error: Option<String>,
    /// The SVG pictures of its findings.
    pub(super) pictures: Vec<String>,
}

impl Run {
    pub(super) fn read(dir: &Path) -> Self {
        let read_map = |name: &str| run_files::read_map(&dir.join(name)).unwrap_or(Edn::Nil);
        let results = read_map(RESULTS);
        let load = Load::read(dir);
        let pictures = [TIMELINE, REQUESTS_TIMELINE].iter().filter_map(|name| fs::read_to_string(dir.join(name)).ok());

        Self {
            anchor: run_files::file_name(dir).replace(|letter: char| !letter.is_alphanumeric(), "-"),
            status: Status::from_edn(&results),
            options: read_map(OPTIONS),
            results,
            facts: read_map(RUN),
            error: load.as_ref().err().map(|error| format!("{error:#}")),
            load: load.unwrap_or_default(),
            pictures: pictures.collect(),
        }
    }

    /// An option as a text, which is empty if the option is missing.
    pub(super) fn option(&self, name: &str) -> String {
        match self.options.get(name) {
            Edn::Nil => String::new(),
            value => value.name().map_or_else(|| value.to_string(), str::to_owned),
        }
    }

    pub(super) fn member_count(&self) -> usize {
        items(self.options.get("members")).len()
    }

    pub(super) fn healed_ns(&self) -> Option<u64> {
        self.facts.get("healed").unsigned()
    }

    pub(super) fn operations(&self) -> Outcomes {
        outcomes(self.results.get("operations"))
    }

    pub(super) fn requests(&self) -> Outcomes {
        outcomes(self.results.get("requests"))
    }

    pub(super) fn effects(&self) -> u64 {
        count(self.results.get("effects"))
    }

    pub(super) fn watch_events(&self) -> u64 {
        count(self.results.get("watch-events"))
    }

    pub(super) fn checker_verdicts(&self) -> Vec<CheckerVerdict> {
        let Edn::Map(by_checker) = self.results.get("checkers") else { return Vec::new() };

        let mut verdicts = Vec::new();
        for (checker, verdict) in by_checker {
            let mut details = Vec::new();
            for finding in items(verdict.get("findings")) {
                details.push(format!("{}: {}", text(finding.get("rule")), text(finding.get("text"))));
            }
            details.extend(items(verdict.get("why")).iter().map(text));

            verdicts.push(CheckerVerdict { checker: text(checker), status: Status::from_edn(verdict), details });
        }
        verdicts
    }
}

fn outcomes(map: &Edn) -> Outcomes {
    Outcomes { ok: count(map.get("ok")), fail: count(map.get("fail")), info: count(map.get("info")) }
}

fn count(edn: &Edn) -> u64 {
    edn.unsigned().unwrap_or(0)
}

fn text(edn: &Edn) -> String {
    edn.name().unwrap_or_default().to_owned()
}

fn items(edn: &Edn) -> &[Edn] {
    edn.items().unwrap_or_default()
}
