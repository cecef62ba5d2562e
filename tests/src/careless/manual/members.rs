//! The scripts that change the members, or lose some.

use crate::careless::operator::Operator;
use crate::careless::site::MUST_MAX;
use anyhow::{Context, Result};
use mechi_harness::{files, wait};
use std::os::unix::fs::FileExt;

const PAGE_BYTES: usize = 4096;

/// Starts an empty machine with the variables that a command has `printed`.
fn start_as_printed(operator: &mut Operator, n: usize, printed: &str) -> Result<()> {
    operator.wipe(n)?;
    operator.site.take_printed_flags(n, printed);
    operator.site.start(n)?;
    operator.site.must_serve(n)
}

fn add_machine(operator: &mut Operator, via: usize, new: usize) -> Result<()> {
    let (name, url) = (operator.new_name(), operator.site.peer_url(new));
    let printed = operator.run("members.md#add-a-member", via, &[("m4", &name), ("https://10.0.0.4:2380", &url)])?;
    operator.site.machines[new].name = name;
    start_as_printed(operator, new, &printed)
}

pub(super) fn add(operator: &mut Operator) -> Result<()> {
    let (via, new) = (operator.any(), operator.others()[0]);
    add_machine(operator, via, new)
}

pub(super) fn replace(operator: &mut Operator) -> Result<()> {
    let [lost, via] = operator.some()?;
    operator.wipe(lost)?;
    let name = operator.site.machines[lost].name.clone();
    let printed = operator.run("members.md#replace-a-member", via, &[("m2", &name)])?;
    start_as_printed(operator, lost, &printed)
}

pub(super) fn remove(operator: &mut Operator) -> Result<()> {
    let [gone, via] = operator.some()?;
    remove_member(operator, via, gone, &operator.id(gone))
}

fn remove_member(operator: &mut Operator, via: usize, gone: usize, id: &str) -> Result<()> {
    operator.run("members.md#remove-a-member", via, &[("8c75825b744e8fe5", id)])?;
    operator.site.must_end(gone).map(drop)
}

/// A machine joins with a token, and is removed again: its certificates are not where the other scripts expect them.
pub(super) fn join(operator: &mut Operator) -> Result<()> {
    const SECTION: &str = "members.md#join-a-machine";
    let (via, new) = (operator.any(), operator.others()[0]);
    let key = format!("--ca-key-file={}", operator.site.path("certs/ca/members-ca.key").display());
    operator.site.machines[via].flags.push(key.clone());
    operator.restart_unit(via)?;
    let printed = operator.run_some(SECTION, ..1, via, &[])?;
    let token = printed.split_whitespace().find(|word| word.starts_with("mechi1.")).context("no token")?;
    operator.wipe(new)?;
    let values = [("https://10.0.0.1:2380", &*operator.site.peer_url(via)), ("mechi1.…", token)];
    let mut arguments = operator.arguments(SECTION, 1, new, &values)?;
    let (name, machine) = (operator.new_name(), &operator.site.machines[new]);
    arguments
        .extend([format!("--name={name}"), format!("--initial-advertise-peer-urls={}", machine.server.peer_url())]);
    arguments.extend(machine.server.url_flags());
    operator.site.machines[new].name = name;
    operator.site.start_with(new, arguments)?;
    operator.site.must_serve(new)?;
    operator.judge.check_quorum(&operator.site)?;
    operator.members = operator.site.members(via)?;
    remove_member(operator, via, new, &operator.id(new))?;
    operator.wipe(new)?;
    operator.site.machines[via].flags.retain(|flag| *flag != key);
    operator.restart_unit(via)
}

pub(super) fn recover(operator: &mut Operator) -> Result<()> {
    let old = operator.shuffled(operator.machines());
    let (left, lost) = old.split_at(old.len() / 2);
    lost.iter().try_for_each(|n| operator.wipe(*n))?;
    left.iter().try_for_each(|n| operator.site.stop(*n))?;
    let mut ends = Vec::new();
    for n in left {
        operator.run_some("recovery.md", ..1, *n, &[("mechi", "as_member mechi")])?;
        let printed = operator.run_some("recovery.md", 1.., *n, &[])?;
        let number = |after: &str| printed.split_once(after)?.1.split([',', ';']).next()?.parse::<u64>().ok();
        ends.push((number("at term ").zip(number(", entry ")).context("no term and index")?, *n));
    }
    let (_, newest) = ends.into_iter().max().context("no member is left")?;
    let recovery = format!("mechi recover --new-cluster {}", operator.site.lost_flag());
    operator.run_some("recovery.md", 1.., newest, &[("mechi recover", &recovery)])?;
    operator.judge.announce_recovery(newest);
    operator.site.start(newest)?;
    operator.judge.check_quorum(&operator.site)?;
    old.iter().filter(|n| **n != newest).try_for_each(|n| add_machine(operator, newest, *n))
}

/// While one follower is down, the others lose power, and the second follower's disk loses the end of its WAL. The
/// leader returns last.
pub(super) fn lose_pages(operator: &mut Operator) -> Result<()> {
    let leader = operator.site.leader(operator.machines()[0])?;
    let followers = operator.shuffled(operator.machines().into_iter().filter(|n| *n != leader).collect());
    let (behind, damaged, load) = (followers[0], followers[1], operator.judge.load.clone().context("no clients")?);
    operator.site.stop(behind)?;
    load.rush(true);
    let writes = load.writes();
    wait::blocking_within(MUST_MAX, || load.writes() > writes + 100).context("O9: two of three accept no writes")?;
    [damaged, leader].iter().try_for_each(|n| operator.site.kill(*n))?;
    load.rush(false);
    let segments = files::named(&operator.site.seen(&operator.site.wal_dir(damaged)), ".wal");
    let segment = segments.last().context("no segment")?;
    let end = std::fs::read(segment)?.iter().rposition(|byte| *byte != 0).context("an empty segment")?;
    let lost = (end / PAGE_BYTES).saturating_sub(operator.rng.below(8) as usize) * PAGE_BYTES..end + 1;
    operator.site.note(format!("zero {lost:?} of {}", segment.display()));
    std::fs::File::options().write(true).open(segment)?.write_all_at(&vec![0; lost.len()], lost.start as u64)?;
    operator.try_start(&followers)?;
    operator.site.start(leader)?;
    operator.site.must_serve(leader)?;

    // Its unit starts it again if it has given up. A repair copies all data, and may rebuild the database twice, so it
    // can take much longer than a start.
    let serves = || operator.site.start(damaged).and_then(|()| operator.site.must_serve(damaged));
    wait::blocking_within(wait::SOON, serves).context("O9: the damaged member is not repaired")
}

pub(super) fn lose_identity(operator: &mut Operator) -> Result<()> {
    let [lost, via] = operator.some()?;
    operator.site.kill(lost)?;
    std::fs::remove_file(operator.site.seen(&operator.site.data_dir(lost)).join("member/identity"))?;
    operator.run("failed-start.md", lost, &[])?;
    let name = operator.site.machines[lost].name.clone();
    let printed = operator.run("damage.md#if-the-others-have-a-quorum", via, &[("ID", &name)])?;
    start_as_printed(operator, lost, &printed)
}
