//! The waker through which the crate `h2` wakes the task of a connection.
//!
//! `h2` wakes the connection whenever a stream has something to send. Most responses are sent by the connection's task
//! itself, right before it polls `h2` anyway. Each of them would make the task run once more for nothing. So the task
//! *mutes* this waker while it polls its calls.
//!
//! No wake-up is lost, because the task always polls `h2` after it has unmuted the waker.

use futures_util::task::AtomicWaker;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Wake};

/// Passes wake-ups on to the connection's task, unless it is muted. It begins muted.
#[derive(Default)]
pub(super) struct MutingWaker {
    is_listening: AtomicBool,
    has_woken: AtomicBool,
    task: AtomicWaker,
}

impl MutingWaker {
    /// Ignores wake-ups until [`Self::unmute`], and registers the task that later wake-ups go to.
    pub(super) fn mute(&self, cx: &Context<'_>) {
        self.is_listening.store(false, SeqCst);
        self.task.register(cx.waker());
    }

    /// Passes wake-ups on again. The caller must poll `h2` next, so that the work behind any ignored wake-up is done.
    pub(super) fn unmute(&self) {
        self.is_listening.store(true, SeqCst);
    }

    /// Whether a wake-up was passed on since the last call.
    pub(super) fn take_woken(&self) -> bool {
        self.has_woken.swap(false, SeqCst)
    }
}

impl Wake for MutingWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.is_listening.load(SeqCst) {
            self.has_woken.store(true, SeqCst);
            self.task.wake();
        }
    }
}
