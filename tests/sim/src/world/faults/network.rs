//! Faults of the network. Such a fault counts as effective once a message is sent over an affected link.

use super::schedule::Injection;
use crate::config::options::DelayRange;
use crate::hardware::network::{Degradation, Link};
use crate::recording::event_log::Note;
use crate::tested_core::command::decode;
use crate::tested_core::limits::READ_ROUND_RETRY_MS;
use crate::tested_core::types::entry::EntryKind;
use crate::tested_core::wal::record::Record;
use crate::world::World;
use mechi_harness::rng::Rng;
use mechi_proto::mechipb::command::Request;

/// The messages that an isolated member loses.
#[derive(Clone, Copy)]
enum Direction {
    Incoming,
    Outgoing,
    Both,
}

impl World {
    pub(super) fn inject_isolation(&mut self, fault: &Injection) {
        let direction = match fault.seed % 4 {
            0 => Direction::Incoming,
            1 => Direction::Outgoing,
            _ => Direction::Both,
        };
        self.isolate(fault.target, fault.number, direction);
    }

    /// Isolates a member for so long that it probably needs a snapshot.
    pub(super) fn inject_lag(&mut self, fault: &mut Injection) {
        fault.duration = 4 * self.options.election_us() + 2 * fault.duration;
        self.inject_isolation(fault);
    }

    /// Splits the members into two sides. Bit `n` of the fault's seed chooses the side of member `n`.
    pub(super) fn inject_split(&mut self, fault: &mut Injection) {
        let side = |member: u64| (fault.seed >> member) & 1;
        for link in self.links() {
            if side(link.from) != side(link.to) {
                self.network.cut(link, fault.number);
            }
        }

        fault.victims = self.member_ids().filter(|member| side(*member) == side(fault.target)).collect();
    }

    pub(super) fn inject_holes(&mut self, fault: &Injection) {
        let mut rng = Rng::new(fault.seed);
        for link in self.links() {
            if rng.chance(30) {
                self.network.cut(link, fault.number);
            }
        }
    }

    pub(super) fn inject_bad_links(&mut self, fault: &Injection) {
        let mut rng = Rng::new(fault.seed);
        let loss_per_mille = rng.below(500);
        let delay = DelayRange { min: 0, max: rng.below(self.options.election_us()) };

        for link in self.links() {
            if rng.chance(60) {
                self.network.degrade(link, fault.number, Degradation { loss_per_mille, delay });
            }
        }
    }

    /// Delays all messages to a member for so long that it repeats a read before the answer arrives.
    pub(super) fn inject_late_messages(&mut self, fault: &mut Injection) {
        let election_timeout = self.options.election_us();
        fault.duration = 4 * election_timeout + 2 * fault.duration;

        let delay = (READ_ROUND_RETRY_MS * 1_000).max(election_timeout / 2) + fault.seed % (election_timeout / 2);
        let degradation = Degradation { loss_per_mille: 0, delay: DelayRange { min: delay, max: delay } };
        for peer in self.peers_of(fault.target) {
            self.network.degrade(Link { from: peer, to: fault.target }, fault.number, degradation);
        }
    }

    /// Prepares an ambush: a fault that waits until a leader expires a lease, and then isolates that leader.
    pub(super) fn inject_ambush(&mut self, fault: &mut Injection) {
        fault.duration += 4 * self.options.election_us();
        fault.victims.clear();
        self.faults.ambush = Some(fault.number);
    }

    /// Isolates a member that is about to persist the expiry of a lease, if an `Ambush` fault is waiting for that.
    ///
    /// The member is isolated before the entry reaches a peer, and clients renew the lease at the next leader. The
    /// outdated expiry must not end the lease later.
    pub(in crate::world) fn inject_isolation_on_lease_expiry(&mut self, member: u64, records: &[Record]) {
        let Some(fault) = self.faults.ambush else { return };
        let Some(lease) = records.iter().find_map(|record| lease_expired_by(member, record)) else { return };

        self.faults.ambush = None;
        self.faults.mark_effective(fault);
        self.log.note(self.now, Note::Ambushed, &[fault, member], || {
            format!("fault {fault} cuts {member} off: lease {lease}")
        });

        self.isolate(member, fault, Direction::Both);
        self.queue.drop_messages_from(member);
        self.workload.favour_lease(lease);
    }

    fn isolate(&mut self, member: u64, fault: u64, direction: Direction) {
        for peer in self.peers_of(member) {
            if matches!(direction, Direction::Outgoing | Direction::Both) {
                self.network.cut(Link { from: member, to: peer }, fault);
            }
            if matches!(direction, Direction::Incoming | Direction::Both) {
                self.network.cut(Link { from: peer, to: member }, fault);
            }
        }
    }

    fn links(&self) -> Vec<Link> {
        let links_from = |from| self.peers_of(from).into_iter().map(move |to| Link { from, to });
        self.member_ids().flat_map(links_from).collect()
    }
}

/// The lease whose expiry `member` proposes in this record.
fn lease_expired_by(member: u64, record: &Record) -> Option<i64> {
    let Record::Entry(entry) = record else { return None };
    if entry.kind != EntryKind::Normal || entry.data.is_empty() {
        return None;
    }

    let batch = decode(&entry.data).ok().filter(|batch| batch.member == member)?;
    batch.commands.iter().find_map(|command| match &command.request {
        Some(Request::LeaseExpire(expiry)) => Some(expiry.id),
        _ => None,
    })
}
