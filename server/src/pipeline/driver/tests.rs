//! The driver with a log in memory and an apply thread that only answers: what clients see, and when.

use super::*;
use crate::pipeline::stage::Each;
use crate::pipeline::wal_stage::{Request as WalRequest, wal_queue};
use mechi_core::auth::Caller;
use mechi_core::effect::RoleKind;
use mechi_core::lease::LeaseEvent;
use mechi_core::member::MemberConfig;
use mechi_core::membership::Configuration;
use mechi_core::outcome::{Error, Response};
use mechi_core::raft::ReplicaConfig;
use mechi_core::types::LeaseId;
use mechi_core::wal::record::Record;
use mechi_proto::etcdserverpb::PutRequest;
use mechi_proto::mechipb::{self, command::Request};
use parking_lot::Mutex;
use std::sync::Arc;

/// A log in memory. Its fsync does not return while `gate` is locked.
#[derive(Clone, Default)]
struct MemoryLog {
    records: Arc<Mutex<Vec<Record>>>,
    /// The number of records before the last mark.
    marked: Arc<Mutex<usize>>,
    gate: Arc<tokio::sync::Mutex<()>>,
}

impl MemoryLog {
    /// Does the work of the log; returns whether it goes on.
    fn serve(&self, request: WalRequest, driver: &DriverHandle) -> bool {
        match request {
            WalRequest::Persist { ticket, records, sync } => {
                self.records.lock().extend(records);
                if sync {
                    while self.gate.try_lock().is_err() {
                        std::thread::sleep(Duration::from_millis(1));
                    }
                    driver.feed(Input::Persisted(ticket));
                }
            }
            WalRequest::CloseClean { applied, done } => {
                self.records.lock().push(Record::Clean { applied });
                done.send(()).unwrap();
                return false;
            }
            WalRequest::Mark => *self.marked.lock() = self.records.lock().len(),
            other => panic!("the driver does not ask for {other:?}"),
        }
        true
    }
}

struct Fixture {
    handle: DriverHandle,
    wal: WalHandle,
    log: MemoryLog,
    /// What the driver sent to other members.
    sent: Arc<Mutex<Vec<(MemberId, Outgoing)>>>,
    threads: Vec<JoinHandle<()>>,
}

/// Starts a single member with an apply thread that answers every command.
fn start_single(leases: Vec<mechipb::Lease>) -> Fixture {
    start_of([MemberId(1)], leases)
}

/// Starts member 1 of a cluster, as [`start_single`] does.
fn start_of(voters: impl IntoIterator<Item = MemberId>, leases: Vec<mechipb::Lease>) -> Fixture {
    let replica = ReplicaConfig::new(MemberId(1), Configuration::founding(voters), 10);
    let config = MemberConfig { leases, ..MemberConfig::empty(replica) };
    let pending = Pending::default();
    let (handle, queue) = queue(pending.clone(), Duration::from_secs(20));
    let (wal, wal_queue) = wal_queue();
    let apply = Stage::new("apply");
    let sent = Arc::<Mutex<Vec<_>>>::default();
    let sending = sent.clone();
    let driver = Driver {
        id: MemberId(1),
        member: Member::new(config).unwrap(),
        queue,
        pending: pending.clone(),
        replies: Replies::default(),
        wal: wal.clone(),
        apply: apply.clone(),
        send: Box::new(move |to, outgoing| sending.lock().push((to, outgoing))),
        build_snapshot: Box::new(|| {}),
        diverged: Box::new(|_| {}),
        slow_disk: Box::new(|_, _, _| {}),
        leader_ticked: Box::new(|_| {}),
    };
    let log = MemoryLog::default();
    let (thread_log, persisted) = (log.clone(), handle.clone());
    let wal_thread = wal_queue.requests.spawn(Each(move |request| thread_log.serve(request, &persisted))).unwrap();
    let applier = handle.clone();
    let worker = Each(move |committed| {
        let Committed::Entries(entries) = committed else { return false };
        apply_entries(&applier, &pending, &entries);
        true
    });
    let apply_thread = apply.spawn(worker).unwrap();
    Fixture { handle, wal, log, sent, threads: vec![driver.spawn().unwrap(), wal_thread, apply_thread] }
}

fn apply_entries(handle: &DriverHandle, pending: &Pending, entries: &[Entry]) {
    for entry in entries {
        let mut events = Vec::new();
        let mut answers = Vec::new();
        if !entry.data.is_empty() {
            for command in mechi_core::command::decode(&entry.data).unwrap().commands {
                if let Some(Request::LeaseExpire(wish)) = &command.request {
                    events.push(LeaseEvent::Revoked { id: LeaseId(wish.id), grant_index: wish.grant_index });
                }
                if let Some(Request::LeaseCheckpoint(request)) = &command.request {
                    for note in &request.checkpoints {
                        events.push(LeaseEvent::Checkpointed {
                            id: LeaseId(note.id),
                            grant_index: 0,
                            remaining_ttl: note.remaining_ttl,
                        });
                    }
                }
                answers.push((command.id, Ok(Response::Internal)));
            }
        }
        handle.feed(Input::Applied {
            index: entry.index,
            lease_events: events,
            digests: Vec::new(),
            conf_changes: Vec::new(),
        });
        pending.answer(answers);
    }
}

impl Fixture {
    async fn stop(self) {
        self.handle.stop();
        let mut threads = self.threads.into_iter();
        threads.next().expect("the driver").join().unwrap();
        self.wal.close_clean(9).await;
        for thread in threads {
            thread.join().unwrap();
        }
        assert_eq!(self.log.records.lock().last(), Some(&Record::Clean { applied: 9 }));
    }
}

fn put() -> Request {
    Request::Put(PutRequest { key: "k".into(), ..Default::default() })
}

/// Waits until this member's lessor is active.
async fn judges(handle: &DriverHandle) {
    while handle.time_to_live(LeaseId(5)).await == Err(Error::NotLeader) {
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_is_answered_and_a_read_covers_it() {
    let fixture = start_single(Vec::new());
    fixture.handle.role_changes().wait_for(|role| role.settled).await.unwrap();
    assert_eq!(fixture.handle.propose(&Caller::Anonymous, put()).await, Ok(Response::Internal));
    assert!(fixture.handle.read().await.unwrap() >= 2);
    assert_eq!(fixture.handle.role().leader, Some(MemberId(1)));
    assert_eq!(*fixture.handle.leader_lost().borrow(), None);
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_the_last_write_the_log_gets_its_commit_index_and_a_mark() {
    let fixture = start_single(Vec::new());
    fixture.handle.role_changes().wait_for(|role| role.settled).await.unwrap();
    fixture.handle.propose(&Caller::Anonymous, put()).await.unwrap();
    let is_complete = || {
        let marked = *fixture.log.marked.lock();
        let records = fixture.log.records.lock();
        marked + 1 >= records.len() && matches!(records.last(), Some(Record::HardState(state)) if state.commit == 2)
    };
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_complete() {
        assert!(Instant::now() < deadline, "{:?}", fixture.log.records.lock());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    fixture.stop().await;
}

/// etcd #14370: a single member acknowledged as soon as it had proposed, and lost the write in a power cut.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reg_14370_single_node_ack_after_fsync() {
    let fixture = start_single(Vec::new());
    fixture.handle.role_changes().wait_for(|role| role.settled).await.unwrap();
    let gate = fixture.log.gate.clone();
    let held = gate.lock().await;
    let handle = fixture.handle.clone();
    let client = tokio::spawn(async move { handle.propose(&Caller::Anonymous, put()).await });
    // The write reaches the log while its fsync cannot return.
    while !fixture.log.records.lock().iter().any(|record| matches!(record, Record::Entry(entry) if entry.index == 2)) {
        tokio::task::yield_now().await;
    }
    assert!(fixture.handle.read().await.unwrap() < 2);
    assert!(!client.is_finished());
    drop(held);
    assert_eq!(client.await.unwrap(), Ok(Response::Internal));
    fixture.stop().await;
}

/// Without the refusal, the author would send its batch again and again, and its client would wait until it gives up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_malformed_batch_is_refused_at_its_author() {
    let fixture = start_single(Vec::new());
    fixture.handle.role_changes().wait_for(|role| role.settled).await.unwrap();
    fixture.handle.feed(Input::Forwarded { from: MemberId(2), batch: "no batch".into() });
    while fixture.sent.lock().is_empty() {
        tokio::task::yield_now().await;
    }
    assert!(matches!(fixture.sent.lock()[..], [(MemberId(2), Outgoing::Refused { .. })]), "{:?}", fixture.sent.lock());
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_is_renewed_cleared_of_its_checkpoint_and_ended_through_the_log() {
    let lease = |id, ttl, remaining_ttl| mechipb::Lease { id, ttl, remaining_ttl, grant_index: 0 };
    let fixture = start_single(vec![lease(7, 600, 0), lease(8, 600, 300), lease(9, 1, 0)]);
    let handle = fixture.handle.clone();
    judges(&handle).await;
    assert_eq!(handle.leases().await.unwrap(), [LeaseId(9), LeaseId(8), LeaseId(7)]);
    assert_eq!(handle.keep_alive(LeaseId(7)).await, Ok(600));
    assert_eq!(handle.keep_alive(LeaseId(8)).await, Ok(600));
    assert_eq!(handle.keep_alive(LeaseId(5)).await, Ok(0));
    assert_eq!(handle.time_to_live(LeaseId(5)).await, Ok(None));
    let left = handle.time_to_live(LeaseId(8)).await.unwrap().unwrap();
    assert!(left.granted_ttl == 600 && left.ttl >= 590, "{left:?}");
    while handle.time_to_live(LeaseId(9)).await.unwrap().is_some() {
        tokio::task::yield_now().await;
    }
    assert_eq!(handle.keep_alive(LeaseId(9)).await, Ok(0));
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_a_leader_reports_since_when() {
    let fixture = start_of([MemberId(1), MemberId(2)], Vec::new());
    let lost = fixture.handle.leader_lost();
    let since = lost.borrow().expect("no leader at the start");
    // Becoming a candidate does not reset the time.
    fixture.handle.role_changes().wait_for(|role| role.kind != RoleKind::Follower).await.unwrap();
    assert_eq!(*lost.borrow(), Some(since));
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_driver_answers_with_stopped() {
    let fixture = start_single(Vec::new());
    let handle = fixture.handle.clone();
    fixture.stop().await;
    assert_eq!(handle.propose(&Caller::Anonymous, put()).await, Err(Error::Stopped));
    assert_eq!(handle.read().await, Err(Error::Stopped));
}
