//! The options of a run, drawn from its seed; they are printed with a failure.

use super::chaos::FaultKind;
use crate::tested_core::keeper::{MemoryBudget, Policy};
use mechi_harness::rng::Rng;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

/// A span from which a delay is drawn, in microseconds.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    /// The shortest.
    pub min: u64,
    /// The longest.
    pub max: u64,
}

impl Span {
    /// Draws a delay; short ones are more likely than long ones, as in real networks and disks.
    pub fn draw(&self, rng: &mut Rng) -> u64 {
        let width = self.max.saturating_sub(self.min);
        self.min + rng.below(width + 1).min(rng.below(width + 1))
    }
}

/// The options of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed that all of this comes from.
    pub seed: u64,
    /// Replicas: 1, 3 or 5.
    pub members: u64,
    /// Milliseconds per raft tick.
    pub tick_ms: u64,
    /// Ticks of an election timeout.
    pub election_ticks: u64,
    /// Bytes of a log segment.
    pub segment_bytes: u64,
    /// Bytes of WAL below which no snapshot is due.
    pub snapshot_log_bytes: u64,
    /// Bytes of applied entries that a member keeps in memory for others.
    pub log_memory_bytes: usize,
    /// Whether a member keeps its older snapshot whatever the size of its data.
    pub keeps_older: bool,
    /// Bytes of changes at which a member flushes into its store.
    pub flush_bytes: u64,
    /// Bytes of records that a member may keep in memory.
    pub resident_bytes: u64,
    /// Whether the CPU is so busy that clients write more between two steps of a keeper than one slice handles.
    pub is_busy: bool,
    /// The election timeouts during which the keeper of member 1 gets no CPU at all.
    pub starved: Range<u64>,
    /// Whether a keeper finds its disk full for an election timeout whenever a peer asks for a snapshot.
    pub is_full_for_peers: bool,
    /// Bytes at which a generation of the database is full.
    pub generation_bytes: u64,
    /// For each member, how many times the keeper's upkeep its disk has for data; empty for disks without a size.
    pub disk_rooms: Vec<u64>,
    /// How long a message takes.
    pub latency: Span,
    /// Messages lost, in a thousand, while nothing is wrong.
    pub loss: u64,
    /// Messages delivered twice, in a thousand.
    pub duplicates: u64,
    /// Messages that overtake others, in a thousand; the others keep their order.
    pub reordered: u64,
    /// How long an fsync takes.
    pub fsync: Span,
    /// How long committed entries wait until they are applied.
    pub apply: Span,
    /// How far a member's clock may run fast or slow, in millionths.
    pub skew: u64,
    /// Keys that the clients write.
    pub keys: u64,
    /// The largest size of a value, in bytes.
    pub value_bytes: u64,
    /// Clients, each with one operation at a time.
    pub clients: u64,
    /// Clients that watch.
    pub watchers: u64,
    /// Client operations before the faults end.
    pub operations: u64,
    /// Faults before they end.
    pub faults: u64,
    /// Milliseconds between two checkpoints of a lease's remaining time.
    pub checkpoint_ms: u64,
    /// The longest time to live that a client asks for, in seconds.
    pub ttl_max: u64,
    /// The mean number of election timeouts between two membership changes; 0 for none.
    pub operator: u64,
    /// Whether clients set quota rules, and watchers ask for progress notifications, as under Kubernetes.
    pub has_kubernetes_features: bool,
    /// Whether each start of a member draws its own limits, as in a rolling change of flags.
    pub varies_flags: bool,
    /// The member that avoids leadership.
    pub avoider: Option<u64>,
    /// The percentage of enabled classes of faults.
    pub density: u64,
    /// The weight of each kind of fault, in the order of `FaultKind::ALL`; 0 if its class is disabled.
    pub weights: Vec<u64>,
}

impl Options {
    /// Derives a run's options.
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0x006f_7074_696f_6e73);
        let members = *rng.pick(&[1, 3, 3, 3, 3, 3, 5, 5]);
        let tick_ms = *rng.pick(&[10, 20, 50, 100]);
        let tick_us = tick_ms * 1_000;
        // These have their own generators, so that they do not change other draws.
        let mut operator = Rng::new(seed ^ 0x6f70_6572_6174_6f72);
        let operator = if members == 1 { 0 } else { *operator.pick(&[0, 0, 2, 4, 4, 8]) };
        let mut store = Rng::new(seed ^ 0x7374_6f72_655f_7573);
        let (density, weights) = swarm(&mut Rng::new(seed ^ 0x0000_7377_6172_6d73));
        let varies_flags = seed % 6 == 1 && seed > 1;
        Self {
            seed,
            members,
            operator,
            has_kubernetes_features: seed % 17 == 5,
            varies_flags,
            avoider: varies_flags.then_some(1 + seed / 6 % members),
            density,
            weights,
            generation_bytes: *store.pick(&[512, 2 << 10, 16 << 10]),
            disk_rooms: disk_rooms(seed, members),
            tick_ms,
            election_ticks: *rng.pick(&[8, 10, 10]),
            segment_bytes: *rng.pick(&[4 << 10, 8 << 10, 16 << 10, 64 << 10]),
            snapshot_log_bytes: *rng.pick(&[12 << 10, 12 << 10, 40 << 10, 150 << 10]),
            log_memory_bytes: *rng.pick(&[512, 4 << 10, 64 << 10]),
            keeps_older: *rng.pick(&[false, true]),
            flush_bytes: *rng.pick(&[512, 4 << 10, 16 << 10]),
            resident_bytes: *store.pick(&[2 << 10, 16 << 10, 1 << 20]),
            is_busy: store.chance(30),
            starved: Some(4 + store.below(30))
                .filter(|_| members > 1 && store.chance(30))
                .map_or(0..0, |at| at..at + 16),
            is_full_for_peers: store.chance(20),
            latency: Span { min: 50 + rng.below(200), max: tick_us / *rng.pick(&[4, 10, 20]) },
            loss: *rng.pick(&[0, 0, 5, 20]),
            duplicates: *rng.pick(&[0, 5, 30]),
            reordered: *rng.pick(&[0, 10, 200]),
            fsync: Span { min: 100 + rng.below(400), max: tick_us / *rng.pick(&[3, 8, 20]) },
            apply: Span { min: 10, max: tick_us / *rng.pick(&[5, 20, 100]) },
            skew: *rng.pick(&[0, 1_000, 30_000]),
            keys: *rng.pick(&[4, 10, 24]),
            value_bytes: *rng.pick(&[16, 200, 1_500]),
            clients: *rng.pick(&[4, 6, 10]),
            watchers: *rng.pick(&[2, 3, 5]),
            // Long runs reach the entries at which members compare their checksums.
            operations: *rng.pick(&[1_250, 1_250, 1_250, 2_200]),
            faults: 26,
            checkpoint_ms: *rng.pick(&[700, 2_000, 300_000]),
            ttl_max: *rng.pick(&[1, 2, 4]),
        }
    }

    /// The options of the process that `member` starts at the time `now`.
    pub(super) fn of_start(&self, member: u64, now: u64) -> Self {
        if !self.varies_flags {
            return self.clone();
        }

        let mut rng = Rng::new(self.seed ^ member.rotate_right(8) ^ now.rotate_left(16));
        Self {
            // The run's bound on disk space holds for segments up to its own size.
            segment_bytes: self.segment_bytes.min(*rng.pick(&[4 << 10, 16 << 10, 64 << 10])),
            log_memory_bytes: *rng.pick(&[512, 4 << 10, 64 << 10]),
            flush_bytes: *rng.pick(&[512, 4 << 10, 16 << 10]),
            resident_bytes: *rng.pick(&[2 << 10, 16 << 10, 1 << 20]),
            checkpoint_ms: *rng.pick(&[700, 2_000, 300_000]),
            ..self.clone()
        }
    }

    /// The smallest election timeout in microseconds; the largest is less than twice that.
    pub fn election_us(&self) -> u64 {
        self.tick_ms * self.election_ticks * 1_000
    }

    /// The keeper's thresholds, scaled to this run's data and time.
    pub(super) fn policy(&self) -> Policy {
        let election = Duration::from_micros(self.election_us());
        let spare = self.segment_bytes + self.clients * self.value_bytes + (16 << 10);
        Policy {
            budget: MemoryBudget { limit: self.resident_bytes },
            flush_bytes: self.flush_bytes,
            flush_age: election * 2,
            value_ages: [election, election * 4],
            slice_keys: (1, 64),
            sweep_lag_max: 8,
            snapshot_log_bytes: self.snapshot_log_bytes,
            snapshot_older_bytes: if self.keeps_older { u64::MAX } else { 0 },
            idle_after: election * 2,
            retry_pause: election * 2,
            segment_bytes: self.segment_bytes,
            disk_fixed_bytes: spare + 6 * (self.segment_bytes + self.snapshot_log_bytes) + 2 * self.generation_bytes,
            disk_spare_bytes: spare,
            generation_bytes: self.generation_bytes,
            store_spare_bytes: STORE_SPARE_BYTES,
            // A transaction has two values, and its batch two sectors.
            upkeep_bytes: 2 * self.segment_bytes + self.clients * (2 * self.value_bytes + 1_024) + (16 << 10),
            ballast_bytes: (self.segment_bytes + 2 * STORE_SPARE_BYTES, self.segment_bytes + (64 << 10)),
            patience: election * 2,
            ..Policy::default()
        }
    }

    /// The size of a member's disk, if it has one.
    pub(super) fn disk_bytes(&self, member: u64) -> Option<u64> {
        let room = self.disk_rooms.get(member as usize - 1)?;
        let Policy { upkeep_bytes, ballast_bytes: (_, ballast), .. } = self.policy();
        Some(3 * self.segment_bytes + ballast + (1 + room) * upkeep_bytes)
    }

    /// The time between two readings of a keeper's clock. On a busy CPU, its slices shrink to one key.
    pub(super) fn clock_step(&self) -> Duration {
        Duration::from_micros(if self.is_busy { 600 } else { 5 })
    }

    /// The enabled classes of faults with their weights.
    pub fn classes(&self) -> Vec<(&'static str, u64)> {
        let kinds = FaultKind::ALL.into_iter().zip(self.weights.iter().copied());
        let on = kinds.filter(|(kind, weight)| *weight > 0 && (self.members > 1 || !kind.needs_peers()));
        on.map(|(kind, weight)| (kind.name(), weight)).collect()
    }

    /// The names that `--without` accepts, including the permanent faults of network and clocks.
    pub fn troubles(&self) -> Vec<&'static str> {
        let common = [
            ("Operator", self.operator),
            ("Loss", self.loss),
            ("Duplicates", self.duplicates),
            ("Reordering", self.reordered),
            ("Skew", self.skew),
        ];
        let common = common.into_iter().filter(|(_, amount)| *amount > 0).map(|(name, _)| name);
        self.classes().into_iter().map(|(name, _)| name).chain(common).collect()
    }
}

/// Free bytes that a write to the database needs beside its records.
pub(super) const STORE_SPARE_BYTES: u64 = 4 << 10;

/// Every fifth run has small disks, which are equal in a third of these.
fn disk_rooms(seed: u64, members: u64) -> Vec<u64> {
    if seed % 5 != 4 {
        return Vec::new();
    }
    let mut rng = Rng::new(seed ^ 0x6469_736b_5f73_697a);
    let rooms: &[u64] = if rng.chance(33) { &[3] } else { &[3, 4, 8] };
    (0..members).map(|_| *rng.pick(rooms)).collect()
}

/// Names of permanent faults, which have no beginning and end.
pub(super) const COMMON: [&str; 5] = ["Operator", "Loss", "Duplicates", "Reordering", "Skew"];

/// Swarm testing: each run disables many classes of faults and has others often, so that one does not hide another. The
/// number of enabled classes is drawn, too.
fn swarm(rng: &mut Rng) -> (u64, Vec<u64>) {
    let density = *rng.pick(&[25, 50, 50, 75]);
    let weight = |rng: &mut Rng| {
        let (on, weight) = (rng.chance(density), *rng.pick(&[1, 2, 4]));
        if on { weight } else { 0 }
    };
    (density, FaultKind::ALL.iter().map(|_| weight(rng)).collect())
}

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |us: u64| us as f64 / 1_000.0;
        let span = |span: &Span| format!("{:.2} to {:.2} ms", ms(span.min), ms(span.max));
        let election = ms(self.election_us());
        let store = format!("generations of {} bytes", self.generation_bytes);
        let operator = match self.operator {
            0 => "nobody".to_owned(),
            pause => format!("somebody, every {:.0} ms on the average", pause as f64 * election),
        };
        let classes: Vec<_> = self.classes().iter().map(|(name, weight)| format!("{name} x{weight}")).collect();
        writeln!(f, "seed {}", self.seed)?;
        writeln!(
            f,
            "  members     {}; a tick takes {} ms, an election timeout {election:.0} to {:.0} ms; clocks off by up to {} ppm",
            self.members,
            self.tick_ms,
            2.0 * election,
            self.skew
        )?;
        writeln!(
            f,
            "  log         segments of {} bytes; {} bytes of entries in memory for others",
            self.segment_bytes, self.log_memory_bytes
        )?;
        writeln!(
            f,
            "  snapshots   every {} bytes of WAL; the older is kept: {}",
            self.snapshot_log_bytes, self.keeps_older
        )?;
        writeln!(
            f,
            "  store       {store}; flushed every {} bytes; {} in memory",
            self.flush_bytes, self.resident_bytes
        )?;
        writeln!(f, "  keeper      busy CPU: {}; starved in election timeouts {:?}", self.is_busy, self.starved)?;
        writeln!(
            f,
            "  network     {}; of 1000 messages {} lost, {} repeated, {} overtake others",
            span(&self.latency),
            self.loss,
            self.duplicates,
            self.reordered
        )?;
        writeln!(
            f,
            "  disk        an fsync takes {}; entries wait {} for apply",
            span(&self.fsync),
            span(&self.apply)
        )?;
        writeln!(
            f,
            "  clients     {} with {} operations in all on {} keys, values up to {} bytes; {} watch",
            self.clients, self.operations, self.keys, self.value_bytes, self.watchers
        )?;
        let sizes: Vec<u64> = (1..=self.members).filter_map(|member| self.disk_bytes(member)).collect();
        writeln!(f, "  disk sizes  {sizes:?}")?;
        writeln!(f, "  leases      up to {} s; noted every {} ms", self.ttl_max, self.checkpoint_ms)?;
        writeln!(f, "  flags       drawn again at each start: {}", self.varies_flags)?;
        writeln!(f, "  leadership  is avoided by {:?}", self.avoider)?;
        writeln!(f, "  membership  is changed by {operator}")?;
        write!(f, "  faults      {} and more; {} of 100 classes on: {}", self.faults, self.density, classes.join(", "))
    }
}
