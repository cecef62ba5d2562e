//! The quota on live bytes. A request that needs more space is checked before it is proposed, never when it is applied.
//!
//! A member above its quota raises the alarm NOSPACE. The alarm is replicated: every member refuses such requests,
//! until an operator disarms it, or the member that has raised it has had room for a while.
//!
//! Since the alarm stops the whole cluster, only a quota that the operator has set may raise it:
//!
//! - The default quota is what the disk holds. A member that has reached it, or whose disk is full, refuses such
//!   requests without an alarm. The other members go on, unless a quorum is short of space; the core handles that case.
//! - A member that catches up may pass through an old state above the quota. So it first waits for a read index, and
//!   then checks the quota again.

use crate::config::Quota;
use crate::pipeline::apply::Progress;
use crate::pipeline::driver::DriverHandle;
use crate::read::Reads;
use crate::storage::space::Space;
use crate::telemetry::status::Want;
use mechi_core::auth::Caller;
use mechi_core::command::quota_cost;
use mechi_core::outcome::Error;
use mechi_core::quota::relief::{self, Relief};
use mechi_core::quota::store_quota;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;
use pb::alarm_request::AlarmAction;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// The pause before a failed proposal of the alarm is repeated, for example while there is no leader.
const RAISE_RETRY: Duration = Duration::from_secs(1);

/// The time between two checks whether the alarm can end.
const RELIEF_CHECK_PAUSE: Duration = Duration::from_secs(1);

/// Checks requests that need more space; cheap to clone.
#[derive(Clone)]
pub struct QuotaGuard(Arc<Guard>);

struct Guard {
    quota: Quota,
    member_id: u64,
    reads: Reads,
    space: Arc<Space>,
    /// Whether a task is proposing the alarm; one is enough.
    is_raising: AtomicBool,
    /// Notified when this member has raised the alarm.
    raised: Notify,
    refusals: AtomicU64,
    /// Whether a request was refused because the disk is almost full, and none has been admitted since.
    refused_for_disk: AtomicBool,
}

/// The values from the applied state that decide whether a request is admitted.
#[derive(Clone, Copy)]
struct Usage {
    live_bytes: u64,
    /// Whether any member's NOSPACE is raised.
    is_alarmed: bool,
}

impl QuotaGuard {
    /// A guard for this `quota` and for the disk's free space.
    pub fn new(quota: Quota, member_id: u64, reads: Reads, space: Arc<Space>) -> Self {
        let capacity = space.budget().capacity;
        if let Some(bytes) = quota.bytes().filter(|bytes| *bytes > capacity) {
            tracing::warn!(
                quota = bytes,
                capacity,
                "--quota-backend-bytes is more than the disk holds: unless the data compresses, growth is refused \
                 for lack of space before the quota is reached"
            );
        }

        Self(Arc::new(Guard {
            quota,
            member_id,
            reads,
            space,
            is_raising: AtomicBool::new(false),
            raised: Notify::new(),
            refusals: AtomicU64::new(0),
            refused_for_disk: AtomicBool::new(false),
        }))
    }

    /// The bytes of live data that this member can hold, by its quota or else by the size of its disk and by how well
    /// its `live_bytes` compress; 0 if there is no limit.
    pub fn bytes(&self, live_bytes: u64) -> u64 {
        let capacity = self.0.space.budget().capacity;
        if self.0.quota != Quota::FromDisk || capacity == u64::MAX {
            return self.alarm_bytes();
        }
        store_quota::live_capacity(capacity, live_bytes, self.0.space.stored_bytes())
    }

    /// The bytes of live data above which this member raises the alarm; 0 if it never does.
    pub fn alarm_bytes(&self) -> u64 {
        self.0.quota.bytes().unwrap_or(0)
    }

    /// Requests refused since the start.
    pub fn refusals(&self) -> u64 {
        self.0.refusals.load(Relaxed)
    }

    /// Resolves when this member has raised NOSPACE since the last call.
    pub(super) async fn raised(&self) {
        self.0.raised.notified().await;
    }

    /// Why this member's disk has no room for growth, if it has none.
    pub fn want(&self) -> Option<Want> {
        self.0.space.want()
    }

    /// Whether the disk has no room for growth, and this member has already refused a client for that reason.
    pub fn has_refused_for_disk(&self) -> bool {
        self.0.refused_for_disk.load(Relaxed) && self.0.space.is_short()
    }

    /// Checks a request that needs more space. Deletes, compactions and revokes always pass.
    ///
    /// # Errors
    ///
    /// `NoSpace` while NOSPACE is raised, on a disk that is almost full, or above the quota. In the last case, the
    /// alarm is raised first.
    pub async fn admit(&self, driver: &DriverHandle, progress: &Progress, request: &Request) -> Result<(), Error> {
        let cost = quota_cost(request);
        if cost == 0 {
            return Ok(());
        }

        let guard = &*self.0;
        let quota = self.alarm_bytes();
        let exceeds_quota = |usage: Usage| quota != 0 && usage.live_bytes.saturating_add(cost) > quota;

        // Taking the state's lock could make this thread wait for apply, so first check the values that apply has
        // published. Before refusing the request, read the state itself, because a sweep may have freed space since.
        let published = Usage {
            live_bytes: self.charged_bytes(progress.live_bytes.load(Relaxed)),
            is_alarmed: progress.is_out_of_space.load(Relaxed),
        };
        let usage = if published.is_alarmed || exceeds_quota(published) { self.usage() } else { published };

        let is_disk_short = guard.space.is_short();
        let is_above_quota = exceeds_quota(usage);
        let is_refused = usage.is_alarmed || is_disk_short || is_above_quota;
        if !is_refused {
            if guard.refused_for_disk.load(Relaxed) {
                guard.refused_for_disk.store(false, Relaxed);
            }
            return Ok(());
        }

        guard.refusals.fetch_add(1, Relaxed);
        guard.refused_for_disk.fetch_or(is_disk_short, Relaxed);
        if is_above_quota && !usage.is_alarmed {
            // Raise the alarm in a separate task, which continues even if the client cancels its request.
            let quota_guard = self.clone();
            let driver = driver.clone();
            let _ = tokio::spawn(async move { quota_guard.raise(&driver, cost).await }).await;
        }
        Err(Error::NoSpace)
    }

    /// Raises and lowers this member's NOSPACE; runs until it is dropped.
    pub async fn tend_alarm(self, driver: DriverHandle, progress: Arc<Progress>) {
        tokio::join!(self.guard_applied(&driver, &progress), self.lower_when_relieved(&driver, &progress));
    }

    /// Raises NOSPACE whenever the applied data is above the quota.
    ///
    /// [`QuotaGuard::admit`] is not enough, since other members admit requests by their own quota, which may be larger.
    async fn guard_applied(&self, driver: &DriverHandle, progress: &Progress) {
        loop {
            progress.quota_exceeded.notified().await;

            let extra_bytes = 0;
            while self.is_alarm_due(extra_bytes) {
                if !self.raise(driver, extra_bytes).await {
                    tokio::time::sleep(RAISE_RETRY).await;
                }
            }
        }
    }

    async fn lower_when_relieved(&self, driver: &DriverHandle, progress: &Progress) {
        let (began, mut relief) = (Instant::now(), Relief::default());
        loop {
            tokio::time::sleep(RELIEF_CHECK_PAUSE).await;
            let is_needless = progress.is_out_of_space.load(Relaxed) && self.is_alarm_needless();

            // An attempt fails without a quorum, which is reported elsewhere. The next check repeats it.
            if relief.observe(began.elapsed(), is_needless) && self.lower_if_needless(driver).await == Ok(true) {
                tracing::info!(quota = self.alarm_bytes(), "the quota has room again: this member's NOSPACE has ended");
            }
        }
    }

    /// Whether this member has raised NOSPACE, and has room again.
    fn is_alarm_needless(&self) -> bool {
        let state = self.0.reads.state.read();
        let charged_bytes = self.charged_bytes(state.mvcc.live_bytes());
        state.alarms.is_for_quota(self.0.member_id) && relief::has_room(charged_bytes, self.alarm_bytes())
    }

    /// Lowers this member's NOSPACE if it is needless in the cluster's current state. Returns whether it did.
    async fn lower_if_needless(&self, driver: &DriverHandle) -> Result<bool, Error> {
        driver.read().await?;
        if !self.is_alarm_needless() {
            return Ok(false);
        }
        self.propose_alarm(driver, AlarmAction::Deactivate).await.map(|()| true)
    }

    /// Reads the usage under the state's lock.
    fn usage(&self) -> Usage {
        let state = self.0.reads.state.read();
        let is_alarmed = state.alarms.is_raised(pb::AlarmType::Nospace);
        Usage { live_bytes: self.charged_bytes(state.mvcc.live_bytes()), is_alarmed }
    }

    fn charged_bytes(&self, live_bytes: u64) -> u64 {
        store_quota::charged_bytes(live_bytes, self.0.space.stored_bytes())
    }

    /// Whether `cost` more bytes exceed the quota, and no NOSPACE is raised.
    fn is_alarm_due(&self, cost: u64) -> bool {
        let usage = self.usage();
        !usage.is_alarmed && usage.live_bytes.saturating_add(cost) > self.alarm_bytes()
    }

    /// Raises this member's NOSPACE if it is due. Returns false if the attempt has failed, or another one is under way.
    async fn raise(&self, driver: &DriverHandle, cost: u64) -> bool {
        let guard = &*self.0;
        if guard.is_raising.swap(true, Relaxed) {
            return false;
        }
        let result = self.propose_alarm_if_due(driver, cost).await;
        guard.is_raising.store(false, Relaxed);

        match &result {
            Ok(true) => guard.raised.notify_one(),
            Ok(false) => {}
            Err(error) => tracing::warn!(quota = self.alarm_bytes(), %error, "raise NOSPACE"),
        }
        result.is_ok()
    }

    /// Proposes NOSPACE if `cost` more bytes exceed the quota in the cluster's current state. Returns whether it did.
    async fn propose_alarm_if_due(&self, driver: &DriverHandle, cost: u64) -> Result<bool, Error> {
        driver.read().await?;
        if !self.is_alarm_due(cost) {
            return Ok(false);
        }
        self.propose_alarm(driver, AlarmAction::Activate).await.map(|()| true)
    }

    async fn propose_alarm(&self, driver: &DriverHandle, action: AlarmAction) -> Result<(), Error> {
        let alarm = pb::AlarmType::Nospace.into();
        let request = pb::AlarmRequest { action: action.into(), member_id: self.0.member_id, alarm };
        driver.propose(&Caller::Member, Request::Alarm(request)).await.map(drop)
    }
}
