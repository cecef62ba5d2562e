//! The quota on live bytes. A request that needs more space is checked before it is proposed, never when it is applied.
//!
//! A member above its quota raises the alarm NOSPACE, which is replicated: until it is disarmed, every member refuses such
//! requests. A disk that is almost full ends by itself, so the member refuses them without an alarm. The others go
//! on, unless a quorum is short of room: the core refuses them then.
//!
//! Since the alarm stops the whole cluster until an operator acts, no passing condition of one member may raise it:
//! neither what other programs have on its disk, nor a state that it only passes through while it catches up.

use crate::config::Quota;
use crate::pipeline::apply::Progress;
use crate::pipeline::driver::DriverHandle;
use crate::read::view::Reads;
use crate::storage::space::{Space, capacity};
use mechi_core::auth::Caller;
use mechi_core::command::quota_cost;
use mechi_core::outcome::Error;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;
use pb::alarm_request::AlarmAction;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Notify;

/// Pause before the alarm is proposed again after a failure, as without a leader.
const RAISE_RETRY: Duration = Duration::from_secs(1);

/// The smallest default quota.
const FROM_DISK_MIN: u64 = 64 << 20;

/// The default quota on a file system that reports no size: etcd's.
const WITHOUT_DISK_SIZE: u64 = 2 << 30;

/// Checks requests that need more space; cheap to clone.
#[derive(Clone)]
pub struct QuotaGuard(Arc<Guard>);

struct Guard {
    quota: Quota,
    member_id: u64,
    reads: Reads,
    space: Arc<Space>,
    /// The alarm is being proposed; once is enough.
    raising: AtomicBool,
    raised: Notify,
    refusals: AtomicU64,
    /// The last such request was refused because the disk is almost full.
    refused_for_disk: AtomicBool,
}

impl QuotaGuard {
    /// A guard for this `quota` and for the disk's free space.
    pub fn new(quota: Quota, member_id: u64, reads: Reads, space: Arc<Space>) -> Self {
        if let (Quota::Bytes(bytes), Some(total)) = (quota, space.total_bytes())
            && bytes.unsigned_abs() > capacity(total)
        {
            tracing::warn!(
                quota = bytes,
                disk_bytes = total,
                capacity = capacity(total),
                "--quota-backend-bytes is more than the disk holds: unless the data compresses, growth is refused \
                 for lack of space before the quota is reached"
            );
        }

        Self(Arc::new(Guard {
            quota,
            member_id,
            reads,
            space,
            raising: AtomicBool::new(false),
            raised: Notify::new(),
            refusals: AtomicU64::new(0),
            refused_for_disk: AtomicBool::new(false),
        }))
    }

    /// The quota in force, in bytes; 0 if there is none. The default follows a file system that is resized.
    pub fn bytes(&self) -> u64 {
        match self.0.quota {
            Quota::Unlimited => 0,
            Quota::Bytes(bytes) => u64::try_from(bytes).unwrap_or(0),
            Quota::FromDisk => {
                self.0.space.total_bytes().map_or(WITHOUT_DISK_SIZE, |total| capacity(total).max(FROM_DISK_MIN))
            }
        }
    }

    /// Requests refused since the start.
    pub fn refusals(&self) -> u64 {
        self.0.refusals.load(Relaxed)
    }

    /// Resolves when this member has raised NOSPACE since the last call.
    pub(super) async fn raised(&self) {
        self.0.raised.notified().await;
    }

    /// Whether this member refuses requests because its disk is almost full.
    pub fn lacks_disk(&self) -> bool {
        self.0.refused_for_disk.load(Relaxed) && self.0.space.is_short()
    }

    /// Refuses a request that needs more space while NOSPACE is raised, above the quota, or on a disk that is almost full.
    /// Deletes, compactions and revokes always pass.
    ///
    /// - Errors: `NoSpace`; above the quota, the alarm is raised first.
    pub async fn admit(&self, driver: &DriverHandle, progress: &Progress, request: &Request) -> Result<(), Error> {
        let cost = quota_cost(request);
        if cost == 0 {
            return Ok(());
        }
        let (guard, quota) = (&*self.0, self.bytes());
        let exceeds = |live: u64| quota != 0 && live.saturating_add(cost) > quota;
        // The state's lock would make this thread wait for apply. Only a refusal needs it: a sweep may have freed space.
        let (live, is_alarmed) = match (progress.live_bytes.load(Relaxed), progress.is_out_of_space.load(Relaxed)) {
            (live, false) if !exceeds(live) => (live, false),
            _ => self.look(),
        };
        let (is_short, is_full) = (guard.space.is_short(), exceeds(live));
        if is_alarmed || is_short || is_full {
            guard.refusals.fetch_add(1, Relaxed);
            guard.refused_for_disk.fetch_or(is_short, Relaxed);
            if is_full && !is_alarmed {
                // In a task of its own, so that it is finished even if the client gives up.
                let (raising, driver) = (self.clone(), driver.clone());
                let _ = tokio::spawn(async move { raising.raise(&driver, cost).await }).await;
            }
            return Err(Error::NoSpace);
        }
        if guard.refused_for_disk.load(Relaxed) {
            guard.refused_for_disk.store(false, Relaxed);
        }
        Ok(())
    }

    /// Raises NOSPACE whenever the applied data is above the quota; runs for ever. Other members judge requests by their own
    /// quota, which may be larger.
    pub async fn guard_applied(self, driver: DriverHandle, progress: Arc<Progress>) {
        loop {
            progress.outgrown.notified().await;
            progress.quota.store(self.bytes(), Relaxed);
            while self.is_alarm_due(0) {
                if !self.raise(&driver, 0).await {
                    tokio::time::sleep(RAISE_RETRY).await;
                }
            }
        }
    }

    /// The live bytes, and whether any member's NOSPACE is raised.
    fn look(&self) -> (u64, bool) {
        let state = self.0.reads.state.read();
        (state.mvcc.live_bytes(), state.alarms.raised(pb::AlarmType::Nospace))
    }

    /// Whether `cost` more bytes exceed the quota, and no NOSPACE is raised.
    fn is_alarm_due(&self, cost: u64) -> bool {
        let (live, is_alarmed) = self.look();
        !is_alarmed && live.saturating_add(cost) > self.bytes()
    }

    /// Proposes this member's NOSPACE, if `cost` more bytes exceed the quota in the cluster's current state. Returns
    /// whether that is decided. Only one call does so at a time.
    async fn raise(&self, driver: &DriverHandle, cost: u64) -> bool {
        let guard = &*self.0;
        if guard.raising.swap(true, Relaxed) {
            return false;
        }
        let alarm = pb::AlarmRequest {
            action: AlarmAction::Activate as i32,
            member_id: guard.member_id,
            alarm: pb::AlarmType::Nospace as i32,
        };
        let raised = match driver.read().await {
            Ok(_) if self.is_alarm_due(cost) => driver.propose(&Caller::Member, Request::Alarm(alarm)).await.map(Some),
            read => read.map(|_| None),
        };
        guard.raising.store(false, Relaxed);
        match &raised {
            Ok(None) => {}
            Ok(Some(_)) => guard.raised.notify_one(),
            Err(error) => tracing::warn!(quota = self.bytes(), %error, "raise NOSPACE"),
        }
        raised.is_ok()
    }
}
