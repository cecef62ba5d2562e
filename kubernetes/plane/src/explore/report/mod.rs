//! Describes runs for their authors: on the terminal, as JUnit XML, and as a replay file with a log.

pub(crate) mod evidence;
pub(crate) mod replay_file;
pub(crate) mod junit;

use super::compare::Difference;
use super::run::Run;
use anyhow::{Context as _, Result};
use mechi_apiserver::faults::Fault;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};

/// The name of the test case that injects these faults.
pub(crate) fn case_name(faults: &[Fault]) -> String {
    let name = |fault: &Fault| format!("{} at step {} of {}", fault.fault, fault.nth, fault.object);
    faults.iter().map(name).collect::<Vec<_>>().join(", and ")
}

/// Saves a run in a folder, and returns the path of its replay file. The log has the same name with `.log`.
///
/// The file name is derived from the faults, so a later search overwrites it only with the same finding.
pub(crate) fn save(folder: &Path, run: &Run, differences: &[Difference]) -> Result<PathBuf> {
    let plan = run.plan();
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(case_name(&plan)) as u32;
    let kinds: Vec<String> = plan.iter().map(|fault| fault.fault.to_string()).collect();
    let path = folder.join(format!("{}-{hash:08x}.jsonl", kinds.join("-")));

    replay_file::write(&path, &run.faults)?;
    write_log(&path.with_extension("log"), run, differences)?;
    Ok(path)
}

pub(crate) fn write_log(path: &Path, run: &Run, differences: &[Difference]) -> Result<()> {
    let Run { output, log, .. } = run;
    let differences: String = differences.iter().map(|difference| format!("{difference}\n")).collect();
    let steps: String = run.trace.iter().map(|step| evidence::step_line(step) + "\n").collect();

    let text = format!(
        "== The command's output\n{output}\n== Differences of the final objects\n{differences}\n== Steps\n{steps}\n\
         == The output of the operator and the control plane\n{log}"
    );
    std::fs::write(path, text).with_context(|| format!("write {}", path.display()))
}
