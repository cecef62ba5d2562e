//! The handle of the running member, which all services use.
//!
//! The handle hides the member's threads and channels behind methods. A write goes through [`MemberHandle::propose`] to
//! the driver. A read first waits until this member has caught up with the leader ([`MemberHandle::linearize`]), and
//! then reads the applied state under its lock. Work that needs the store runs on a blocking thread.
//!
//! The other files of `member/` add the methods for their topics, such as users and membership changes.

mod leases;

use crate::admission::fair_queue::Queues;
use crate::admission::pool::Outbox;
use crate::auth::Authenticator;
use crate::backup::Tap;
use crate::config::limits::HEALTH_READ_TIMEOUT;
use crate::etcd_files::export::Export;
use crate::etcd_files::{Exports, Records};
use crate::keeper::Keeper;
use crate::limits::LEADERLESS_TIMEOUTS_MAX;
use crate::member::quota::QuotaGuard;
use crate::peer::Peers;
use crate::pipeline::apply::Progress;
use crate::pipeline::driver::DriverHandle;
use crate::read::Reads;
pub use crate::read::{Chunk, Delivery, Kvs, RangeReply, ReadAhead, Reader, TxnReply};
use crate::storage::health::DiskHealth;
use crate::storage::store::Database;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::status::Status;
use crate::tls::Tls;
use crate::traffic::{Address, Traffic};
use crate::watch::Watches;
pub use crate::watch::{WatchMessage, WatchStream};
use mechi_core::auth::Caller;
use mechi_core::auth::access::{Access, Accesses, Checked};
use mechi_core::effect::RoleKind;
use mechi_core::mvcc::{HashJob, Item};
use mechi_core::outcome::{Error, Fatal, Response};
use mechi_core::types::MemberId;
use mechi_core::types::stamp::Stamp;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechi::v1::{Change, HistoryRequest, HistoryResponse};
use mechi_proto::mechipb::command::Request;
use prometheus::Histogram;
use prost::Message;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The handle of a running member; cheap to clone.
#[derive(Clone)]
pub struct MemberHandle(pub(super) Arc<Inner>);

/// The parts of a [`MemberHandle`].
pub struct Inner {
    /// This member's id.
    pub member_id: u64,
    /// Its cluster's id.
    pub cluster_id: u64,
    /// The members that the cluster began with.
    pub founders: Vec<u64>,
    /// Whether removals that endanger the quorum are refused.
    pub strict_changes: bool,
    /// How many learners the cluster may have.
    pub learners_max: u32,
    /// TLS between members.
    pub peer_tls: Option<Arc<Tls>>,
    /// The local address of connections to other members.
    pub peer_source: Option<std::net::IpAddr>,
    /// The value of `--election-timeout`, from which several waits are derived.
    pub election_timeout: Duration,

    /// The driver.
    pub driver: DriverHandle,
    /// Reads of the state.
    pub reads: Reads,
    /// The watches.
    pub watches: Watches,
    /// The load by client and prefix.
    pub traffic: Traffic,
    /// The progress of this member.
    pub progress: Arc<Progress>,
    /// Identifies users.
    pub authenticator: Arc<Authenticator>,
    /// The quota.
    pub quota: QuotaGuard,
    /// Sweeps, flushes and snapshots.
    pub keeper: Arc<Keeper>,
    /// Collects applied entries for continuous backups, if backups are configured.
    pub tap: Option<Arc<Tap>>,
    /// Snapshots for clients.
    pub exports: Exports,
    /// The database.
    pub database: Arc<Database>,
    /// The disk with the WAL.
    pub disk_health: Arc<DiskHealth>,
    /// The metrics.
    pub metrics: Arc<Metrics>,
    /// The histogram of successful ranges, so that a range need not look up its label.
    pub range_times: OnceLock<Histogram>,
    /// How long a client waits for an answer (etcd: 5 s and two election timeouts).
    pub request_timeout: Duration,
    /// The other members.
    pub peers: Arc<Peers>,
    /// Becomes true when the member stops.
    pub stopping: watch::Receiver<bool>,
}

/// The size that is reported for an empty store. It is not 0, because some tools divide by the size.
const EMPTY_DB_BYTES: i64 = 20_480;

/// How long a leadership transfer may take. etcd bounds it by the election timeout and the request timeout.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

impl MemberHandle {
    /// Makes the handle, and starts to compare the applied data with the quota.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime.
    pub fn new(inner: Inner) -> Self {
        inner.progress.quota.store(inner.quota.alarm_bytes(), Relaxed);
        let guard_quota = inner.quota.clone().tend_alarm(inner.driver.clone(), inner.progress.clone());
        let mut stopping = inner.stopping.clone();

        let handle = Self(Arc::new(inner));
        let observe = handle.clone().observe();
        tokio::spawn(async move {
            tokio::select! {
                // `wait_for` fails if the member has already ended, which also ends this task.
                _ = stopping.wait_for(|stopping| *stopping) => {}
                () = guard_quota => {}
                () = observe => {}
            }
        });
        handle
    }

    /// Reads of the state, for maintenance and metrics.
    pub fn reads(&self) -> &Reads {
        &self.0.reads
    }

    /// The driver.
    pub fn driver(&self) -> &DriverHandle {
        &self.0.driver
    }

    /// The metrics.
    pub fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// The watch hub.
    pub fn watches(&self) -> &Watches {
        &self.0.watches
    }

    /// Whether permissions are enforced: only then do calls need credentials.
    #[inline]
    pub fn enforces_permissions(&self) -> bool {
        self.0.progress.auth_revision.load(Relaxed) != 0
    }

    /// Whether [`Self::permit`] could refuse `caller` now. This does not take the state's lock.
    #[inline]
    pub(super) fn may_refuse(&self, caller: &Caller) -> bool {
        self.enforces_permissions() || matches!(caller, Caller::Remote { .. })
    }

    /// Checks the caller's permission, if requests of this type are checked on arrival rather than when they are
    /// executed.
    pub fn check_arrival<R: Accesses>(&self, caller: &Caller, request: &R) -> Result<(), Error> {
        match R::CHECKED {
            Checked::OnArrival if self.may_refuse(caller) => self.permit(caller, request),
            _ => Ok(()),
        }
    }

    /// Checks the caller's permission for a request against the current state.
    ///
    /// Some requests, such as the status, need only an authenticated caller. As in etcd, they are also allowed for a
    /// certificate whose name matches no user, because health probes use such certificates. They are not allowed for
    /// the token of a deleted user, which is recognized by its older auth revision.
    pub fn permit(&self, caller: &Caller, request: &impl Accesses) -> Result<(), Error> {
        let verdict = self.0.reads.state.read().permit(caller, request);
        match (verdict, caller) {
            (Err(Error::PermissionDenied), Caller::User { revision, .. })
                if *revision >= self.0.progress.auth_revision.load(Relaxed) =>
            {
                permit_any_user(request)
            }
            (Err(Error::UserNotFound), Caller::User { name, .. }) if name.is_empty() => Err(Error::UserEmpty),
            (verdict, _) => verdict,
        }
    }

    /// Puts a command through the log; answers once it is durable and applied.
    ///
    /// # Errors
    ///
    /// The errors have etcd's texts. `Timeout`, `LeaderChanged` and `BatchRefused` leave the outcome unknown.
    pub async fn propose(&self, caller: &Caller, request: Request) -> Result<Response, Error> {
        // Check a caller from another machine here. Apply cannot distinguish it from a local caller, and permits
        // everything while authentication is disabled.
        if matches!(caller, Caller::Remote { .. }) && self.permit(caller, &request).is_err() {
            // Another member may just have granted the permission, so catch up and check again.
            Box::pin(self.linearize()).await?;
            self.permit(caller, &request)?;
        }

        // Check the quota rules for prefixes before the member's overall quota, so that a write that a rule refuses
        // raises no NOSPACE alarm.
        if self.0.progress.rates.needs_precheck() {
            Box::pin(self.precheck_quota_rules(caller, &request)).await?;
        }
        self.0.quota.admit(&self.0.driver, &self.0.progress, &request).await?;

        let outcome = self.0.driver.propose(caller, request).await;
        if matches!(
            outcome,
            Err(Error::Timeout | Error::NoLeader | Error::LeaderChanged | Error::BatchRefused | Error::Stopped)
        ) {
            self.0.metrics.server.proposals_failed_total.inc();
        }
        outcome
    }

    /// Waits until this member has applied every write that was acknowledged before the call.
    pub async fn linearize(&self) -> Result<(), Error> {
        let Err(error) = self.0.driver.read().await else { return Ok(()) };

        let server = &self.0.metrics.server;
        match error {
            Error::Timeout => server.slow_read_indexes_total.inc(),
            _ => server.read_indexes_failed_total.inc(),
        }
        Err(error)
    }

    /// Builds the header of a response. A `revision` of 0 stands for the current revision.
    pub fn header(&self, revision: i64) -> pb::ResponseHeader {
        pb::ResponseHeader {
            cluster_id: self.0.cluster_id,
            member_id: self.0.member_id,
            revision: if revision == 0 { self.0.progress.revision.load(Relaxed) } else { revision },
            raft_term: self.0.progress.term(&self.0.driver),
        }
    }

    /// Serves a validated range request, which is linearizable unless it sets `serializable`. A list waits for its
    /// turns in `queues`, the client's fair queues.
    pub async fn range(
        &self,
        caller: &Caller,
        request: &pb::RangeRequest,
        queues: Option<&Arc<Queues>>,
    ) -> Result<RangeReply, Error> {
        let began = Instant::now();
        let metrics = &self.0.metrics;

        let read = async {
            if !request.serializable {
                self.linearize().await?;
            }

            metrics.mvcc.range_total.inc();
            let reply = self.0.reads.range(caller, request, queues).await?;
            if !request.serializable && request.range_end.is_empty() {
                self.0.watches.note_read(&request.key, reply.revision);
            }
            self.unless_store_lost(reply)
        };
        let reply = read.await;

        let histogram = |success| metrics.server.range_duration_seconds.with_label_values(&[success]);
        match reply {
            Ok(_) => self.0.range_times.get_or_init(|| histogram("true")).observe(began.elapsed().as_secs_f64()),
            Err(_) => histogram("false").observe(began.elapsed().as_secs_f64()),
        }
        reply
    }

    /// Serves a read-only txn, which is one whose branches contain nothing but ranges.
    pub async fn read_txn(
        &self,
        caller: &Caller,
        request: &pb::TxnRequest,
        queues: Option<&Arc<Queues>>,
    ) -> Result<TxnReply, Error> {
        if !mechi_core::command::is_serializable(request) {
            self.linearize().await?;
        }
        let reply = self.0.reads.txn(caller, request, queues, Delivery::Gathered).await?;

        // As in etcd, a txn with one operation counts only as that operation.
        let ranges = reply.ranges.len() as u64;
        self.0.metrics.mvcc.range_total.inc_by(ranges);
        self.0.metrics.mvcc.txn_total.inc_by(u64::from(ranges > 1));
        self.unless_store_lost(reply)
    }

    /// Compacts; with `physical` it answers once the old revisions are removed from memory.
    pub async fn compact(
        &self,
        caller: &Caller,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Error> {
        let physical = request.physical;
        let response = match self.propose(caller, Request::Compaction(request)).await? {
            Response::Compaction(response) => response,
            other => return Err(self.bug(format!("a compaction was answered with {other:?}"))),
        };

        if physical {
            let keeper = self.0.keeper.clone();
            let swept = tokio::task::spawn_blocking(move || keeper.sweep()).await;
            swept.map_err(|_| Error::Stopped)?;
        }
        Ok(response)
    }

    /// Checks that reads work, by reading one key that need not exist.
    pub async fn check_read(&self, serializable: bool) -> Result<(), Error> {
        // etcd reads the empty key, which clients cannot do; any key serves as well.
        let key = bytes::Bytes::from_static(b"\0");
        let request = pb::RangeRequest { key, keys_only: true, limit: 1, serializable, ..Default::default() };
        match tokio::time::timeout(HEALTH_READ_TIMEOUT, self.range(&Caller::Member, &request, None)).await {
            Ok(answer) => answer.map(drop),
            Err(_) => Err(Error::Timeout),
        }
    }

    /// The disk with the WAL.
    pub fn disk_health(&self) -> &DiskHealth {
        &self.0.disk_health
    }

    /// The members of the replicated state.
    pub fn members(&self) -> Vec<pb::Member> {
        self.0.reads.state.read().listed().cloned().collect()
    }

    /// The changes of a key that no compaction has removed, with their authors and times.
    pub async fn history(&self, caller: &Caller, request: &HistoryRequest) -> Result<HistoryResponse, Error> {
        self.linearize().await?;
        let state = self.0.reads.state.read();
        state.permit(caller, request)?;

        let change = |(item, stamp): (Item, Stamp)| Change {
            revision: item.mod_revision.main,
            version: item.version,
            wall_ms: stamp.wall_ms().unwrap_or(0),
            author: state.authors.name(stamp).unwrap_or_default().to_owned(),
        };
        let changes = state.mvcc.versions(&request.key).into_iter().map(change).collect();
        let header = Some(self.header(state.mvcc.revision()));
        self.unless_store_lost(HistoryResponse { header, changes })
    }

    /// Hashes the keys in the same way as etcd.
    ///
    /// The header carries the revision of the state that was hashed, even if writes or lease expiries have advanced it
    /// since. Tools rely on that revision when they compare members.
    pub async fn hash_kv(&self, revision: i64) -> Result<pb::HashKvResponse, Error> {
        let began = Instant::now();
        let reads = self.0.reads.clone();
        let (mut job, view, header) = {
            let state = reads.state.read();
            let header = self.header(state.mvcc.revision());
            let job = HashJob::new(&state.mvcc, revision)?;
            let view = reads.views.open(job.floor());
            (job, view, header)
        };

        // Each step takes the state's lock anew, so that apply can go on between them.
        let compute = move || {
            loop {
                if view.touch().is_err() {
                    return Ok(Err(Error::Compacted));
                }
                match job.step(&reads.state.read().mvcc) {
                    // The job has more steps.
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) => return Ok(Err(error)),
                }
            }
            job.finish().map(Ok)
        };
        let hash = self.blocking(compute).await??;

        self.0.metrics.mvcc.hash_rev_duration_seconds.observe(began.elapsed().as_secs_f64());
        self.unless_store_lost(pb::HashKvResponse {
            header: Some(header),
            hash: hash.hash,
            compact_revision: hash.compact_revision,
            hash_revision: hash.hash_revision,
        })
    }

    /// A checksum of the whole replicated state, for tests.
    pub async fn hash(&self) -> Result<u32, Error> {
        let began = Instant::now();
        let keys = self.hash_kv(0).await?.hash;

        let mut meta = self.0.reads.state.read().to_meta();
        // Leave out the fields that may differ between members with equal data.
        meta.applied_index = 0;
        meta.applied_term = 0;
        meta.chain_digest = 0;
        meta.windows = Vec::new();
        // Also leave out the fields that older versions do not store.
        meta.founding = 0;
        meta.last_entry = None;
        meta.predecessors = Vec::new();

        self.0.metrics.mvcc.hash_duration_seconds.observe(began.elapsed().as_secs_f64());
        Ok(crc32c::crc32c_append(keys, &meta.encode_to_vec()))
    }

    /// Makes a snapshot in etcd's format. It contains all writes that were acknowledged before the call. Without a
    /// quorum, or if this member cannot catch up in time, it contains only the writes that this member has applied.
    ///
    /// # Errors
    ///
    /// The snapshot cannot be made. The message is meant for the client.
    pub async fn export(&self) -> anyhow::Result<Export<Records>> {
        if self.has_leader() {
            // A failed read does not stop the export: a backup is needed most when the cluster is unhealthy.
            let _ = self.linearize().await;
        }

        let exports = self.0.exports.clone();
        let export = tokio::task::spawn_blocking(move || exports.make()).await??;
        Ok(self.unless_store_lost(export)?)
    }

    /// Whether this member knows a leader now.
    pub fn has_leader(&self) -> bool {
        self.0.driver.leader_lost().borrow().is_none()
    }

    /// Whether a stream that requires a leader may stay open: a leader is known, or was lost less than three election
    /// timeouts ago.
    pub fn has_leader_for_streams(&self) -> bool {
        self.0.driver.leader_lost().borrow().is_none_or(|lost| lost.elapsed() < self.leader_patience())
    }

    fn leader_patience(&self) -> Duration {
        self.0.election_timeout * LEADERLESS_TIMEOUTS_MAX
    }

    /// Returns the status; works without a leader.
    pub fn status(&self) -> Status {
        let role = self.0.driver.role();
        let progress = &self.0.progress;
        let state = self.0.reads.state.read();
        let mvcc = &state.mvcc;
        let in_use = i64::try_from(mvcc.live_bytes()).unwrap_or(i64::MAX);
        let unreclaimed = i64::try_from(mvcc.unreclaimed_bytes()).unwrap_or(i64::MAX);

        // A full disk shows as this member's NOSPACE alarm, even if the replicated state has none.
        let mut alarms = state.alarms.list(pb::AlarmType::None);
        let own_alarm = pb::AlarmMember { member_id: self.0.member_id, alarm: pb::AlarmType::Nospace as i32 };
        if self.0.quota.has_refused_for_disk() && !alarms.contains(&own_alarm) {
            alarms.push(own_alarm);
            alarms.sort_by_key(|alarm| (alarm.alarm, alarm.member_id));
        }

        Status {
            leader: role.leader.map_or(0, |leader| leader.0),
            is_learner: state.members.get(&self.0.member_id).is_some_and(|member| member.is_learner),
            term: progress.term(&self.0.driver),
            committed_index: progress.committed_index.load(Relaxed),
            applied_index: state.applied_index,
            db_size: EMPTY_DB_BYTES.saturating_add(in_use).saturating_add(unreclaimed),
            db_size_in_use: EMPTY_DB_BYTES.saturating_add(in_use),
            quota: i64::try_from(self.0.quota.bytes(mvcc.live_bytes())).unwrap_or(i64::MAX),
            revision: mvcc.revision(),
            compact_revision: mvcc.compact_revision(),
            auth_revision: state.auth.revision(),
            keys: mvcc.live_keys(),
            hung_disk: self.0.disk_health.hang(),
            want: self.0.quota.want(),
            is_stepped_out: *self.driver().stepped_out().borrow(),
            alarms,
        }
    }

    /// Transfers leadership; the caller has checked that this member leads and that `target` is a voter.
    ///
    /// # Errors
    ///
    /// `Timeout` if the target did not take over.
    pub async fn move_leader(&self, target: u64) -> Result<(), Error> {
        let mut roles = self.0.driver.role_changes();
        if roles.borrow().leader == Some(MemberId(target)) {
            return Ok(());
        }

        self.0.driver.transfer(MemberId(target));
        let moved = roles.wait_for(|role| role.leader == Some(MemberId(target)));
        match tokio::time::timeout(TRANSFER_TIMEOUT, moved).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(Error::Stopped),
            Err(_) => Err(Error::Timeout),
        }
    }

    /// Opens a watch stream.
    pub fn watch(&self, address: Arc<Address>, outbox: Arc<Outbox>) -> WatchStream {
        self.0.watches.open(address, outbox)
    }

    /// Resolves once the member is stopping.
    pub async fn stopping(&self) {
        // `wait_for` fails if the member has already ended, which also counts as stopping.
        let _ = self.0.stopping.clone().wait_for(|stopping| *stopping).await;
    }

    /// Resolves once three election timeouts have passed since this member last knew a leader.
    pub async fn leaderless(&self) {
        let mut lost = self.0.driver.leader_lost();
        loop {
            let since = match lost.wait_for(Option::is_some).await.as_deref() {
                Ok(Some(since)) => *since,
                // The driver has ended.
                _ => return,
            };

            let deadline = since + self.leader_patience();
            let has_leader_again = lost.wait_for(Option::is_none);
            if tokio::time::timeout_at(deadline.into(), has_leader_again).await.is_err() {
                return;
            }
        }
    }

    /// Whether this member leads.
    pub fn leads(&self) -> bool {
        self.0.driver.role().kind == RoleKind::Leader
    }

    /// Runs `work` on a blocking thread. If it fails fatally, the member is told, and the caller gets `Stopped`.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Fatal> + Send + 'static,
    ) -> Result<T, Error> {
        match tokio::task::spawn_blocking(work).await {
            Ok(Ok(done)) => Ok(done),
            Ok(Err(fatal)) => {
                self.0.reads.fail(fatal);
                Err(Error::Stopped)
            }
            Err(_) => Err(Error::Stopped),
        }
    }

    /// Returns `read`, unless the database has failed meanwhile. After such a failure, an entry may be only partly
    /// applied, so the result of a read cannot be trusted.
    pub(super) fn unless_store_lost<T>(&self, read: T) -> Result<T, Error> {
        self.0.database.store.check().map(|()| read).map_err(|_| Error::Stopped)
    }

    /// Reports a bug as fatal, and returns the error for the client.
    fn bug(&self, text: String) -> Error {
        self.0.reads.fail(Fatal::Bug(text));
        Error::Stopped
    }
}

/// Permits a request that needs only an authenticated caller, and denies any other.
fn permit_any_user(request: &impl Accesses) -> Result<(), Error> {
    request.accesses(&mut |access| if access == Access::User { Ok(()) } else { Err(Error::PermissionDenied) })
}
