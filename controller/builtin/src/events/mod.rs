//! Records what the controllers and the scheduler report, as Kubernetes events.
//!
//! Recording is best effort: the number of events is bounded, and they are dropped before they slow anything down. As
//! in client-go (`tools/record`), and with the same limits, repeated reports are counted in one event, many similar
//! messages are combined, and an object with too many events is rate-limited.
//!
//! Events lie outside the prefix that caches watch, and expire with a lease of the store. As in Kubernetes' API server,
//! all events of one minute share a lease.
//!
//! The recorder does no I/O. [`Recorder::next_request`] returns a request, and the caller passes the response to
//! [`Recorder::granted`] or [`Recorder::written`].

mod correlator;

use crate::controllers::{Event, InvolvedObject, Now};
use correlator::{Correlator, EventKey};
use mechi_model::digest::fnv;
use mechi_model::keys::EVENTS;
use mechi_model::kv::{Error, Guard, LeaseId, Outcome, Revision, Txn};
use mechi_model::limits::{
    EVENT_LEASE_MS, EVENT_TRIES_MAX, EVENT_TTL_MS, EVENTS_BATCH_MAX, EVENTS_KNOWN_MAX, EVENTS_WAITING_MAX,
};
use mechi_model::rules::resources::Resource;
use mechi_model::types::event::{Event as EventObject, EventSource, ObjectReference};
use mechi_model::types::meta::ObjectMeta;
use std::collections::{BTreeMap, VecDeque};

/// The wait after a failed request.
const RETRY_MS: u64 = 1_000;

/// The namespace of events about objects without one.
const DEFAULT_NAMESPACE: &str = "default";

/// A request to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Grant a lease with a TTL of this many milliseconds.
    Grant(u64),
    /// Write events.
    Write(Txn),
}

/// Records events.
///
/// It knows at most [`EVENTS_KNOWN_MAX`] events, of which at most [`EVENTS_WAITING_MAX`] wait to be written. One
/// request is in flight at a time.
///
/// # Examples
///
/// ```
/// # mod mechi_controller { pub use {mechi_model::*, mechi_builtin::*}; }
/// use mechi_controller::controllers::{Event, InvolvedObject, Now};
/// use mechi_controller::events::{Recorder, Request};
/// use mechi_controller::keys::{EVENTS, Kind, ObjectKey, prefix_end};
/// use mechi_controller::kv::{Range, memory::Memory};
///
/// let key = ObjectKey::new(Kind::Pod, "shop", "web");
/// let pod = InvolvedObject { key, uid: String::new(), resource_version: String::new() };
/// let event = Event { about: Some(pod), is_warning: true, reason: "NoTeam", message: "it has no team".into() };
///
/// let now = Now::default();
/// let mut recorder = Recorder::new("replica-1");
/// recorder.record("team-controller", &[event.clone(), event], now);
///
/// let mut store = Memory::new(1);
/// while let Some(request) = recorder.next_request(now.ms) {
///     match request {
///         Request::Grant(ttl_ms) => recorder.granted(Ok(store.grant(ttl_ms, now.ms)), now.ms, now.ms),
///         Request::Write(txn) => recorder.written(&store.txn(&txn), now.ms),
///     }
/// }
///
/// // One event counts both reports.
/// let events = store.range(&Range { key: EVENTS.into(), end: prefix_end(EVENTS).into(), ..Range::default() })?;
/// assert_eq!(events.items.len(), 1);
/// # anyhow::Ok(())
/// ```
#[derive(Clone, Debug)]
pub struct Recorder {
    /// The name of this process, which makes the events' names unique.
    instance: String,
    correlator: Correlator,
    known: BTreeMap<EventKey, KnownEvent>,
    /// The events that have to be written, in order.
    waiting: VecDeque<EventKey>,
    /// The events of the transaction in flight, in the order of its guards.
    in_flight: Vec<EventKey>,
    awaits_response: bool,
    lease: Option<Lease>,
    /// No request is made before this time.
    retry_at_ms: u64,
    /// The number of reports that were counted in an event.
    report_count: u64,
    dropped: u64,
}

/// An event in which further reports may be counted.
#[derive(Clone, Debug)]
struct KnownEvent {
    event: EventObject,
    /// The revision of its last write. It is 0 if the event is not in the store.
    modified: Revision,
    /// Whether it is in the queue of waiting events.
    is_waiting: bool,
    /// How many times writing its present state has failed.
    failed_writes: usize,
    /// The recorder's `report_count` when this event was last reported. The events with the lowest values are forgotten
    /// first.
    last_report: u64,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    id: LeaseId,
    /// When the lease was requested, which is the earliest time at which its TTL can have started.
    requested_ms: u64,
}

impl Recorder {
    /// Records events under the name of an instance, which must be unique among running processes.
    pub fn new(instance: &str) -> Self {
        Self {
            instance: instance.to_owned(),
            correlator: Correlator::default(),
            known: BTreeMap::new(),
            waiting: VecDeque::new(),
            in_flight: Vec::new(),
            awaits_response: false,
            lease: None,
            retry_at_ms: 0,
            report_count: 0,
            dropped: 0,
        }
    }

    /// Takes a component's events. Events without an object are ignored.
    pub fn record(&mut self, component: &str, reports: &[Event], now: Now) {
        for report in reports {
            let Some(object) = &report.about else { continue };
            let Some(event_key) = self.correlator.correlate(component, object, report, now.ms) else {
                self.dropped += 1;
                continue;
            };
            self.count_report(&event_key, object, report, now);
            self.enqueue(event_key);
        }
    }

    /// Counts a report in its event, which is created if it is not known.
    fn count_report(&mut self, event_key: &EventKey, object: &InvolvedObject, report: &Event, now: Now) {
        self.report_count += 1;
        if !self.known.contains_key(event_key) {
            self.forget_oldest_if_full();
            let event = self.new_event(event_key, object, now);
            let known = KnownEvent { event, modified: 0, is_waiting: false, failed_writes: 0, last_report: 0 };
            self.known.insert(event_key.clone(), known);
        }

        let known = self.known.get_mut(event_key).expect("it was just inserted");
        known.last_report = self.report_count;
        known.event.count = known.event.count.saturating_add(1);
        known.event.last_timestamp = Some(now.time);
        known.event.message = event_key.event_message(&report.message);
        known.event.involved_object.resource_version.clone_from(&object.resource_version);
    }

    /// Queues a known event for writing, unless it is already queued or the queue is full.
    fn enqueue(&mut self, event_key: EventKey) {
        let known = self.known.get_mut(&event_key).expect("only known events are written");
        if known.is_waiting {
            return;
        }
        if self.waiting.len() >= EVENTS_WAITING_MAX {
            self.dropped += 1;
            return;
        }

        known.is_waiting = true;
        known.failed_writes = 0;
        self.waiting.push_back(event_key);
    }

    /// At the bound, forgets the least recently reported events. It forgets a quarter at a time, so that sorting is
    /// rare.
    fn forget_oldest_if_full(&mut self) {
        const { assert!(EVENTS_WAITING_MAX < EVENTS_KNOWN_MAX, "some known events are not waiting") };
        if self.known.len() < EVENTS_KNOWN_MAX {
            return;
        }

        let idle = self.known.values().filter(|known| !known.is_waiting);
        let mut last_reports: Vec<u64> = idle.map(|known| known.last_report).collect();
        last_reports.sort_unstable();
        let cutoff = last_reports[last_reports.len() / 4];
        self.known.retain(|_, known| known.is_waiting || known.last_report > cutoff);
    }

    fn new_event(&self, event_key: &EventKey, object: &InvolvedObject, now: Now) -> EventObject {
        let key = &object.key;
        let resource = Resource::of_key(key);
        let namespace = if resource.is_namespaced { key.namespace() } else { DEFAULT_NAMESPACE };

        let times = now.ms.to_le_bytes().into_iter().chain(now.time.0.to_le_bytes());
        let suffix = fnv(self.instance.bytes().chain(times).chain(self.report_count.to_le_bytes()));

        EventObject {
            api_version: "v1".to_owned(),
            kind: "Event".to_owned(),
            metadata: ObjectMeta {
                name: format!("{}.{suffix:016x}", key.name()),
                namespace: namespace.to_owned(),
                creation_timestamp: Some(now.time),
                ..Default::default()
            },
            involved_object: ObjectReference {
                api_version: resource.api_version(),
                kind: resource.kind.to_string(),
                namespace: key.namespace().to_owned(),
                name: key.name().to_owned(),
                uid: object.uid.clone(),
                ..Default::default()
            },
            reason: event_key.reason.to_owned(),
            source: EventSource { component: event_key.source.component.clone(), ..Default::default() },
            first_timestamp: Some(now.time),
            r#type: if event_key.is_warning { "Warning" } else { "Normal" }.to_owned(),
            ..Default::default()
        }
    }

    /// The next request, if there is one. There is none while a response is outstanding.
    pub fn next_request(&mut self, now_ms: u64) -> Option<Request> {
        if self.awaits_response || self.waiting.is_empty() || now_ms < self.retry_at_ms {
            return None;
        }
        self.awaits_response = true;

        // New events are attached to the same lease for `EVENT_LEASE_MS`. We add that time to the TTL, so that even the
        // last of them lives for the full `EVENT_TTL_MS`.
        match self.lease {
            Some(lease) if now_ms < lease.requested_ms + EVENT_LEASE_MS => {
                Some(Request::Write(self.take_batch(lease.id)))
            }
            _ => Some(Request::Grant(EVENT_TTL_MS + EVENT_LEASE_MS)),
        }
    }

    /// Moves as many waiting events as fit into one transaction.
    fn take_batch(&mut self, lease: LeaseId) -> Txn {
        let mut txn = Txn::new();
        while self.in_flight.len() < EVENTS_BATCH_MAX {
            let Some(event_key) = self.waiting.pop_front() else { break };
            let known = self.known.get_mut(&event_key).expect("a waiting event is never forgotten");

            // An event that is too large by itself is sent alone, and dropped after `EVENT_TRIES_MAX` failures.
            let write = known.write(lease);
            if !txn.is_empty() && !txn.fits_with(&write) {
                self.waiting.push_front(event_key);
                break;
            }

            txn = txn.and(write);
            known.is_waiting = false;
            self.in_flight.push(event_key);
        }
        txn
    }

    /// Takes the response to [`Request::Grant`], which was sent at `asked_ms`.
    pub fn granted(&mut self, answer: Result<LeaseId, Error>, asked_ms: u64, now_ms: u64) {
        self.awaits_response = false;
        match answer {
            Ok(id) => self.lease = Some(Lease { id, requested_ms: asked_ms }),
            Err(_) => self.retry_at_ms = now_ms + RETRY_MS,
        }
    }

    /// Takes the response to [`Request::Write`].
    pub fn written(&mut self, answer: &Result<Outcome, Error>, now_ms: u64) {
        self.awaits_response = false;
        let batch = std::mem::take(&mut self.in_flight);

        match answer {
            Ok(Outcome::Committed(revision)) => {
                for event_key in &batch {
                    self.set_modified(event_key, *revision);
                }
                return;
            }
            // No other recorder uses these names. So a guard fails only if events have expired, or an earlier
            // transaction has written them and its response was lost. Either way, the next write may replace what the
            // store has.
            Ok(Outcome::Refused { seen, .. }) => {
                for (event_key, seen) in batch.iter().zip(seen) {
                    self.set_modified(event_key, seen.modified);
                }
            }
            Err(Error::LeaseNotFound) => self.lease = None,
            Err(_) => self.retry_at_ms = now_ms + RETRY_MS,
        }

        // Each event is pushed to the front of the queue, so iterating in reverse preserves their order.
        for event_key in batch.into_iter().rev() {
            self.retry(event_key);
        }
    }

    fn set_modified(&mut self, event_key: &EventKey, revision: Revision) {
        // The event may have been forgotten while it was in flight.
        if let Some(known) = self.known.get_mut(event_key) {
            known.modified = revision;
        }
    }

    /// Puts an event whose write has failed at the front of the queue, or drops it.
    fn retry(&mut self, event_key: EventKey) {
        let Some(known) = self.known.get_mut(&event_key) else { return };
        if known.is_waiting {
            return;
        }

        known.failed_writes += 1;
        if known.failed_writes >= EVENT_TRIES_MAX || self.waiting.len() >= EVENTS_WAITING_MAX {
            self.dropped += 1;
        } else {
            known.is_waiting = true;
            self.waiting.push_front(event_key);
        }
    }

    /// The number of events that wait to be written.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// How many reports were dropped.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// When to ask for the next request, if nothing happens before.
    pub fn due_ms(&self) -> u64 {
        self.retry_at_ms
    }
}

impl KnownEvent {
    /// Writes the event, guarded by its last write.
    fn write(&self, lease: LeaseId) -> Txn {
        let meta = &self.event.metadata;
        let key = format!("{EVENTS}{}/{}", meta.namespace, meta.name);
        let value = serde_json::to_vec(&self.event).expect("events have text as keys");
        Txn::new().guard(Guard::Seen { key: key.clone().into(), modified: self.modified }).put_leased(key, value, lease)
    }
}

#[cfg(test)]
mod tests;
