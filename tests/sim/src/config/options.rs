//! The options of a run, which are drawn from its seed and printed with a failure.
//!
//! Sizes and thresholds are tiny, so that a short run rolls segments, makes checkpoints and evicts values many times.

use super::fault_kind::FaultKind;
use crate::tested_core::keeper::{Budget, MemoryBudget, Policy};
use crate::tested_core::store::catalog::Sizes;
use crate::tested_core::wal::WalOptions;
use mechi_harness::rng::Rng;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

/// The free space that a database write needs in addition to the size of its records.
pub(crate) const STORE_SPARE_BYTES: u64 = 4 << 10;

/// The smallest unit of a budget. It holds a few of the largest commands.
const UNIT_BYTES_MIN: u64 = 8 << 10;

/// The names of the faults that are active throughout a run, instead of being injected and healed.
pub(crate) const BACKGROUND_FAULTS: [&str; 5] = ["Operator", "Loss", "Duplicates", "Reordering", "Skew"];

// The choices for the limits that a member may draw again at each start.
const LOG_WINDOW_BYTES: [usize; 3] = [512, 4 << 10, 64 << 10];
const FLUSH_BYTES: [u64; 3] = [512, 4 << 10, 16 << 10];
const RESIDENT_BYTES: [u64; 3] = [2 << 10, 16 << 10, 1 << 20];
const LEASE_CHECKPOINT_MS: [u64; 3] = [700, 2_000, 300_000];

/// The range from which a delay is drawn, in microseconds.
#[derive(Clone, Copy, Debug)]
pub struct DelayRange {
    /// The shortest delay.
    pub min: u64,
    /// The longest delay.
    pub max: u64,
}

impl DelayRange {
    /// Draws a delay; short ones are more likely than long ones, as in real networks and disks.
    pub fn draw(&self, rng: &mut Rng) -> u64 {
        let width = self.max.saturating_sub(self.min);
        self.min + rng.below(width + 1).min(rng.below(width + 1))
    }
}

/// The options of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed of all random draws.
    pub seed: u64,
    /// Replicas: 1, 3 or 5.
    pub members: u64,
    /// Milliseconds per raft tick.
    pub tick_ms: u64,
    /// Ticks of an election timeout.
    pub election_ticks: u64,
    /// Bytes of a log segment.
    pub segment_bytes: u64,
    /// Bytes of WAL after which a checkpoint is due.
    pub snapshot_log_bytes: u64,
    /// Bytes of applied entries that a member keeps in memory to send to followers that lag.
    pub log_window_bytes: usize,
    /// Into about how many chunks a snapshot is cut.
    pub snapshot_chunks: u64,
    /// Bytes of changes at which a member flushes into its store.
    pub flush_bytes: u64,
    /// Bytes of records that a member may keep in memory.
    pub resident_bytes: u64,
    /// Whether to simulate a busy CPU. The keeper then runs rarely and does little in each step, so writes can outpace
    /// it.
    pub is_cpu_busy: bool,
    /// The period during which the keeper of member 1 gets no CPU, in election timeouts since the start.
    pub starvation_period: Range<u64>,
    /// Whether a keeper finds its disk full for an election timeout whenever a peer asks for a snapshot.
    pub fills_disk_on_snapshot_request: bool,
    /// Bytes at which a generation of the database is full.
    pub generation_bytes: u64,
    /// The size of each member's disk, in units of the budget. Empty if the disks are unlimited.
    pub disk_units: Vec<u64>,
    /// How long a message takes.
    pub latency: DelayRange,
    /// Messages lost, in a thousand, while nothing is wrong.
    pub loss_per_mille: u64,
    /// Messages delivered twice, in a thousand.
    pub duplicates_per_mille: u64,
    /// Messages that overtake others, in a thousand; the others keep their order.
    pub reordered_per_mille: u64,
    /// How long an fsync takes.
    pub fsync: DelayRange,
    /// How long committed entries wait until they are applied.
    pub apply: DelayRange,
    /// How far a member's clock may run fast or slow, in parts per million.
    pub skew_ppm: u64,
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
    /// The smallest number of faults that are drawn.
    pub faults: u64,
    /// Milliseconds between two checkpoints of a lease's remaining time.
    pub lease_checkpoint_ms: u64,
    /// The longest time to live that a client asks for, in seconds.
    pub ttl_seconds_max: u64,
    /// The mean number of election timeouts between two membership changes; 0 for none.
    pub operator_pause_timeouts: u64,
    /// Whether clients set quota rules, and watchers ask for progress notifications, as under Kubernetes.
    pub has_kubernetes_features: bool,
    /// Whether each start of a member draws its own limits, as in a rolling change of flags.
    pub varies_flags: bool,
    /// The member that is configured to hand leadership over whenever it can, if any.
    pub avoider: Option<u64>,
    /// Whether the run stages a leader that is deposed without noticing it.
    pub stages_deposed_leader: bool,
    /// The chance, in percent, that each kind of fault is enabled in this run.
    pub enabled_faults_percent: u64,
    /// The weight of each kind of fault, in the order of `FaultKind::ALL`; 0 if its class is disabled.
    pub fault_weights: Vec<u64>,
}

impl Options {
    /// Draws the options of a seed.
    pub fn new(seed: u64) -> Self {
        // Each group of options has its own generator, so that a new draw in one group leaves the others unchanged.
        let mut rng = Rng::new(seed ^ 0x006f_7074_696f_6e73);
        let mut operator_rng = Rng::new(seed ^ 0x6f70_6572_6174_6f72);
        let mut store_rng = Rng::new(seed ^ 0x7374_6f72_655f_7573);
        let mut swarm_rng = Rng::new(seed ^ 0x0000_7377_6172_6d73);

        let members = *rng.pick(&[1, 3, 3, 3, 3, 3, 5, 5]);
        let tick_ms = *rng.pick(&[10, 20, 50, 100]);
        let tick_us = tick_ms * 1_000;
        let enabled_faults_percent = *swarm_rng.pick(&[25, 50, 50, 75]);
        let varies_flags = seed % 6 == 1 && seed > 1;

        // The fields are drawn in this order, so reordering them changes every seed's run.
        Self {
            seed,
            members,
            operator_pause_timeouts: if members == 1 { 0 } else { *operator_rng.pick(&[0, 0, 2, 4, 4, 8]) },
            has_kubernetes_features: seed % 17 == 5,
            varies_flags,
            avoider: varies_flags.then_some(1 + seed / 6 % members),
            stages_deposed_leader: seed % 5 == 2,
            enabled_faults_percent,
            fault_weights: draw_fault_weights(&mut swarm_rng, enabled_faults_percent),
            generation_bytes: *store_rng.pick(&[512, 2 << 10, 16 << 10]),
            disk_units: draw_disk_units(seed, members),
            tick_ms,
            election_ticks: *rng.pick(&[8, 10, 10]),
            segment_bytes: *rng.pick(&[4 << 10, 8 << 10, 16 << 10, 64 << 10]),
            snapshot_log_bytes: *rng.pick(&[12 << 10, 12 << 10, 40 << 10, 150 << 10]),
            log_window_bytes: *rng.pick(&LOG_WINDOW_BYTES),
            snapshot_chunks: *rng.pick(&[1, 3]),
            flush_bytes: *rng.pick(&FLUSH_BYTES),
            resident_bytes: *store_rng.pick(&RESIDENT_BYTES),
            is_cpu_busy: store_rng.chance(30),
            starvation_period: draw_starvation(&mut store_rng, members),
            fills_disk_on_snapshot_request: store_rng.chance(20),
            latency: DelayRange { min: 50 + rng.below(200), max: tick_us / *rng.pick(&[4, 10, 20]) },
            loss_per_mille: *rng.pick(&[0, 0, 5, 20]),
            duplicates_per_mille: *rng.pick(&[0, 5, 30]),
            reordered_per_mille: *rng.pick(&[0, 10, 200]),
            fsync: DelayRange { min: 100 + rng.below(400), max: tick_us / *rng.pick(&[3, 8, 20]) },
            apply: DelayRange { min: 10, max: tick_us / *rng.pick(&[5, 20, 100]) },
            skew_ppm: *rng.pick(&[0, 1_000, 30_000]),
            keys: *rng.pick(&[4, 10, 24]),
            value_bytes: *rng.pick(&[16, 200, 1_500]),
            clients: *rng.pick(&[4, 6, 10]),
            watchers: *rng.pick(&[2, 3, 5]),
            // Some runs are long enough to reach a log index at which members compare their checksums.
            operations: *rng.pick(&[1_250, 1_250, 1_250, 2_200]),
            faults: 26,
            lease_checkpoint_ms: *rng.pick(&LEASE_CHECKPOINT_MS),
            ttl_seconds_max: *rng.pick(&[1, 2, 4]),
        }
    }

    /// The options of the process that `member` starts at the time `now`.
    pub(crate) fn for_start(&self, member: u64, now: u64) -> Self {
        if !self.varies_flags {
            return self.clone();
        }

        let mut rng = Rng::new(self.seed ^ member.rotate_right(8) ^ now.rotate_left(16));

        // Never exceed the run's segment size, from which the bound on disk space is computed.
        let segment_bytes = self.segment_bytes.min(*rng.pick(&[4 << 10, 16 << 10, 64 << 10]));

        // On a small disk the size stays fixed, since the last life's ballast must cover `first_segment_reserve`.
        let is_disk_small = !self.disk_units.is_empty();
        Self {
            segment_bytes: if is_disk_small { self.segment_bytes } else { segment_bytes },
            log_window_bytes: *rng.pick(&LOG_WINDOW_BYTES),
            flush_bytes: *rng.pick(&FLUSH_BYTES),
            resident_bytes: *rng.pick(&RESIDENT_BYTES),
            lease_checkpoint_ms: *rng.pick(&LEASE_CHECKPOINT_MS),
            ..self.clone()
        }
    }

    /// The smallest election timeout in microseconds; the largest is less than twice that.
    pub fn election_us(&self) -> u64 {
        self.tick_ms * self.election_ticks * 1_000
    }

    /// How far a fault may set a clock fast or slow, in parts per million. It is positive even in a run without
    /// background skew.
    pub(crate) fn skew_ppm_max(&self) -> u64 {
        self.skew_ppm.max(1_000)
    }

    /// The layout of a member's WAL.
    pub(crate) fn wal_options(&self) -> WalOptions {
        WalOptions { segment_bytes: self.segment_bytes, reserve_segments: 1, ..WalOptions::default() }
    }

    /// The keeper's thresholds, scaled to this run's data and time.
    pub(crate) fn keeper_policy(&self) -> Policy {
        let election_timeout = Duration::from_micros(self.election_us());
        Policy {
            budget: MemoryBudget { limit: self.resident_bytes },
            flush_bytes: self.flush_bytes,
            flush_age: election_timeout * 2,
            value_ages: [Duration::ZERO, election_timeout * 4],
            slice_keys: (1, 64),
            sweep_lag_max: 8,
            checkpoint_log_bytes: self.snapshot_log_bytes,
            idle_after: election_timeout * 2,
            segment_bytes: self.segment_bytes,
            generation_overhead_bytes: 0,
            store_spare_bytes: STORE_SPARE_BYTES,
            ..Policy::default()
        }
    }

    /// The budget of a member with a disk of `disk_bytes`, whose data has taken at most `stored_bytes` so far. On an
    /// unlimited disk, the quota is just that, so that every run tests the formula.
    pub(crate) fn budget(&self, disk_bytes: Option<u64>, stored_bytes: u64) -> Budget {
        Budget::with_unit(self.unit_bytes(), disk_bytes, disk_bytes.is_none().then_some(stored_bytes))
    }

    fn unit_bytes(&self) -> u64 {
        let for_log = if self.disk_units.is_empty() { self.snapshot_log_bytes / 2 } else { 0 };
        self.segment_bytes.max(for_log).max(UNIT_BYTES_MIN)
    }

    /// The database's layout. Its frames are tiny, so that a few records fill one.
    pub(crate) fn sizes(&self) -> Sizes {
        Sizes { frame_bytes: 256, run_bytes: 1_024, generation_bytes: self.generation_bytes }
    }

    /// The space to reserve on a small disk for the WAL segment that a member creates when it starts.
    ///
    /// The server needs no such reserve, because its first segment is smaller than the database's spare bytes. Here
    /// every segment has the full size.
    pub(crate) fn first_segment_reserve(&self) -> u64 {
        if self.disk_units.is_empty() { 0 } else { self.segment_bytes }
    }

    /// Bytes of entries in one append. As on a real disk, they are a part of a unit.
    pub(crate) fn append_bytes(&self) -> u64 {
        self.unit_bytes() / 2
    }

    /// The size of a member's disk, or `None` if it is unlimited.
    pub(crate) fn disk_bytes(&self, member: u64) -> Option<u64> {
        Some(self.disk_units.get(member as usize - 1)? * self.unit_bytes())
    }

    /// The time between two readings of a keeper's clock. On a busy CPU, this is so long that the keeper handles only
    /// one key at a time. The CPU is busy only until the faults are over.
    pub(crate) fn keeper_clock_step(&self, are_faults_over: bool) -> Duration {
        Duration::from_micros(if self.is_cpu_busy && !are_faults_over { 600 } else { 5 })
    }

    /// The kinds of faults that this run injects, with their weights.
    pub(crate) fn enabled_faults(&self) -> impl Iterator<Item = (FaultKind, u64)> {
        let has_peers = self.members > 1;
        let weighted = FaultKind::ALL.into_iter().zip(self.fault_weights.iter().copied());
        weighted.filter(move |(kind, weight)| *weight > 0 && (has_peers || !kind.needs_peers()))
    }

    /// The classes that `--without` can remove from this run: its kinds of faults, and its background faults.
    pub fn enabled_classes(&self) -> Vec<&'static str> {
        let amounts = [
            self.operator_pause_timeouts,
            self.loss_per_mille,
            self.duplicates_per_mille,
            self.reordered_per_mille,
            self.skew_ppm,
        ];
        let background = BACKGROUND_FAULTS.into_iter().zip(amounts).filter(|(_, amount)| *amount > 0);

        let kinds = self.enabled_faults().map(|(kind, _)| kind.name());
        kinds.chain(background.map(|(name, _)| name)).collect()
    }
}

/// Every fifth run has small disks. In a third of these runs, all disks have the same size. A disk of 61 units holds
/// just so much that a member with 48 is outgrown, and lacks only a few entries.
fn draw_disk_units(seed: u64, members: u64) -> Vec<u64> {
    if seed % 5 != 4 {
        return Vec::new();
    }

    let mut rng = Rng::new(seed ^ 0x6469_736b_5f73_697a);
    let units: &[u64] = if rng.chance(33) { &[48] } else { &[48, 61, 128] };
    (0..members).map(|_| *rng.pick(units)).collect()
}

/// Draws the period, in election timeouts, during which a keeper gets no CPU. In most runs it is empty.
fn draw_starvation(rng: &mut Rng, members: u64) -> Range<u64> {
    let start = 4 + rng.below(30);
    if members > 1 && rng.chance(30) { start..start + 16 } else { 0..0 }
}

/// Swarm testing: each run disables many kinds of faults and injects the others often, so that no kind hides another.
fn draw_fault_weights(rng: &mut Rng, enabled_percent: u64) -> Vec<u64> {
    let mut drawn = Vec::new();
    for _ in FaultKind::ALL {
        let is_enabled = rng.chance(enabled_percent);
        let weight = *rng.pick(&[1, 2, 4]);
        drawn.push(if is_enabled { weight } else { 0 });
    }
    drawn
}

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |us: u64| us as f64 / 1_000.0;
        let span = |range: &DelayRange| format!("{:.2} to {:.2} ms", ms(range.min), ms(range.max));
        let election_timeout = ms(self.election_us());
        let store = format!("generations of {} bytes", self.generation_bytes);
        let operator = match self.operator_pause_timeouts {
            0 => "nobody".to_owned(),
            pause => format!("somebody, every {:.0} ms on the average", pause as f64 * election_timeout),
        };
        let classes: Vec<_> =
            self.enabled_faults().map(|(kind, weight)| format!("{} x{weight}", kind.name())).collect();

        writeln!(f, "seed {}", self.seed)?;
        writeln!(
            f,
            "  members     {}; a tick takes {} ms, an election timeout {election_timeout:.0} to {:.0} ms; \
             clocks off by up to {} ppm",
            self.members,
            self.tick_ms,
            2.0 * election_timeout,
            self.skew_ppm
        )?;

        writeln!(
            f,
            "  log         segments of {} bytes; {} bytes of entries in memory for others",
            self.segment_bytes, self.log_window_bytes
        )?;
        writeln!(
            f,
            "  checkpoints every {} bytes of WAL; chunks of a snapshot: {}",
            self.snapshot_log_bytes, self.snapshot_chunks
        )?;
        writeln!(
            f,
            "  store       {store}; flushed every {} bytes; {} in memory",
            self.flush_bytes, self.resident_bytes
        )?;
        writeln!(
            f,
            "  keeper      busy CPU: {}; starved in election timeouts {:?}",
            self.is_cpu_busy, self.starvation_period
        )?;

        writeln!(
            f,
            "  network     {}; of 1000 messages {} lost, {} repeated, {} overtake others",
            span(&self.latency),
            self.loss_per_mille,
            self.duplicates_per_mille,
            self.reordered_per_mille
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
        writeln!(f, "  leases      up to {} s; noted every {} ms", self.ttl_seconds_max, self.lease_checkpoint_ms)?;
        writeln!(f, "  flags       drawn again at each start: {}", self.varies_flags)?;
        writeln!(f, "  leadership  is avoided by {:?}", self.avoider)?;
        writeln!(f, "  membership  is changed by {operator}")?;
        write!(
            f,
            "  faults      {} and more; {} of 100 classes on: {}",
            self.faults,
            self.enabled_faults_percent,
            classes.join(", ")
        )
    }
}
