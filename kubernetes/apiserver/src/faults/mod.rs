//! Injects faults into the requests and watches of a program under test.
//!
//! A program's timing differs from run to run, so a fault does not belong to a time. It belongs to a step: an object's
//! nth event, write or read. [`Faults`] counts the steps, looks each up in a [`Plan`], and causes its fault. Mechi's
//! API server and the [`Proxy`] for real clusters both call it, so a plan means the same on both.
//!
//! Two invariants keep a correct program from being blamed. Every fault is something that Kubernetes can do to a
//! client. And no fault touches the requests or connections of another user, who sees only real changes of objects.
//!
//! | job | modules |
//! | --- | --- |
//! | describe faults | `kind`, `plan`, `pattern`, `explain` |
//! | decide which step gets which fault, and record it | `ledger`, `trace` |
//! | cause a fault | `inject`, `peer`, `suite` |
//! | connect that to a server | `server`, `proxy` |

mod kind;
mod plan;
pub mod pattern;
mod explain;
mod trace;
mod ledger;
mod peer;
mod suite;
mod inject;
mod server;
mod proxy;

pub use kind::{Kind, StepClass};
pub use ledger::Requests;
pub(super) use peer::Peer;
pub use plan::{Fault, Injected, Plan, Program};
pub use proxy::{Proxy, RealCluster, Transport};
pub use server::Outage;
pub use trace::{ExemptWrites, Exemption, Source, Step};

use ledger::Ledger;
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;
use suite::WriteHold;
use tokio::sync::{Notify, watch};

/// The user whose requests get faults.
pub const TESTED_USER: &str = "admin";

/// A user with the same rights, whose requests get none.
pub const OBSERVER: &str = "observer";

/// A plan, and how far a run has come.
pub struct Faults {
    plan: Option<Plan>,
    program: Program,
    ledger: Mutex<Ledger>,
    hold: WriteHold,
    /// Asks the test bed to kill the operator.
    crash: Notify,
    /// A change closes the connections of the tested user.
    restarts: watch::Sender<()>,
}

impl Faults {
    /// Makes the faults of a [`Program::Command`].
    pub fn new(plan: Option<Plan>) -> Self {
        Self::of(Program::Command, plan)
    }

    /// Makes the faults of any program. Without a plan, no step is counted.
    pub fn of(program: Program, plan: Option<Plan>) -> Self {
        Self {
            plan,
            program,
            ledger: Mutex::default(),
            hold: WriteHold::default(),
            crash: Notify::new(),
            restarts: watch::Sender::default(),
        }
    }

    /// The faults so far, in their order.
    pub fn injected(&self) -> Vec<Injected> {
        self.ledger().injected.clone()
    }

    /// When the latest fault was injected.
    pub fn last_injection(&self) -> Option<Instant> {
        self.ledger().last_injection
    }

    /// Whether the plan lists a fault that has not been injected yet.
    pub fn has_pending(&self) -> bool {
        self.plan.as_ref().is_some_and(|plan| self.ledger().injected.len() < plan.listed().len())
    }

    /// The steps so far, without those of Events and Leases.
    pub fn trace(&self) -> Vec<Step> {
        self.ledger().trace.steps.clone()
    }

    /// The writes so far that a search cannot give a fault.
    pub fn exempt_writes(&self) -> ExemptWrites {
        self.ledger().trace.exempt_writes.clone()
    }

    /// Adds a remark to the trace.
    pub fn note(&self, text: &str) {
        self.ledger().trace.push(Step::new(Source::Note, text, ""));
    }

    /// Counts the program's requests.
    pub fn requests(&self) -> Requests {
        self.ledger().requests
    }

    /// Waits until a fault wants the operator killed.
    pub async fn crash(&self) {
        self.crash.notified().await;
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().expect("no thread panics while it has the lock")
    }
}
