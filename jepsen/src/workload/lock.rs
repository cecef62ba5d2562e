//! A lock with a lease, and a set that only its holder writes. Sometimes a holder sleeps for longer than its lease.
//!
//! A *fenced* write checks that the holder's lock key still exists, so no element may be lost. Without the fence, an
//! expired holder can overwrite elements that other clients have added, and the judge counts these losses.

use super::set::{self, Guard};
use super::{Counter, Work, ownership};
use crate::client::{Client, Failure, Outcome};
use mechi_checker::history::value::{Lock, Value};

pub(super) const NAME: &str = "lock";

/// The key of the set that the lock protects.
pub(super) const SET_KEY: &str = "protected";

/// After this many elements, the clients only read. Each write contains the whole set, so the set must stay small.
const ELEMENTS: i64 = 800;

pub(super) struct LockedSet {
    is_fenced: bool,
    elements: Counter,
}

impl Work for LockedSet {
    async fn step(&self, client: &mut Client) -> bool {
        if client.rng().chance(50) || self.elements.has_reached(ELEMENTS) {
            set::read(client, SET_KEY).await.is_ok()
        } else {
            self.add_under_lock(client).await.is_ok()
        }
    }
}

impl LockedSet {
    pub(super) fn unfenced() -> Self {
        Self { is_fenced: false, elements: Counter::default() }
    }

    pub(super) fn fenced() -> Self {
        Self { is_fenced: true, elements: Counter::default() }
    }

    async fn add_under_lock(&self, client: &mut Client) -> Outcome<()> {
        let acquire = |fence, until_ns| Value::Lock(Lock::Acquire { name: NAME.into(), fence, until_ns });
        let lock = ownership::acquire(client, NAME, "", acquire).await?;
        ownership::maybe_outsleep_lease(client, 2_000).await;

        let guard = if self.is_fenced { Guard::Fence(lock.guard()) } else { Guard::None };
        let outcome = set::add(client, SET_KEY, self.elements.next(), guard).await;

        // After an unknown outcome, the history treats the client as a new process, which does not hold the lock and so
        // cannot release it. Let the lease expire instead.
        if !matches!(outcome, Err(Failure::Indefinite(_))) {
            ownership::release(client, &lock, Value::Lock(Lock::Release { name: NAME.into() })).await;
        }
        outcome
    }
}
