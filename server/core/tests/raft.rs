//! Raft between several members: readable scripts, failovers and lingering. The simulator has the random runs.
#![allow(missing_docs)]

mod raft_net;
mod raft_room;

use goldenscript::{Command, Context, Runner};
use mechi_core::input::Fill;
use mechi_core::limits::{GATHER_BYTES_MAX, LINGER_MS};
use mechi_core::membership::Step;
use mechi_core::types::MemberId;
use raft_net::Net;
use std::error::Error;
use std::path::Path;

#[derive(Default)]
struct Script {
    net: Option<Net>,
}

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        let mut args = command.consume_args();
        let mut number = || args.next_pos().map(str::parse::<u64>).transpose();
        if command.name == "cluster" {
            self.net = Some(Net::new(number()?.ok_or("cluster COUNT")?, 7));
            return Ok(String::new());
        }
        let net = self.net.as_mut().ok_or("begin with: cluster COUNT")?;
        match command.name.as_str() {
            "quiet" => net.verbose = false,
            "verbose" => net.verbose = true,
            "tick" => net.tick(number()?.unwrap_or(1), number()?),
            "settle" => {
                net.settle();
            }
            "put" => {
                let member = number()?.ok_or("put MEMBER [COUNT]")?;
                let ids: Vec<String> = (0..number()?.unwrap_or(1)).map(|_| net.put(member, 0).to_string()).collect();
                return Ok(format!("command {}\n", ids.join(" ")));
            }
            "put-large" => {
                let id = net.put(number()?.ok_or("put-large MEMBER")?, GATHER_BYTES_MAX);
                return Ok(format!("command {id}\n"));
            }
            // "configure 1 promote 3 learn 2": both in one change, asked of member 1.
            "configure" => {
                let member = args
                    .next_pos()
                    .map(str::parse)
                    .transpose()?
                    .ok_or("configure MEMBER [promote|learn|remove ID]...")?;
                let mut steps = Vec::new();
                while let Some(step) = args.next_pos() {
                    let id = MemberId(args.next_pos().map(str::parse).transpose()?.ok_or("promote|learn|remove ID")?);
                    steps.push(match step {
                        "promote" => Step::Promote(id),
                        "learn" => Step::Learn(id),
                        "remove" => Step::Remove(id),
                        other => return Err(format!("unknown step {other}").into()),
                    });
                }
                let id = net.configure(member, steps);
                args.reject_next()?;
                return Ok(format!("change {id}\n"));
            }
            "read" => return Ok(format!("read {}\n", net.read(number()?.ok_or("read MEMBER")?))),
            "persist" => {
                let member = number()?.ok_or("persist MEMBER [COUNT]")?;
                net.persist(member, number()?.map_or(usize::MAX, |count| count as usize));
            }
            "apply" => {
                net.apply(number()?.ok_or("apply MEMBER")?);
            }
            "deliver" => {
                net.deliver();
            }
            "run" => net.run(),
            // Lets time pass tick by tick; all messages are delivered in between.
            "pass" => {
                for _ in 0..number()?.ok_or("pass TICKS")? {
                    net.tick(1, None);
                    net.run();
                }
            }
            // Kills a member; the others see its connections break.
            "lose" => net.lose(number()?.ok_or("lose MEMBER")?),
            "reset" => net.reset(number()?.ok_or("reset MEMBER PEER")?, number()?.ok_or("reset MEMBER PEER")?),
            "wait" => net.wait(number()?.ok_or("wait MS")?),
            "stall" => net.stall(number()?.ok_or("stall MEMBER")?, true),
            "unstall" => net.stall(number()?.ok_or("unstall MEMBER")?, false),
            "spoil-forwards" => net.spoil(args.next_pos().ok_or("spoil-forwards author|end|number|command|key")?)?,
            "drop-forwards" => net.forwarded.clear(),
            "double-forwards" => {
                let again = net.forwarded.clone();
                net.forwarded.extend(again);
            }
            // Puts of 1 MiB each, one after the other; prints only how many.
            "load" => {
                let (member, count) = (number()?.ok_or("load MEMBER COUNT")?, number()?.ok_or("load MEMBER COUNT")?);
                for _ in 0..count {
                    net.put(member, 1 << 20);
                    net.run();
                }
                net.take_text();
            }
            "snapshot" => {
                let member = number()?.ok_or("snapshot MEMBER INDEX TERM")?;
                net.snapshot_made(member, number()?.ok_or("INDEX")?, number()?.ok_or("TERM")?);
            }
            "install" => {
                let member = number()?.ok_or("install MEMBER INDEX TERM")?;
                net.install(member, number()?.ok_or("INDEX")?, number()?.ok_or("TERM")?);
            }
            "sent" => net.snapshot_sent(number()?.ok_or("sent MEMBER TO")?, number()?.ok_or("TO")?, true),
            "failed" => net.snapshot_sent(number()?.ok_or("failed MEMBER TO")?, number()?.ok_or("TO")?, false),
            "transfer" => net.transfer(number()?.ok_or("transfer FROM TO")?, number()?.ok_or("transfer FROM TO")?),
            "isolate" => net.isolate(number()?.ok_or("isolate MEMBER")?),
            "heal" => net.heal(),
            "keep" => net.keep(number()?.ok_or("keep MEMBER")?),
            "put-back" => net.put_back(number()?.ok_or("put-back MEMBER")?),
            "avoid" => net.restart_avoiding(number()?.ok_or("avoid MEMBER")?, true),
            "stop-avoiding" => net.restart_avoiding(number()?.ok_or("stop-avoiding MEMBER")?, false),
            "make-room" => net.set_fill(number()?.ok_or("make-room MEMBER")?, Fill::Roomy),
            "short" => net.set_fill(number()?.ok_or("short MEMBER")?, Fill::Short),
            "full" => net.set_fill(number()?.ok_or("full MEMBER")?, Fill::Full),
            "outgrown" => net.set_fill(number()?.ok_or("outgrown MEMBER")?, Fill::Outgrown),
            "crash" => net.crash(number()?.ok_or("crash MEMBER")?),
            other => return Err(format!("unknown command {other}").into()),
        }
        args.reject_next()?;
        Ok(net.take_text())
    }
}

#[test]
fn scripts() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("testscripts/raft");
    let mut files: Vec<_> = std::fs::read_dir(folder).unwrap().map(|file| file.unwrap().path()).collect();
    files.sort();
    assert!(!files.is_empty());
    for file in files {
        goldenscript::run(&mut Script::default(), file).unwrap();
    }
}

/// Kills the leader, which all others see at once. Returns the members that campaigned, and the milliseconds until one
/// of them led.
fn fail_over(members: u64, seed: u64) -> (Vec<String>, u64) {
    let mut net = Net::new(members, seed);
    for _ in 0..60 {
        net.tick(1, None);
        net.run();
    }
    let led = net.take_text();
    let leader = led.lines().rev().find_map(|line| line.split_once(": role Leader")).expect("somebody leads").0;
    let leader = leader.parse().expect("a member's id");
    net.verbose = false;
    net.lose(leader);
    let (mut campaigns, mut waited) = (Vec::new(), 0);
    while waited < 1_000 {
        net.wait(1);
        waited += 1;
        let text = net.take_text();
        let begun = text.lines().filter(|line| line.contains(": role Candidate"));
        campaigns.extend(begun.map(str::to_owned));
        if text.contains(": role Leader") {
            break;
        }
    }
    // No member campaigns afterwards.
    net.wait(400);
    let text = net.take_text();
    campaigns.extend(text.lines().filter(|line| line.contains("Candidate")).map(str::to_owned));
    (campaigns, waited)
}

#[test]
fn a_leaderless_majority_elects_before_the_election_timeout_and_a_late_member_deposes_no_one() {
    for seed in 1..=3 {
        let (mut net, late) = (Net::new(3, seed), seed);
        net.isolate(late);
        (1..=3).filter(|id| *id != late).for_each(|id| net.leaderless(id));
        net.wait(150);
        assert!(net.take_text().contains(": role Leader"), "seed {seed}");
        net.heal();
        net.leaderless(late);
        net.wait(2_000);
        let text = net.take_text();
        assert!(text.contains(&format!("{late}: apply ")) && !text.contains(": role Candidate"), "{text}");
    }
}

#[test]
fn a_killed_leader_is_replaced_by_one_election_at_once() {
    for members in [3, 5] {
        for seed in 1..=50 {
            let (campaigns, waited) = fail_over(members, seed);
            assert_eq!(campaigns.len(), 1, "{members} members, seed {seed}: {campaigns:?}");
            assert!(waited < 50, "{members} members, seed {seed}: no leader for {waited} ms");
        }
    }
}

/// Three lingering members, with their leader and one follower. Time passes only in [`Net::wait`].
fn lingering() -> (Net, u64, u64) {
    let mut net = Net::lingering(3, 1, LINGER_MS);
    for _ in 0..60 {
        net.tick(1, None);
        net.run();
    }
    let led = net.take_text();
    let leader = led.lines().rev().find_map(|line| line.split_once(": role Leader")).expect("a member leads").0;
    let leader: u64 = leader.parse().expect("a member's id");
    // Away from the next heartbeat, which also tells the commit index.
    net.wait(10);
    (net, leader, leader % 3 + 1)
}

/// Proposes puts at a member, and returns how many entries the member `seen_by` then applies without any time passing.
fn applies(net: &mut Net, at: u64, puts: usize, seen_by: u64) -> u64 {
    let before = net.members[&seen_by].applied;
    (0..puts).for_each(|_| _ = net.put(at, 1));
    net.run();
    net.members[&seen_by].applied - before
}

#[test]
fn a_single_client_never_waits_and_followers_learn_its_last_commit_within_the_linger_time() {
    let (mut net, leader, follower) = lingering();
    assert_eq!(applies(&mut net, leader, 1, follower), 1, "the commit of a write after a pause is told at once");
    assert!((0..5).all(|_| applies(&mut net, leader, 1, leader) == 1));
    assert_eq!(net.members[&follower].applied + 1, net.members[&leader].applied, "each entry carried a commit");
    net.wait(LINGER_MS);
    net.run();
    assert_eq!(net.members[&follower].applied, net.members[&leader].applied);
    assert!((0..5).all(|_| applies(&mut net, follower, 1, follower) == 1));
}

#[test]
fn a_leader_lingers_for_its_many_clients_until_most_are_back_or_the_time_is_over() {
    let (mut net, leader, follower) = lingering();
    assert_eq!(applies(&mut net, leader, 16, leader), 1);
    assert_eq!(applies(&mut net, leader, 6, leader), 0);
    assert_eq!(applies(&mut net, follower, 6, follower), 2, "the leader's batch, and the forwarded one");
    assert_eq!(applies(&mut net, leader, 1, leader), 0);
    net.wait(LINGER_MS);
    assert_eq!(applies(&mut net, leader, 0, leader), 1);
}
