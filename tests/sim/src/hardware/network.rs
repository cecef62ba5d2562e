//! The network between members: it loses, delays, repeats and reorders messages, and cuts links in one or both
//! directions.

use crate::config::options::{DelayRange, Options};
use mechi_harness::rng::Rng;
use std::collections::{BTreeMap, BTreeSet};

/// All links. Faults may overlap, so a link lists the faults that affect it by their numbers.
#[derive(Debug)]
pub(crate) struct Network {
    rng: Rng,
    latency: DelayRange,
    loss_per_mille: u64,
    duplicates_per_mille: u64,
    reordered_per_mille: u64,
    cuts: BTreeMap<Link, BTreeSet<u64>>,
    degradations: BTreeMap<Link, BTreeMap<u64, Degradation>>,
    /// For each link, the arrival time of the last in-order message. Later in-order messages must not arrive earlier.
    last_arrivals: BTreeMap<Link, u64>,
}

/// One direction between two members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Link {
    pub(crate) from: u64,
    pub(crate) to: u64,
}

/// The loss and the delay that a fault adds to a link.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Degradation {
    pub(crate) loss_per_mille: u64,
    pub(crate) delay: DelayRange,
}

/// The fate of a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Delivery {
    /// When the copies of the message arrive; empty if it is lost.
    pub(crate) arrivals: Vec<u64>,
    /// The fault that affected the message.
    pub(crate) fault: Option<u64>,
}

impl Network {
    /// A network that has only the background faults of the options.
    pub(crate) fn new(options: &Options, rng: Rng) -> Self {
        Self {
            rng,
            latency: options.latency,
            loss_per_mille: options.loss_per_mille,
            duplicates_per_mille: options.duplicates_per_mille,
            reordered_per_mille: options.reordered_per_mille,
            cuts: BTreeMap::new(),
            degradations: BTreeMap::new(),
            last_arrivals: BTreeMap::new(),
        }
    }

    /// Draws the fate of a message.
    pub(crate) fn send(&mut self, now: u64, link: Link) -> Delivery {
        // Every message takes five draws, so that a fault does not shift the draws of later messages.
        let is_lost = self.rng.below(1_000) < self.loss_per_mille;
        let is_duplicated = self.rng.below(1_000) < self.duplicates_per_mille;
        let may_overtake = self.rng.below(1_000) < self.reordered_per_mille;
        let mut message_rng = Rng::new(self.rng.next_u64());
        let duplicate_delay = self.rng.below(4 * self.latency.max + 1);

        if let Some(fault) = self.cuts.get(&link).and_then(BTreeSet::first) {
            return Delivery { arrivals: Vec::new(), fault: Some(*fault) };
        }

        let mut delivery = Delivery::default();
        let mut extra_delay = 0;
        for (fault, degradation) in self.degradations.get(&link).into_iter().flatten() {
            delivery.fault = Some(*fault);
            if message_rng.below(1_000) < degradation.loss_per_mille {
                return delivery;
            }
            extra_delay += degradation.delay.draw(&mut message_rng);
        }
        if is_lost {
            return delivery;
        }

        let mut arrival = now + self.latency.draw(&mut message_rng) + extra_delay;
        if !may_overtake {
            let last_arrival = self.last_arrivals.entry(link).or_default();
            arrival = arrival.max(*last_arrival);
            *last_arrival = arrival;
        }

        delivery.arrivals.push(arrival);
        if is_duplicated {
            delivery.arrivals.push(arrival + duplicate_delay);
        }
        delivery
    }

    /// Draws the latency of traffic that is never lost, such as a client's request.
    pub(crate) fn draw_latency(&mut self) -> u64 {
        self.latency.draw(&mut self.rng)
    }

    pub(crate) fn is_cut(&self, link: Link) -> bool {
        self.cuts.contains_key(&link)
    }

    /// Whether two members reach each other in both directions.
    pub(crate) fn connects(&self, one: u64, other: u64) -> bool {
        !self.is_cut(Link { from: one, to: other }) && !self.is_cut(Link { from: other, to: one })
    }

    /// Whether no link is cut or degraded.
    pub(crate) fn is_healthy(&self) -> bool {
        self.cuts.is_empty() && self.degradations.is_empty()
    }

    /// Cuts a link until the fault ends.
    pub(crate) fn cut(&mut self, link: Link, fault: u64) {
        self.cuts.entry(link).or_default().insert(fault);
    }

    /// Degrades a link until the fault ends.
    pub(crate) fn degrade(&mut self, link: Link, fault: u64, degradation: Degradation) {
        self.degradations.entry(link).or_default().insert(fault, degradation);
    }

    pub(crate) fn end_fault(&mut self, fault: u64) {
        self.cuts.retain(|_, faults| {
            faults.remove(&fault);
            !faults.is_empty()
        });
        self.degradations.retain(|_, faults| {
            faults.remove(&fault);
            !faults.is_empty()
        });
    }

    /// Ends all faults, including the background faults.
    pub(crate) fn heal(&mut self) {
        self.cuts.clear();
        self.degradations.clear();
        self.loss_per_mille = 0;
        self.duplicates_per_mille = 0;
        self.reordered_per_mille = 0;
    }
}
