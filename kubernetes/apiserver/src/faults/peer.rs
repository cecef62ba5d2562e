//! Tracks who uses a connection, so that the fault `restart` closes only those of the program.

use super::{Faults, TESTED_USER};
use crate::call::Call;
use axum::http::Extensions;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// The users that have asked for resources on a connection. The listener adds it to the extensions of each request.
#[derive(Default)]
pub(crate) struct Peer {
    has_tested_user: AtomicBool,
    has_other_user: AtomicBool,
}

impl Peer {
    pub(crate) fn note(request: &Extensions, call: &Call) {
        if let Some(peer) = request.get::<Arc<Self>>() {
            let seen = if call.user.login == TESTED_USER { &peer.has_tested_user } else { &peer.has_other_user };
            seen.store(true, SeqCst);
        }
    }
}

impl Faults {
    /// Completes when the fault `restart` should close this connection. A connection that another user shares stays
    /// open.
    pub(crate) fn restart_of(&self, peer: Arc<Peer>) -> impl Future<Output = ()> + use<> {
        let mut restarts = self.restarts.subscribe();
        async move {
            while restarts.changed().await.is_ok() {
                if peer.has_tested_user.load(SeqCst) && !peer.has_other_user.load(SeqCst) {
                    return;
                }
            }
        }
    }
}
