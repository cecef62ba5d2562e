//! The callbacks by which the `peer` module passes messages and events to the local member.
//!
//! None of them may block. So they ask for a reopening with `try_send`, and drop the request if the channel is full.

use super::Reopen;
use super::bootstrap::outdated::Position;
use super::bootstrap::succession;
use crate::peer::{History, LocalMember, Removal};
use crate::pipeline::apply::Progress;
use crate::pipeline::driver::DriverHandle;
use mechi_core::apply::state::State;
use mechi_core::input::Input;
use mechi_core::types::{Index, LeaseId, MemberId, Term};
use mechi_proto::etcdserverpb as pb;
use parking_lot::RwLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use tokio::sync::mpsc;

/// Makes the callbacks.
///
/// `boot` is the number of this start. `own` is used to check whether the data directory is outdated. Normally
/// `own.boot` equals `boot`, but it is lower if an earlier start was refused as outdated.
pub(super) fn local_member(
    driver: &DriverHandle,
    progress: Arc<Progress>,
    state: Weak<RwLock<State>>,
    boot: u64,
    own: Position,
    reopen: &mpsc::Sender<Reopen>,
    founders: Vec<pb::Member>,
) -> LocalMember {
    LocalMember {
        input: {
            let driver = driver.clone();
            Box::new(move |input: Input| driver.feed(input))
        },
        snapshot_received: {
            let reopen = reopen.clone();
            Box::new(move |index: Index, term: Term| {
                // The snapshot is not needed if the member has caught up from the log during the fetch.
                if progress.applied_index.load(Relaxed) < index {
                    let _ = reopen.try_send(Reopen::SnapshotReceived { index, term });
                }
            })
        },
        removed: {
            let reopen = reopen.clone();
            Box::new(move |removal: Removal| {
                let _ = reopen.try_send(Reopen::Removed(removal));
            })
        },
        outranked: {
            let reopen = reopen.clone();
            Box::new(move |by: u64| {
                let _ = reopen.try_send(Reopen::Outranked { by });
            })
        },
        fence: {
            let state = state.clone();
            Box::new(move || succession::fence(&state.upgrade()?.read(), &founders))
        },
        history: {
            let state = state.clone();
            Box::new(move |member: MemberId| history_of(&state, member))
        },
        check_history: {
            let check = HistoryCheck { state, driver: driver.clone(), reopen: reopen.clone(), boot, own };
            Box::new(move |history: History| check.run(history))
        },
        keep_alive: {
            let driver = driver.clone();
            Box::new(move |id: LeaseId| {
                let driver = driver.clone();
                Box::pin(async move { driver.keep_alive(id).await })
            })
        },
        time_to_live: {
            let driver = driver.clone();
            Box::new(move |id: LeaseId| {
                let driver = driver.clone();
                Box::pin(async move { driver.time_to_live(id).await })
            })
        },
    }
}

/// Returns what the state knows about `member`, or an empty history if the state was already dropped.
fn history_of(state: &Weak<RwLock<State>>, member: MemberId) -> History {
    let Some(state) = state.upgrade() else { return History::default() };
    let state = state.read();
    History { boot: state.windows.boot(member.0), founding: state.founding }
}

/// Compares what a calling peer knows of this member with the data directory.
struct HistoryCheck {
    state: Weak<RwLock<State>>,
    driver: DriverHandle,
    reopen: mpsc::Sender<Reopen>,
    boot: u64,
    own: Position,
}

impl HistoryCheck {
    /// Returns the reason to refuse the peer, if there is one. An outdated directory also stops this member.
    fn run(&self, known: History) -> Result<(), &'static str> {
        if self.state.upgrade().is_some_and(|state| state.read().was_founded_apart(known.founding)) {
            return Err(
                "the two members are of clusters that were founded separately with the same flags: restart the \
                        one without a quorum, and follow its message",
            );
        }

        // The cluster learns of the current start only through a leader. Until this member has had a leader, a peer
        // that knows the current boot number must have it from a start that the directory has forgotten.
        let is_outdated =
            if self.driver.has_had_leader() { known.boot > self.boot } else { known.boot >= self.own.boot };
        if is_outdated {
            let _ = self.reopen.try_send(Reopen::Outdated { own: self.own, known_boot: known.boot });
            return Err("the receiver's data directory is outdated");
        }
        Ok(())
    }
}
