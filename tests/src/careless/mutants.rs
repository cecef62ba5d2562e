//! Builds of `mechi` in which one guard is taken out; the campaign must find each.
//!
//! The guards are in the server, so the patches are applied to a copy of the whole tree. One build has them all, and the
//! variable `VARIABLE` switches one on.

use super::{Plan, Procedure, Slip};
use anyhow::{Context, Result, ensure};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Names the mutant that is switched on.
const VARIABLE: &str = "MECHI_MUTANT";

/// A guard that is taken out.
#[derive(Clone, Copy, Debug)]
pub struct Mutant {
    /// Its name.
    pub name: &'static str,
    /// Whether a sequence is likely to need the guard; others are skipped to save time.
    pub matters: fn(&Plan) -> bool,
    /// A file, a text that it has exactly once, and what replaces the text. `OFF` in it is true for this mutant.
    patches: &'static [(&'static str, &'static str, &'static str)],
}

fn has(plan: &Plan, procedure: Procedure, slips: &[Slip]) -> bool {
    plan.steps.iter().any(|(found, slip)| *found == procedure && slips.contains(slip))
}

/// All mutants.
pub const TABLE: &[Mutant] = &[
    Mutant {
        name: "failed_handshake_counts_as_stopped",
        matters: |plan| plan.has_tls && has(plan, Procedure::Recover, &[Slip::FlagForgotten]),
        patches: &[(
            "server/src/member/survey.rs",
            "Found::Failed(_) => census",
            "Found::Failed(_) if OFF => None, Found::Failed(_) => census",
        )],
    },
    Mutant {
        name: "predecessor_not_fenced",
        matters: |plan| plan.members > 2 && has(plan, Procedure::Force, &[Slip::None, Slip::FlagForgotten]),
        patches: &[("server/core/src/apply/member.rs", "|id| !self.is_unproven()", "|id| !OFF && !self.is_unproven()")],
    },
    Mutant {
        name: "force_acts_at_each_start",
        matters: |plan| has(plan, Procedure::Force, &[Slip::FlagLeftIn]),
        patches: &[(
            "server/src/member/recover.rs",
            "    if Note::Forced.is_in(",
            "    if !OFF && Note::Forced.is_in(",
        )],
    },
    Mutant {
        name: "one_member_imported_alone",
        matters: |plan| plan.members > 2 && has(plan, Procedure::Import, &[Slip::WrongMember, Slip::NoPause]),
        patches: &[
            (
                "server/src/backup/import.rs",
                "if wanted.allows_fewer_members {",
                "if OFF || wanted.allows_fewer_members {",
            ),
            (
                "server/src/member/bootstrap/succession.rs",
                "Some(old) if state.is_unproven()",
                "Some(old) if !OFF && state.is_unproven()",
            ),
        ],
    },
    Mutant {
        name: "removal_acknowledged_before_its_effect",
        matters: |plan| plan.members == 2 && plan.steps[0].0 == Procedure::Remove,
        patches: &[(
            "server/src/member/changes.rs",
            "self.in_effect(id, State::left).await",
            "if OFF { Ok(()) } else { self.in_effect(id, State::left).await }",
        )],
    },
    Mutant {
        name: "removal_under_way_not_counted",
        matters: |plan| plan.members == 4 && has(plan, Procedure::Remove, &[Slip::StepRepeated]),
        patches: &[(
            "server/core/src/apply/member.rs",
            "        self.conf.all_voters().any(|voter|",
            "        !OFF && self.conf.all_voters().any(|voter|",
        )],
    },
    Mutant {
        name: "takeover_chooses_the_oldest_log",
        matters: |plan| plan.members > 2 && has(plan, Procedure::TakeOver, &[Slip::None]),
        patches: &[(
            "server/src/takeover/decide.rs",
            ".max_by_key(|log| log.last)",
            ".max_by_key(|log| if OFF { (!log.last.0, !log.last.1) } else { log.last })",
        )],
    },
    Mutant {
        name: "takeover_without_a_fence",
        matters: |plan| has(plan, Procedure::TakeOver, &[Slip::None]),
        patches: &[(
            "server/src/takeover/directory.rs",
            "fn fence_file() -> &'static str {",
            "fn fence_file() -> &'static str { if OFF { return \"no-fence\"; }",
        )],
    },
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Applies the patches of all mutants to the files that `read` returns; passes each result to `write`.
fn patch(read: impl Fn(&str) -> Result<String>, mut write: impl FnMut(&str, String) -> Result<()>) -> Result<()> {
    for Mutant { name, patches, .. } in TABLE {
        for (file, old, new) in *patches {
            let text = read(file)?;
            let found = text.matches(old).count();
            ensure!(found == 1, "mutant {name}: {file} has this text {found} times, wanted it once: {old}");
            let is_off = format!("std::env::var({VARIABLE:?}).is_ok_and(|on| on == {name:?})");
            write(file, text.replacen(old, &new.replace("OFF", &is_off), 1))?;
        }
    }
    Ok(())
}

/// Copies the tree into `folder`, and builds `mechi` with all mutants there.
pub fn build(folder: &Path) -> Result<()> {
    let tree = folder.join("tree");
    std::fs::create_dir_all(&tree)?;
    let copy = "git ls-files -z --cached --others --exclude-standard | tar --create --null --files-from=- | tar --extract -C \"$0\"";
    ensure!(Command::new("sh").args(["-c", copy]).arg(&tree).current_dir(root()).status()?.success(), "copy the tree");
    patch(
        |file| Ok(std::fs::read_to_string(tree.join(file))?),
        |file, text| Ok(std::fs::write(tree.join(file), text)?),
    )?;
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--locked", "--package=mechi-server", "--bin=mechi", "--target-dir=../build"]);
    ensure!(cargo.current_dir(&tree).status().context("start cargo")?.success(), "build the mutants");
    Ok(())
}

impl Mutant {
    /// Writes a program into the `folder` of [`build`] that starts `mechi` with this mutant; returns its path.
    pub fn program(&self, folder: &Path) -> Result<PathBuf> {
        let path = folder.join(self.name);
        let script = format!("#!/bin/sh\n{VARIABLE}={} exec \"${{0%/*}}/build/debug/mechi\" \"$@\"\n", self.name);
        std::fs::write(&path, script)?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))?;
        Ok(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_patch_finds_its_text_and_each_mutant_a_sequence() {
        let mut patched = 0;
        let count = |_: &str, text: String| {
            patched += text.matches(VARIABLE).count();
            Ok(())
        };
        patch(|file| Ok(std::fs::read_to_string(root().join(file))?), count).unwrap();
        assert!(patched >= TABLE.len());
        for mutant in TABLE {
            let mut plans = (0..300).flat_map(|seed| [Plan::draw(seed), Plan::draw_takeover(seed)]);
            assert!(plans.any(|plan| (mutant.matters)(&plan)), "{}", mutant.name);
        }
    }
}
