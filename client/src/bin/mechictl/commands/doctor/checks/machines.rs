//! The members' machines: slow disks, damaged files, clocks, memory and file descriptors.

use super::super::limits::{CLOCK_OFFSET_SECONDS_MAX, NEARLY_FULL_RATIO, SLOW_FSYNC_SECONDS};
use crate::finding::{Check, Finding, age};
use crate::printers::humanize::bytes;
use crate::survey::Survey;
use crate::survey::visit::Visit;

pub(super) fn check(survey: &Survey) -> Vec<Finding> {
    let mut findings = clocks(survey);
    for visit in survey.answering() {
        findings.extend(slow_disk(survey, visit));
        findings.extend(damage(survey, visit));
        findings.extend(memory(survey, visit));
        findings.extend(file_descriptors(survey, visit));
    }
    findings
}

/// Describes the evidence that a member's disk is slow; `None` if there is no such evidence.
fn slowness(visit: &Visit) -> Option<String> {
    if let Some(mean) = mean_fsync_seconds(visit).filter(|mean| *mean >= SLOW_FSYNC_SECONDS) {
        return Some(format!("its fsyncs take {:.0} ms", mean * 1000.0));
    }

    let was_slow = visit.samples("mechi_wal_disk_slow").next().is_some_and(|gauge| gauge.value > 0.0);
    was_slow.then(|| "a write or fsync has taken 250 ms or more within the last 10 s".to_owned())
}

pub(super) fn slow_disk(survey: &Survey, visit: &Visit) -> Option<Finding> {
    let symptom = slowness(visit)?;

    let machine = [survey.name_at(visit)];
    let mut text = format!("the disk of {} is slow: {symptom}", machine[0]);
    if let Some(gauge) = visit.samples("mechi_wal_disk_slow").next() {
        text.push_str(&format!(". It is device {}, with {}", gauge.label("device"), gauge.label("dir")));
    }

    let mut finding = Finding::critical(Check::SlowDisk, text);
    let faster = survey.answering().into_iter().filter(|other| slowness(other).is_none()).count();
    if faster > survey.answering().len() / 2 {
        finding =
            finding.advise(format!("Take {} out of your clients' endpoints, since its clients wait", visit.url()));
    }
    let finding = finding
        .advise_on(&machine, "See what else loads the disk, and stop that")
        .advise("If nothing does, move the WAL to a faster disk, or replace the member");
    Some(finding)
}

/// The mean duration of the fsyncs between our two readings of the member's metrics; `None` if there were no fsyncs.
fn mean_fsync_seconds(visit: &Visit) -> Option<f64> {
    let growth = |name: &str| Some(visit.later_metrics.as_ref()?.value(name)? - visit.metric(name)?);
    let count = growth("etcd_disk_wal_fsync_duration_seconds_count").filter(|count| *count > 0.0)?;
    Some(growth("etcd_disk_wal_fsync_duration_seconds_sum")? / count)
}

fn damage(survey: &Survey, visit: &Visit) -> Option<Finding> {
    let machine = [survey.name_at(visit)];
    let name = &machine[0];

    if visit.metric("mechi_unrepaired_files") > Some(0.0) {
        let text = format!("{name} has a damaged file that it has not repaired yet, and may not start again");
        let finding = Finding::critical(Check::UnrepairedFile, text)
            .advise("Do not restart it")
            .advise_on(&machine, "Its log says what the repair needs, such as disk space");
        return Some(finding);
    }

    let repaired = visit.metric("mechi_repaired_from_peers_timestamp_seconds").filter(|time| *time > 0.0)?;
    let text =
        format!("{name} was damaged, and repaired itself from its peers {} ago", age(visit.clock_seconds() - repaired));
    let finding = Finding::warning(Check::DamagedFile, text)
        .advise_on(&machine, "Check the disk, the kernel's log, and what else writes to the data directory")
        .advise("Then delete member/damaged in the data directory");
    Some(finding)
}

fn memory(survey: &Survey, visit: &Visit) -> Option<Finding> {
    let ratio = visit.metric("mechi_memory_used_ratio").filter(|ratio| *ratio >= NEARLY_FULL_RATIO)?;

    let machine = [survey.name_at(visit)];
    let mut text = format!(
        "the container or machine of {} has used {:.0} % of its memory, and is killed at 100 %",
        machine[0],
        ratio * 100.0
    );
    let resident: f64 = visit.samples("mechi_memory_bytes").map(|part| part.value).sum();
    if let Some(largest) = visit.samples("mechi_memory_bytes").max_by(|one, other| one.value.total_cmp(&other.value)) {
        let (all, part) = (bytes(resident as u64), bytes(largest.value as u64));
        text.push_str(&format!(". The member has {all}, of which {part} is `{}`", largest.label("part")));
    }

    let finding = Finding::warning(Check::Memory, text)
        .advise_on(&machine, "Give it more memory, or move other programs out of its container")
        .advise("The index shrinks with fewer keys, and with a compaction of the history");
    Some(finding)
}

fn file_descriptors(survey: &Survey, visit: &Visit) -> Option<Finding> {
    let open = visit.metric("process_open_fds")?;
    let limit = visit.metric("process_max_fds").filter(|limit| *limit > 0.0 && open / limit > NEARLY_FULL_RATIO)?;

    let text = format!("{} uses {open} of its {limit} file descriptors", survey.name_at(visit));
    let advice = "Look for a client that leaks connections, or raise the limit on open files";
    Some(Finding::warning(Check::FileDescriptors, text).advise(advice))
}

fn clocks(survey: &Survey) -> Vec<Finding> {
    let mut offsets = Vec::new();
    for visit in survey.answering() {
        if let Some(offset) = visit.clock_offset_seconds() {
            offsets.push((survey.name_at(visit), offset));
        }
    }
    let median = median_offset(offsets.iter().map(|(_, offset)| *offset));
    let difference = |offset: f64| {
        let direction = if offset > median { "ahead of" } else { "behind" };
        ((offset - median).abs() > CLOCK_OFFSET_SECONDS_MAX)
            .then(|| format!("{} {direction}", age((offset - median).abs())))
    };

    let mut findings = Vec::new();
    for (name, offset) in &offsets {
        let Some(difference) = difference(*offset) else { continue };
        let others = if offsets.len() == 1 { "this machine's" } else { "the others" };
        let text = format!("the clock of {name} is {difference} {others}, so it dates changes wrongly");
        findings
            .push(Finding::warning(Check::Clock, text).advise_on(std::slice::from_ref(name), "Synchronize the clock"));
    }
    if let Some(difference) = difference(0.0) {
        let text = format!("this machine's clock is {difference} the members' clocks, so `undo --to 10m` would miss");
        findings.push(Finding::warning(Check::Clock, text).advise("Synchronize it, or else the members'"));
    }
    findings
}

/// The median clock offset of the members and of this machine, whose offset is 0. Of two middle values, it takes the
/// one closer to this machine's clock.
fn median_offset(of_members: impl Iterator<Item = f64>) -> f64 {
    let mut offsets: Vec<f64> = of_members.chain([0.0]).collect();
    offsets.sort_by(f64::total_cmp);

    let lower = offsets[(offsets.len() - 1) / 2];
    let upper = offsets[offsets.len() / 2];
    if lower.abs() < upper.abs() { lower } else { upper }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_majority_of_the_clocks_is_taken_for_right() {
        let median = |offsets: &[f64]| median_offset(offsets.iter().copied());
        assert_eq!(median(&[0.0, -90.0, 0.0]), 0.0);
        assert_eq!(median(&[60.0, 60.0, 60.0]), 60.0);
        assert_eq!(median(&[60.0]), 0.0);
        assert_eq!(median(&[]), 0.0);
    }
}
