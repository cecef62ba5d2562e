//! Writes the result of a search: as JUnit XML, and for each finding a replay file and a log.

use super::run::Run;
use super::state::Difference;
use super::verdict::line_of;
use super::{name_of, replay};
use anyhow::{Context as _, Result, ensure};
use mechi_apiserver::faults::{Fault, Injected};
use std::fmt::Write as _;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

const XML: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";

/// One test case of a JUnit report.
pub(super) struct Case {
    pub(super) name: String,
    pub(super) duration: Duration,
    pub(super) outcome: Outcome,
}

pub(super) enum Outcome {
    Passed,
    /// With the reason.
    Skipped(String),
    /// With a headline and a text.
    Failed(String, String),
}

/// The name of the test case that injects these faults.
pub(super) fn case_name(faults: &[Fault]) -> String {
    let name = |one: &Fault| format!("{} at step {} of {}", name_of(one.fault), one.nth, one.object);
    faults.iter().map(name).collect::<Vec<_>>().join(", and ")
}

/// Checks before the first run that the file can be written, and would replace only XML.
pub(super) fn check_junit(path: &Path) -> Result<()> {
    if path.is_file() {
        let mut start = Vec::new();
        std::fs::File::open(path)?.take(1).read_to_end(&mut start)?;
        ensure!(matches!(start[..], [] | [b'<']), "--junit would overwrite {}, which is not XML", path.display());
    }
    replay::check_writable("--junit", path)
}

pub(super) fn write_junit(path: &Path, cases: &[Case]) -> Result<()> {
    let count = |is: fn(&Outcome) -> bool| cases.iter().filter(|case| is(&case.outcome)).count();
    let (failures, skipped) =
        (count(|it| matches!(it, Outcome::Failed(..))), count(|it| matches!(it, Outcome::Skipped(_))));
    let counts = format!(r#"tests="{}" failures="{failures}" errors="0" skipped="{skipped}""#, cases.len());
    let mut xml = format!("{XML}<testsuites {counts}>\n<testsuite name=\"mechi-control\" {counts}>\n");
    for Case { name, duration, outcome } in cases {
        let inner = match outcome {
            Outcome::Passed => String::new(),
            Outcome::Skipped(why) => format!(r#"<skipped message="{}"/>"#, escaped(why)),
            Outcome::Failed(what, text) => {
                format!(r#"<failure message="{}">{}</failure>"#, escaped(what), escaped(text))
            }
        };
        let (name, time) = (escaped(name), duration.as_secs_f64());
        writeln!(xml, r#"<testcase classname="faults" name="{name}" time="{time:.3}">{inner}</testcase>"#)?;
    }
    std::fs::write(path, xml + "</testsuite>\n</testsuites>\n").with_context(|| format!("write {}", path.display()))
}

/// XML has no way to write most control characters.
fn escaped(text: &str) -> String {
    let is_invalid =
        |letter: char| (letter.is_control() && letter != '\n') || matches!(letter, '\u{fffe}' | '\u{ffff}');
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;").replace(is_invalid, " ")
}

/// Saves a failed run in a folder, and returns the path of its replay file. The name follows from the faults, so a
/// later search replaces only the files of the same finding.
pub(super) fn save(folder: &Path, faults: &[Injected], run: &Run, differences: &[Difference]) -> Result<PathBuf> {
    let planned: Vec<Fault> = faults.iter().map(|one| one.fault.clone()).collect();
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(case_name(&planned)) as u32;
    let kinds: Vec<String> = planned.iter().map(|one| name_of(one.fault)).collect();
    let path = folder.join(format!("{}-{hash:08x}.jsonl", kinds.join("-")));
    replay::write(&path, faults)?;
    write_log(&path.with_extension("log"), run, differences)?;
    Ok(path)
}

pub(super) fn write_log(path: &Path, run: &Run, differences: &[Difference]) -> Result<()> {
    let differences: String = differences.iter().map(|difference| format!("{difference}\n")).collect();
    let (steps, Run { output, log, .. }) = (run.trace.iter().map(|step| line_of(step) + "\n").collect::<String>(), run);
    let text = format!(
        "== The command's output\n{output}\n== Differences of the final objects\n{differences}\n== Steps\n{steps}\n\
         == The output of the operator and the control plane\n{log}"
    );
    std::fs::write(path, text).with_context(|| format!("write {}", path.display()))
}
