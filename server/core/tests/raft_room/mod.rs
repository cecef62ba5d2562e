//! Bursts of puts into three members with small disks, while leaders change and reports of room come late.

use crate::raft_net::Net;
use mechi_core::input::{Fill, Room};
use proptest::prelude::*;
use std::collections::BTreeMap;

const MEMBERS: [u64; 3] = [1, 2, 3];
const VALUE_BYTES: usize = 10_000;

/// The most that a batch adds to the size of its commands.
const BATCH_HEADER_BYTES: u64 = 100;

/// The step of each member's budget.
const STEP_BYTES: u64 = 30_000;

#[derive(Clone, Copy, Debug)]
enum Event {
    Puts {
        member: u64,
        count: usize,
    },
    /// A tick, whose messages stay in flight.
    Tick,
    /// One hop of the messages in flight.
    Deliver,
    Persist(u64),
    Apply(u64),
    /// Everything happens that takes no time.
    Run,
    /// A keeper measures its disk.
    Measure(u64),
    /// The last measurement of a keeper reaches its member.
    Report(u64),
    /// Whichever member leads hands over to this one.
    HandOver(u64),
    /// A member gets no message for so many ticks.
    Isolate {
        member: u64,
        ticks: u64,
    },
}

fn event() -> impl Strategy<Value = Event> {
    let member = || 1..=3u64;
    prop_oneof![
        4 => (member(), 1..20usize).prop_map(|(member, count)| Event::Puts { member, count }),
        4 => Just(Event::Tick),
        6 => Just(Event::Deliver),
        4 => member().prop_map(Event::Persist),
        2 => member().prop_map(Event::Apply),
        2 => Just(Event::Run),
        2 => member().prop_map(Event::Measure),
        3 => member().prop_map(Event::Report),
        2 => member().prop_map(Event::HandOver),
        1 => (member(), 1..25u64).prop_map(|(member, ticks)| Event::Isolate { member, ticks }),
    ]
}

/// A cluster whose keepers free nothing.
struct Site {
    net: Net,
    /// The bytes of entries that each member's disk takes in all.
    capacities: BTreeMap<u64, u64>,
    /// The measurements that have not reached their members.
    measured: BTreeMap<u64, Room>,
}

impl Site {
    fn start(capacities: [u64; 3]) -> Self {
        let capacities = MEMBERS.into_iter().zip(capacities).collect();
        let mut site = Self { net: Net::new(3, 7), capacities, measured: BTreeMap::new() };
        site.net.verbose = false;
        site.pass(20);
        site
    }

    fn act(&mut self, event: Event) {
        match event {
            Event::Puts { member, count } => {
                for _ in 0..count {
                    self.net.put(member, VALUE_BYTES);
                }
            }
            Event::Tick => self.net.tick(1, None),
            Event::Deliver => drop(self.net.deliver()),
            Event::Persist(member) => drop(self.net.persist(member, usize::MAX)),
            Event::Apply(member) => drop(self.net.apply(member)),
            Event::Run => self.net.run(),
            Event::Measure(member) => self.measure(member),
            Event::Report(member) => self.report(member),
            Event::HandOver(successor) => {
                for member in MEMBERS {
                    self.net.transfer(member, successor);
                }
            }
            Event::Isolate { member, ticks } => {
                self.net.isolate(member);
                self.pass(ticks);
                self.net.heal();
            }
        }
        self.net.settle();
    }

    /// Lets time pass, with punctual keepers.
    fn pass(&mut self, ticks: u64) {
        for _ in 0..ticks {
            for member in MEMBERS {
                self.measure(member);
                self.report(member);
            }
            self.net.tick(1, None);
            self.net.run();
        }
    }

    fn measure(&mut self, member: u64) {
        let state = &self.net.members[&member];
        let left = self.capacities[&member].checked_sub(state.applied_bytes);
        let fill = if left.is_some() { Fill::Roomy } else { Fill::Short };
        let room = Room { writable: left.unwrap_or(0) + STEP_BYTES, step: STEP_BYTES, fill, applied: state.applied };
        self.measured.insert(member, room);
    }

    fn report(&mut self, member: u64) {
        if let Some(room) = self.measured.remove(&member) {
            self.net.report_room(member, room);
        }
    }

    /// Checks that each entry is small, and begins at most a step beyond the capacity of its leader.
    fn check_logs(&self) -> Result<(), TestCaseError> {
        let entry_bytes_max = STEP_BYTES + BATCH_HEADER_BYTES;
        for member in MEMBERS {
            let mut offset = 0;
            for entry in self.net.durable_log(member).iter().filter(|entry| !entry.data.is_empty()) {
                let room = self.capacities[&self.net.leaders[&entry.term]] + STEP_BYTES;
                let bytes = entry.data.len() as u64;
                prop_assert!(offset < room, "entry {} begins at {offset}, beyond the room of {room}", entry.index);
                prop_assert!(bytes <= entry_bytes_max, "entry {} has {bytes} bytes", entry.index);
                offset += bytes;
            }
        }
        Ok(())
    }
}

proptest! {
    #[test]
    fn only_the_last_entry_exceeds_the_room_of_its_leader(
        capacities in prop::array::uniform3(20_000..400_000u64),
        events in prop::collection::vec(event(), 1..120),
    ) {
        let mut site = Site::start(capacities);
        for event in events {
            site.act(event);
            site.check_logs()?;
        }

        // The leader also uses the room that it has.
        for member in MEMBERS.into_iter().cycle().take(60) {
            site.act(Event::Puts { member, count: 1 });
            site.pass(5);
        }
        site.check_logs()?;

        let applied_bytes = site.net.members.values().map(|member| member.applied_bytes).max();
        prop_assert!(applied_bytes >= capacities.into_iter().min(), "only {applied_bytes:?} bytes were applied");
    }
}
