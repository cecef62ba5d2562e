//! What the peer connections may ask of this member.

use super::Reopen;
use super::bootstrap::outdated::Position;
use super::bootstrap::succession;
use crate::peer::{History, LocalMember};
use crate::pipeline::apply::Progress;
use crate::pipeline::driver::DriverHandle;
use mechi_core::apply::state::State;
use mechi_proto::etcdserverpb as pb;
use parking_lot::RwLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use tokio::sync::mpsc;

/// This member as the connections to the others use it; `boot` is the number of this start.
pub(super) fn local_member(
    driver: &DriverHandle,
    progress: Arc<Progress>,
    state: Weak<RwLock<State>>,
    (boot, own): (u64, Position),
    reopen: &mpsc::Sender<Reopen>,
    founders: Vec<pb::Member>,
) -> LocalMember {
    let [inputs, keep_alive, time_to_live, roles] = [(); 4].map(|()| driver.clone());
    let [reopen, leaving, outranked, outdated] = [(); 4].map(|()| reopen.clone());
    let (told, checked) = (state.clone(), state.clone());
    LocalMember {
        removed: Box::new(move |removal| {
            let _ = leaving.try_send(Reopen::Removed(removal));
        }),
        fence: Box::new(move || succession::fence(&state.upgrade()?.read(), &founders)),
        outranked: Box::new(move |by| {
            let _ = outranked.try_send(Reopen::Outranked { by });
        }),
        history: Box::new(move |member| {
            let history = |state: &State| History { boot: state.windows.boot(member.0), founding: state.founding };
            told.upgrade().map(|state| history(&state.read())).unwrap_or_default()
        }),
        check_history: Box::new(move |History { boot: known_boot, founding }| {
            if checked.upgrade().is_some_and(|state| state.read().was_founded_apart(founding)) {
                return Err(
                    "the two members are of clusters that were founded separately with the same flags: restart the one \
                            without a quorum, and follow its message",
                );
            }
            // Only through a leader can the cluster have learned of this start.
            let is_outdated = if roles.has_had_leader() { known_boot > boot } else { known_boot >= own.boot };
            if is_outdated {
                let _ = outdated.try_send(Reopen::Outdated { own, known_boot });
                return Err("the receiver's data directory is outdated");
            }
            Ok(())
        }),
        input: Box::new(move |input| inputs.feed(input)),
        snapshot_received: Box::new(move |index, term| {
            // The log may have brought the member there meanwhile.
            if progress.applied_index.load(Relaxed) < index {
                let _ = reopen.try_send(Reopen::SnapshotReceived { index, term });
            }
        }),
        keep_alive: Box::new(move |id| {
            let driver = keep_alive.clone();
            Box::pin(async move { driver.keep_alive(id).await })
        }),
        time_to_live: Box::new(move |id| {
            let driver = time_to_live.clone();
            Box::pin(async move { driver.time_to_live(id).await })
        }),
    }
}
