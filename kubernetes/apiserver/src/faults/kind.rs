//! The kinds of faults, and the steps that they hit.

use clap::ValueEnum as _;
use serde::{Deserialize, Serialize};
use std::fmt;

/// What goes wrong. Each of these also happens to clients of a real cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// An event and those behind it arrive late
    Delay,
    /// An event and those behind it never arrive; the watch ends with 410
    Lose,
    /// After an event the watch ends without an error
    Close,
    /// After an event the watch ends with 410
    Compact,
    /// The node of the event's pod dies, and returns after a second; one node in a run
    DeadNode,
    /// As dead-node, but the node never returns; not among the default kinds
    LostNode,
    /// Another client rewrites the object just before a write with a resource version, which so gets 409
    Conflict,
    /// A write is applied late
    Stall,
    /// A write is applied, and the server closes the program's connections instead of answering
    Restart,
    /// A write is applied, and the response is 504; --explore tries it by default only with --envtest
    Timeout,
    /// The --operator is killed and restarted instead of a write
    CrashBefore,
    /// The --operator is killed and restarted after a write, before the response
    CrashAfter,
    /// A write is refused with 429
    #[serde(rename = "refuse-429")]
    #[value(name = "refuse-429")]
    Refuse429,
    /// A write is refused with 500
    #[serde(rename = "refuse-500")]
    #[value(name = "refuse-500")]
    Refuse500,
    /// A write is refused with 503
    #[serde(rename = "refuse-503")]
    #[value(name = "refuse-503")]
    Refuse503,
    /// A get, list or watch is refused with 429
    #[serde(rename = "refuse-read-429")]
    #[value(name = "refuse-read-429")]
    RefuseRead429,
    /// A get, list or watch is refused with 500
    #[serde(rename = "refuse-read-500")]
    #[value(name = "refuse-read-500")]
    RefuseRead500,
    /// A get, list or watch is refused with 503
    #[serde(rename = "refuse-read-503")]
    #[value(name = "refuse-read-503")]
    RefuseRead503,
}

/// The steps that faults can hit. Each object counts the three classes separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StepClass {
    /// A watch event.
    Event,
    /// A create, update, patch or delete.
    Write,
    /// A get, a list, or the start of a watch.
    Read,
}

impl Kind {
    /// The steps that this kind hits.
    pub fn class(self) -> StepClass {
        match self {
            Self::Delay | Self::Lose | Self::Close | Self::Compact | Self::DeadNode | Self::LostNode => {
                StepClass::Event
            }
            Self::Conflict
            | Self::Stall
            | Self::Restart
            | Self::Timeout
            | Self::CrashBefore
            | Self::CrashAfter
            | Self::Refuse429
            | Self::Refuse500
            | Self::Refuse503 => StepClass::Write,
            Self::RefuseRead429 | Self::RefuseRead500 | Self::RefuseRead503 => StepClass::Read,
        }
    }

    /// Whether it needs an operator that the test bed runs.
    pub fn is_crash(self) -> bool {
        matches!(self, Self::CrashBefore | Self::CrashAfter)
    }

    /// Whether it needs simulated nodes.
    pub fn kills_node(self) -> bool {
        matches!(self, Self::DeadNode | Self::LostNode)
    }

    /// The status with which it refuses a request, if it does.
    pub fn refusal_code(self) -> Option<u16> {
        match self {
            Self::Refuse429 | Self::RefuseRead429 => Some(429),
            Self::Refuse500 | Self::RefuseRead500 => Some(500),
            Self::Refuse503 | Self::RefuseRead503 => Some(503),
            _ => None,
        }
    }
}

/// Shows the name that flags and replay files use.
impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no kind is hidden from the flags").get_name())
    }
}
