//! Puts into words how a run went wrong.

use crate::explore::compare::{Difference, places};
use crate::explore::run::{EXIT_NOTICE, Exit, Run};
use crate::explore::text::{announce, printable};
use crate::limits::{FAULTS_SHOWN_MAX, LINES_SHOWN_MAX, STEPS_SHOWN_AFTER, STEPS_SHOWN_BEFORE};
use crate::log;
use mechi_apiserver::faults::{Injected, Source, Step, StepClass};
use std::collections::BTreeSet;

/// Describes the command's failure, the operator's exit, the differences, and the steps around the faults.
pub(crate) fn describe(run: &Run, differences: &[Difference]) -> String {
    let mut text = String::new();
    if run.code != 0 {
        let failure = run.problem.clone().unwrap_or_else(|| format!("the command exits with {}", run.code));
        text += &section(&format!("The failure: {failure}."), &failure_lines(&run.output));
    }
    if let Some(exit) = gravest_exit(run) {
        text += &section(&format!("After the fault, {exit}."), &exit_lines(&run.log, exit));
    }

    if !differences.is_empty() {
        let mut lines: Vec<String> = differences.iter().take(LINES_SHOWN_MAX).map(ToString::to_string).collect();
        if differences.len() > LINES_SHOWN_MAX {
            lines.push(format!("and {} more", differences.len() - LINES_SHOWN_MAX));
        }
        text += &section("The final objects differ from those without faults:", &lines);
    }

    let steps = steps_around_faults(&run.trace);
    if !steps.is_empty() {
        text += &section("The steps around it:", &steps);
    }
    text
}

/// Explains each fault in a sentence.
pub(crate) fn explain(faults: &[Injected]) -> String {
    let mut text: String = faults.iter().take(FAULTS_SHOWN_MAX).map(|fault| format!("  - {fault}\n")).collect();
    if faults.len() > FAULTS_SHOWN_MAX {
        text += &format!("  - and {} more, which are in the file\n", faults.len() - FAULTS_SHOWN_MAX);
    }
    text
}

/// Prints a run's faults and its description under a heading.
pub(crate) fn print(heading: &str, run: &Run, differences: &[Difference]) {
    announce(heading);
    log::print((explain(&run.faults) + &describe(run, differences)).trim_end());
}

/// Prints the output of a run in a worker.
pub(crate) fn print_output(run: &Run) {
    for text in [&run.output, &run.log] {
        if !text.is_empty() {
            log::print(text.trim_end());
        }
    }
}

/// Says in one line what has failed.
pub(crate) fn failure_summary(run: &Run) -> String {
    let last_line = run.output.lines().rfind(|line| !line.trim().is_empty());
    match run.problem.as_deref().or(last_line) {
        Some(words) => printable(words),
        None => format!("exit code {}", run.code),
    }
}

/// Returns a key for grouping failures: it is equal for runs that went wrong in the same way.
pub(crate) fn symptom(run: &Run, differences: &[Difference]) -> String {
    let mut words = String::new();
    if run.code != 0 {
        // The last line of `go test` is the same for all failures.
        words.extend(run.output.lines().filter(|line| line.contains("FAIL")).take(LINES_SHOWN_MAX));
        words += &failure_summary(run);
    }
    if let Some(exit) = gravest_exit(run) {
        words += &format!("{exit} {}", exit.is_crash());
        words += run.log.lines().find(|line| begins_panic(line)).unwrap_or_default();
    }

    // Numbers in these lines are mostly times and addresses.
    format!("{} {} {}", run.code, words.replace(char::is_numeric, ""), places(differences))
}

pub(super) fn step_line(step: &Step) -> String {
    let source = match step.source {
        Source::Program => "program",
        Source::Event => "event",
        Source::Test => "test",
        Source::Note => "",
    };
    let mark = if step.fault.is_some() { '>' } else { ' ' };
    let seconds = step.ms as f64 / 1_000.0;
    let what = printable(format!("{} {}", step.what, step.object).trim_end());
    let code = step.code.map(|code| format!(": {code}")).unwrap_or_default();
    let fault = step.fault.map(|kind| format!("  <- {kind}")).unwrap_or_default();

    format!("{mark} {seconds:7.3} s  {source:7}  {what}{code}{fault}")
}

fn section(heading: &str, lines: &[String]) -> String {
    let lines: String = lines.iter().map(|line| format!("    {line}\n")).collect();
    format!("  {heading}\n{lines}")
}

fn gravest_exit(run: &Run) -> Option<&Exit> {
    run.exits.iter().find(|exit| exit.is_crash()).or(run.exits.first())
}

/// Picks the lines of the command's output that say what has failed. Ginkgo and `go test` end with a mere summary.
fn failure_lines(output: &str) -> Vec<String> {
    let lines: Vec<&str> = output.lines().filter(|line| !line.trim().is_empty()).collect();
    let of_ginkgo = lines.iter().rposition(|line| line.trim_start().starts_with("[FAILED]"));
    let of_go_test = lines.iter().position(|line| line.starts_with("--- FAIL"));
    quote(&lines, of_ginkgo.or(of_go_test))
}

/// Picks the operator's last lines before an exit. The message of a panic comes before its long backtrace.
fn exit_lines(log: &str, exit: &Exit) -> Vec<String> {
    let before_exit = log.split_once(&format!("mechi-control: {exit},")).map_or("", |(before, _)| before);
    let of_process = before_exit.rsplit(EXIT_NOTICE).next().unwrap_or_default();

    let lines: Vec<&str> = of_process.lines().filter(|line| !line.trim().is_empty()).collect();
    quote(&lines, lines.iter().rposition(|line| begins_panic(line)))
}

fn begins_panic(line: &str) -> bool {
    line.starts_with("panic: ") || line.starts_with("fatal error: ") || line.contains(" panicked at ")
}

/// Quotes a few lines from `first` on, or else the last ones.
fn quote(lines: &[&str], first: Option<usize>) -> Vec<String> {
    let first = first.unwrap_or(lines.len().saturating_sub(LINES_SHOWN_MAX));
    lines[first..].iter().take(LINES_SHOWN_MAX).map(|line| format!("| {}", printable(line))).collect()
}

fn steps_around_faults(trace: &[Step]) -> Vec<String> {
    // Gets and lists would crowd out the writes. The log has them.
    let is_shown = |step: &&Step| step.class() != Some(StepClass::Read) || step.what == "watch" || step.fault.is_some();
    let steps: Vec<&Step> = trace.iter().filter(is_shown).collect();

    let mut positions = BTreeSet::new();
    for position in (0..steps.len()).filter(|position| steps[*position].fault.is_some()).take(FAULTS_SHOWN_MAX) {
        positions
            .extend(position.saturating_sub(STEPS_SHOWN_BEFORE)..steps.len().min(position + STEPS_SHOWN_AFTER + 1));
    }

    let mut lines = Vec::new();
    for position in &positions {
        if !lines.is_empty() && !positions.contains(&(position - 1)) {
            lines.push("  …".to_owned());
        }
        lines.push(step_line(steps[*position]));
    }
    lines
}
