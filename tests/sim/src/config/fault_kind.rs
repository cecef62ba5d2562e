//! The kinds of faults that the simulator injects.

/// A kind of fault. The order of the variants affects the hash of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultKind {
    /// A process is killed and started again; its store reverts to an earlier state.
    Kill,
    /// A machine loses power.
    PowerCut,
    /// All machines lose power, one after the other.
    PowerCutAll,
    /// A process is killed, and its store is lost, emptied or damaged.
    StoreLost,
    /// A process is stopped cleanly and started again.
    Restart,
    /// A process is paused.
    Pause,
    /// A member is cut off in one or both directions.
    Isolate,
    /// The cluster is split.
    Split,
    /// Random links are cut, each in one direction.
    Holes,
    /// Links have high losses and delays.
    BadLinks,
    /// Messages to a member keep their order, but arrive so late that it retries its read index requests.
    Late,
    /// A member is cut off until it needs a snapshot.
    Lag,
    /// The leader transfers leadership.
    Transfer,
    /// A leader is cut off just as it proposes the expiry of a lease.
    Ambush,
    /// A clock runs at another rate.
    Clock,
    /// A wall clock jumps, and jumps back at the end.
    WallClock,
    /// A disk is slow.
    SlowDisk,
    /// A disk is slower than several election timeouts.
    Stall,
    /// An fsync fails once; what it should have written is lost, or only seems to be written.
    SyncError,
    /// Another program takes nearly all free space on a disk, and frees it at the end.
    DiskFull,
    /// A bit in a file is flipped.
    BitFlip,
    /// A sector has its previous content: the last write was lost although its fsync succeeded.
    StaleBlock,
    /// A sector has the content of another place.
    Misdirected,
}

impl FaultKind {
    /// All kinds, in the order in which a seed draws their weights.
    pub(crate) const ALL: [Self; 23] = [
        Self::Kill,
        Self::PowerCut,
        Self::PowerCutAll,
        Self::StoreLost,
        Self::Restart,
        Self::Pause,
        Self::Isolate,
        Self::Split,
        Self::Holes,
        Self::BadLinks,
        Self::Late,
        Self::Lag,
        Self::Transfer,
        Self::Ambush,
        Self::Clock,
        Self::WallClock,
        Self::SlowDisk,
        Self::Stall,
        Self::SyncError,
        Self::DiskFull,
        Self::BitFlip,
        Self::StaleBlock,
        Self::Misdirected,
    ];

    /// The name on the command line and in reports.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Kill => "Kill",
            Self::PowerCut => "PowerCut",
            Self::PowerCutAll => "PowerCutAll",
            Self::StoreLost => "StoreLost",
            Self::Restart => "Restart",
            Self::Pause => "Pause",
            Self::Isolate => "Isolate",
            Self::Split => "Split",
            Self::Holes => "Holes",
            Self::BadLinks => "BadLinks",
            Self::Late => "Late",
            Self::Lag => "Lag",
            Self::Transfer => "Transfer",
            Self::Ambush => "Ambush",
            Self::Clock => "Clock",
            Self::WallClock => "WallClock",
            Self::SlowDisk => "SlowDisk",
            Self::Stall => "Stall",
            Self::SyncError => "SyncError",
            Self::DiskFull => "DiskFull",
            Self::BitFlip => "BitFlip",
            Self::StaleBlock => "StaleBlock",
            Self::Misdirected => "Misdirected",
        }
    }

    /// Whether the fault needs more than one member.
    pub(crate) fn needs_peers(self) -> bool {
        matches!(
            self,
            Self::Isolate
                | Self::Split
                | Self::Holes
                | Self::BadLinks
                | Self::Late
                | Self::Lag
                | Self::Transfer
                | Self::Ambush
        )
    }

    /// Whether the fault may leave a process down for as long as the fault lasts.
    pub(crate) fn ends_processes(self) -> bool {
        matches!(
            self,
            Self::Lag
                | Self::Kill
                | Self::PowerCut
                | Self::PowerCutAll
                | Self::StoreLost
                | Self::Restart
                | Self::BitFlip
                | Self::StaleBlock
                | Self::Misdirected
        )
    }
}
