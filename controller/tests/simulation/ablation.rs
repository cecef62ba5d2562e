//! Ablations: each guard is removed in turn, and a rule must detect it.
//!
//! A guard is removed from transactions on their way to the store, so the product has no switch for it. A removed guard
//! must be detected by one of the rules that its ablation names. If none does, the guard is redundant, and the ablation
//! says why, or the simulation lacks a fault.

use super::{Run, Setting, try_run};
use mechi_controller::keys::{Kind, ObjectKey};
use mechi_controller::kv::{Guard, Txn, Write};
use std::cell::Cell;
use std::fmt::Write as _;

/// The number of seeds within which a removed guard must be detected.
const SEEDS: u64 = 10_000;

/// Seeds for a redundant guard.
const SEEDS_REDUNDANT: u64 = 100;

/// The document with the tables.
const DOCUMENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/internals/ablations.md");

thread_local! {
    /// The guards and writes that the running ablation has removed.
    static REMOVED: Cell<usize> = const { Cell::new(0) };
}

/// A guard, write or step that is removed.
pub(crate) struct Ablation {
    /// The component, and what is removed.
    pub(crate) name: &'static str,
    /// The rules that may detect it; none if it is redundant.
    pub(crate) rules: &'static [&'static str],
    /// What goes wrong without it, or why it is redundant.
    pub(crate) why: &'static str,
    pub(crate) without: Without,
}

/// Selects what is removed.
pub(crate) enum Without {
    /// A guard of a transaction.
    Guard(fn(&Part<'_>) -> bool),
    /// A write of a transaction.
    Write(fn(&Part<'_>) -> bool),
    /// A step of the simulated replica, by name.
    Step(&'static str),
}

/// A guard or a write of a transaction.
pub(crate) struct Part<'a> {
    /// The author: a controller's name, `scheduler`, `elector`, or `user` for all others.
    pub(crate) by: &'a str,
    pub(crate) txn: &'a Txn,
    pub(crate) guard: Option<&'a Guard>,
    key: &'a [u8],
}

impl Part<'_> {
    /// The object's kind; none for other keys.
    pub(crate) fn kind(&self) -> Option<Kind> {
        ObjectKey::parse(self.key).map(|key| key.kind)
    }

    /// Whether it is this author's guard with this name: `seen`, `alive`, `absent`, `version` or `fence`.
    pub(crate) fn guards(&self, by: &str, name: &str) -> bool {
        self.by == by && self.guard.is_some_and(|guard| guard.name() == name)
    }

    /// The same for an object of this kind.
    pub(crate) fn is(&self, by: &str, guard: &str, kind: Kind) -> bool {
        self.guards(by, guard) && self.kind() == Some(kind)
    }

    /// Whether its key is a node's allocation key.
    pub(crate) fn is_placement(&self) -> bool {
        self.key.starts_with(b"/mechi-control/_coord/alloc/")
    }

    /// Whether its key is that of an object of this resource.
    pub(crate) fn is_of(&self, resource: &str) -> bool {
        self.key.starts_with(format!("/mechi-control/{resource}/").as_bytes())
    }

    /// Whether its key is a CRD's.
    pub(crate) fn is_crd(&self) -> bool {
        self.key.starts_with(b"/mechi-control/customresourcedefinitions.")
    }

    /// Whether its key is the stamp of a workload's dependents.
    pub(crate) fn is_stamp(&self) -> bool {
        self.key.starts_with(b"/mechi-control/_coord/stamp/")
    }

    /// Whether its key is the stamp of the readiness of a workload's pods.
    pub(crate) fn is_readiness(&self) -> bool {
        self.key.starts_with(b"/mechi-control/_coord/ready/")
    }

    /// Whether its key is a node's heartbeat.
    pub(crate) fn is_heartbeat(&self) -> bool {
        self.key.starts_with(b"/mechi-control/_coord/node/")
    }

    /// Whether its key is a zone's brake.
    pub(crate) fn is_brake(&self) -> bool {
        self.key.starts_with(b"/mechi-control/_coord/brake/")
    }

    /// Whether the transaction creates an object of this kind.
    pub(crate) fn makes(&self, kind: Kind) -> bool {
        let absent = self.txn.guards().iter().filter(|guard| matches!(guard, Guard::Absent { .. }));
        absent.filter_map(|guard| ObjectKey::parse(guard.key())).any(|key| key.kind == kind)
    }

    /// The value that the transaction writes to the key.
    pub(crate) fn puts(&self) -> Option<serde_json::Value> {
        self.txn.writes().iter().find_map(|write| match write {
            Write::Put { key, value, .. } if *key == self.key => serde_json::from_slice(value).ok(),
            _ => None,
        })
    }

    /// Whether the transaction writes the key.
    pub(crate) fn writes(&self) -> bool {
        self.txn.writes().iter().any(|write| *write.key() == self.key)
    }
}

impl Ablation {
    /// Returns the transaction without the removed parts.
    pub(crate) fn strip(&self, by: &str, txn: &Txn) -> Txn {
        let leaves_out = |guard: Option<&Guard>, key: &[u8]| {
            let part = Part { by, txn, guard, key };
            let is_removed = match (&self.without, guard) {
                (Without::Guard(is), Some(_)) | (Without::Write(is), None) => is(&part),
                _ => false,
            };
            REMOVED.set(REMOVED.get() + usize::from(is_removed));
            is_removed
        };
        let guards = txn.guards().iter().filter(|guard| !leaves_out(Some(*guard), guard.key()));
        let left = guards.fold(Txn::new(), |left, guard| left.guard(guard.clone()));
        let writes = txn.writes().iter().filter(|write| !leaves_out(None, write.key()));
        writes.fold(left, |left, write| left.write(write.clone()))
    }
}

/// Runs each ablation until a rule detects it. Prints the table and compares it with the committed one.
///
/// - Shape: `MECHI_UPDATE=1` updates the table under this title in `docs/internals/ablations.md`.
/// - Panics: if an ablation is not detected, or by a rule that it does not name, or if a redundant one is detected.
pub(crate) fn ablations(title: &str, run: Run, all: &'static [Ablation]) {
    let (mut table, mut wrong) = (String::new(), Vec::new());
    for ablation in all {
        let seeds = if ablation.rules.is_empty() { SEEDS_REDUNDANT } else { SEEDS };
        REMOVED.set(0);
        let setting = |seed| Setting { seed, is_verbose: false, without: Some(ablation) };
        // Some are detected by only one seed in thousands, so the seed of the committed table is tried first.
        let known = known(title, ablation.name).filter(|_| !ablation.rules.is_empty());
        let candidates = known.into_iter().chain(0..seeds);
        let found = candidates
            .map(|seed| (seed, try_run(run, setting(seed))))
            .find_map(|(seed, done)| Some((seed, done.err()?)));
        let Ablation { name, rules, why, .. } = ablation;
        match &found {
            Some((seed, violation)) => {
                let when = violation.ms.map_or("in the end".to_owned(), |ms| format!("{ms} ms"));
                let _ = writeln!(table, "| {name} | {why} | {} | {seed} | {when} |", violation.rule);
                if !rules.contains(&violation.rule.as_str()) {
                    wrong.push(format!(
                        "{name}: seed {seed} is detected by {}: {}, and not by {rules:?}",
                        violation.rule, violation.text
                    ));
                }
            }
            None => {
                let _ = writeln!(table, "| {name} | redundant: {why} | none | {seeds} seeds | |");
                if !rules.is_empty() {
                    wrong.push(format!("{name}: not detected within {seeds} seeds"));
                } else if REMOVED.get() == 0 && !matches!(ablation.without, Without::Step(_)) {
                    wrong.push(format!("{name}: nothing was removed"));
                }
            }
        }
        println!("{}", table.lines().last().unwrap_or_default());
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    let head = "| removed | what goes wrong | detected by | seed | after |\n| --- | --- | --- | --- | --- |\n";
    compare(title, &format!("{head}{table}"));
}

/// The seed in the committed table.
fn known(title: &str, name: &str) -> Option<u64> {
    let text = std::fs::read_to_string(DOCUMENT).expect("the document is there");
    let rows = text.split("\n## ").find_map(|part| part.trim_start_matches("## ").strip_prefix(title))?;
    let row = rows.lines().find_map(|line| line.strip_prefix(&format!("| {name} |")))?;
    row.split('|').nth(2)?.trim().parse().ok()
}

/// Compares the committed table with the result, or updates it. Seeds and times may differ, since any change of the
/// simulation changes them.
fn compare(title: &str, table: &str) {
    let path = DOCUMENT;
    let text = std::fs::read_to_string(path).expect("the document is there");
    let head = format!("## {title}\n\n");
    let begin = text.find(&head).map(|at| at + head.len()).unwrap_or_else(|| panic!("no {head:?} in {path}"));
    let end = text[begin..].find("\n## ").map_or(text.len(), |at| begin + at);
    if std::env::var_os("MECHI_UPDATE").is_some() {
        std::fs::write(path, format!("{}{table}{}", &text[..begin], &text[end..]))
            .expect("the document can be written");
        return;
    }
    let rows = |table: &str| -> Vec<String> {
        let cells = |line: &str| line.split('|').take(4).collect::<Vec<_>>().join("|");
        table.lines().filter(|line| line.starts_with('|')).map(cells).collect()
    };
    assert_eq!(
        rows(&text[begin..end]),
        rows(table),
        "docs/internals/ablations.md differs from the result; MECHI_UPDATE=1 updates it"
    );
}
