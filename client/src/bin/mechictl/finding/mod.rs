//! A finding: the result of one check, and the steps that follow from it.
//!
//! `doctor` and the page show the findings that are troubles. `security status` and `migrate check` print a
//! [`checklist`] of all of theirs. The table in `check` has all checks.
//!
//! Steps never assume how a member is installed, and one that can do harm says so first.

mod check;
pub(crate) mod checklist;

pub(crate) use check::Check;

use serde_json::{Value, json};

/// How urgent a finding is. The alerting rules have the first two levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Severity {
    /// Requests fail, or data is at risk.
    Critical,
    Warning,
    /// A planned change is under way, such as a restart. Nothing is wrong, but the cluster is not ready for another.
    Notice,
    Pass,
}

impl Severity {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Notice => "notice",
            Self::Pass => "pass",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    pub(crate) severity: Severity,
    pub(crate) check: Check,
    /// The endpoint, member or file of a line in a checklist; empty if the text names it.
    pub(crate) target: String,
    /// What was found and how that is known, without a final full stop.
    pub(crate) text: String,
    pub(crate) steps: Vec<Step>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    /// A sentence without its final full stop or colon.
    pub(crate) text: String,
    /// The members on whose machines the step is done. If empty, it is for the user's current shell.
    pub(crate) machines: Vec<String>,
    pub(crate) command: Option<String>,
}

impl Step {
    /// The text with its place, and with a colon if a command follows.
    pub(crate) fn sentence(&self) -> String {
        let end = if self.command.is_some() { ':' } else { '.' };
        match &self.machines[..] {
            [] => format!("{}{end}", self.text),
            machines => format!("On {}: {}{end}", listed(machines), self.text),
        }
    }
}

impl Finding {
    pub(crate) fn new(severity: Severity, check: Check, text: impl Into<String>) -> Self {
        Self { severity, check, target: String::new(), text: text.into(), steps: Vec::new() }
    }

    pub(crate) fn critical(check: Check, text: impl Into<String>) -> Self {
        Self::new(Severity::Critical, check, text)
    }

    pub(crate) fn warning(check: Check, text: impl Into<String>) -> Self {
        Self::new(Severity::Warning, check, text)
    }

    pub(crate) fn notice(check: Check, text: impl Into<String>) -> Self {
        Self::new(Severity::Notice, check, text)
    }

    /// A line of a checklist that needs no step.
    pub(crate) fn pass(target: &str, check: Check, text: impl Into<String>) -> Self {
        Self { target: target.to_owned(), ..Self::new(Severity::Pass, check, text) }
    }

    /// A line of a checklist that is safe only under a condition which cannot be checked, or will soon become unsafe.
    pub(crate) fn warn(target: &str, check: Check, text: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, ..Self::pass(target, check, text).advise(fix) }
    }

    /// A line of a checklist that has failed.
    pub(crate) fn fail(target: &str, check: Check, text: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { severity: Severity::Critical, ..Self::pass(target, check, text).advise(fix) }
    }

    /// Adds a step that has no command.
    pub(crate) fn advise(self, text: impl Into<String>) -> Self {
        self.advise_on(&[], text)
    }

    /// Adds a step that has no command, and is done on the machines of these members.
    pub(crate) fn advise_on(mut self, machines: &[String], text: impl Into<String>) -> Self {
        self.steps.push(Step { text: text.into(), machines: machines.to_vec(), command: None });
        self
    }

    /// Adds a step that tells the user to run `command` in their current shell.
    pub(crate) fn suggest(self, text: impl Into<String>, command: impl Into<String>) -> Self {
        self.suggest_on(&[], text, command)
    }

    /// Adds a step that tells the user to run `command` on the machines of these members.
    pub(crate) fn suggest_on(
        mut self,
        machines: &[String],
        text: impl Into<String>,
        command: impl Into<String>,
    ) -> Self {
        self.steps.push(Step { text: text.into(), machines: machines.to_vec(), command: Some(command.into()) });
        self
    }

    /// The finding as the doctor and the page have it.
    pub(crate) fn json(&self) -> Value {
        let step = |step: &Step| json!({ "text": step.text, "machines": step.machines, "command": step.command });
        json!({
            "severity": self.severity.name(),
            "cause": self.check.name(),
            "text": self.text,
            "steps": self.steps.iter().map(step).collect::<Value>(),
            "page": self.check.page(),
        })
    }
}

/// Joins names for use in a sentence: "m1, m2 and m3".
pub(crate) fn listed(names: &[String]) -> String {
    match names {
        [others @ .., last] if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    }
}

/// Formats a duration in the largest unit that it contains at least twice: "90 min", "2 h".
pub(crate) fn age(seconds: f64) -> String {
    let units = [(86_400.0, "days"), (3_600.0, "h"), (60.0, "min")];
    let (size, unit) = units.into_iter().find(|(size, _)| seconds >= 2.0 * size).unwrap_or((1.0, "s"));
    format!("{:.0} {unit}", (seconds / size).max(0.0))
}

/// A Unix time to the minute, in UTC.
pub(crate) fn date(seconds: i64) -> String {
    let time = crate::log::timestamp(std::time::Duration::from_secs(seconds.try_into().unwrap_or(0)));
    let minutes = time.rsplit_once(':').map_or(&*time, |(minutes, _)| minutes);
    format!("{} UTC", minutes.replace('T', " "))
}
