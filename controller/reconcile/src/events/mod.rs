//! Records Kubernetes events. Best effort: their number is bounded, and they are dropped before they slow anything
//! down.
//!
//! In reading order: `correlator` (which reports are combined into one event), and here the recorder. As in client-go,
//! and with its numbers, repeated reports are counted in one event, many similar messages are combined, and an object
//! with too many events is rate-limited. Events are stored under leases, one for each minute, and outside the prefix
//! that caches watch.
//!
//! The recorder does no I/O: [`Recorder::next_request`] returns the next request, and its response goes to the method
//! that is named after it.
//!
//! - Source: client-go `tools/record/event.go` and `events_cache.go`; lease reuse as in the apiserver's
//!   `storage/etcd3/lease_manager.go`.

mod correlator;

use crate::controllers::{Event, InvolvedObject, Now};
use correlator::{Correlator, EventKey};
use mechi_model::digest::fnv;
use mechi_model::keys::EVENTS;
use mechi_model::kv::{Error, Guard, LeaseId, Outcome, Revision, Txn};
use mechi_model::limits::{
    EVENT_LEASE_MS, EVENT_TRIES_MAX, EVENT_TTL_MS, EVENTS_BATCH_MAX, EVENTS_KNOWN_MAX, EVENTS_WAITING_MAX,
};
use mechi_model::objects::resources::Resource;
use mechi_model::types::event::{Event as EventObject, EventSource, ObjectReference};
use mechi_model::types::meta::ObjectMeta;
use std::collections::{BTreeMap, VecDeque};

/// Wait after a failure.
const RETRY_MS: u64 = 1_000;

/// The namespace of events about objects without one.
const DEFAULT_NAMESPACE: &str = "default";

/// A request to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Grant a lease with a TTL of so many milliseconds.
    Grant(u64),
    /// Write events.
    Write(Txn),
}

/// The name of [`Request`] in version 0.1.0.
#[deprecated(note = "renamed to `Request`")]
pub type Ask = Request;

/// An event and its state.
#[derive(Clone, Debug)]
struct Known {
    event: EventObject,
    /// The revision of its last write; 0 if it is not in the store.
    modified: Revision,
    is_waiting: bool,
    tries: usize,
    used: u64,
}

/// Records events.
///
/// Invariants: it keeps at most [`EVENTS_KNOWN_MAX`] events, of which at most [`EVENTS_WAITING_MAX`] wait to be
/// written; one transaction is in flight at a time.
#[derive(Clone, Debug)]
pub struct Recorder {
    /// The instance, which makes the events' names unique.
    instance: String,
    correlator: Correlator,
    known: BTreeMap<EventKey, Known>,
    waiting: VecDeque<EventKey>,
    in_flight: Vec<EventKey>,
    is_asking: bool,
    /// The lease, and when its request was sent.
    lease: Option<(LeaseId, u64)>,
    rest_until_ms: u64,
    turns: u64,
    dropped: u64,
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
            is_asking: false,
            lease: None,
            rest_until_ms: 0,
            turns: 0,
            dropped: 0,
        }
    }

    /// Takes a component's events. Events without an object are ignored.
    pub fn record(&mut self, component: &str, reports: &[Event], now: Now) {
        for report in reports {
            let Some(object) = &report.about else { continue };
            match self.correlator.correlate(component, object, report, now.ms) {
                Some(event_key) => self.count_event(event_key, object, report, now),
                None => self.dropped += 1,
            }
        }
    }

    fn count_event(&mut self, event_key: EventKey, object: &InvolvedObject, report: &Event, now: Now) {
        self.turns += 1;
        if !self.known.contains_key(&event_key) {
            self.make_room();
            let event = self.event(&event_key, object, now);
            self.known.insert(event_key.clone(), Known { event, modified: 0, is_waiting: false, tries: 0, used: 0 });
        }
        let known = self.known.get_mut(&event_key).expect("it was just put in");
        known.used = self.turns;
        known.event.count = known.event.count.saturating_add(1);
        known.event.last_timestamp = Some(now.time);
        known.event.message = event_key.words(&report.message);
        known.event.involved_object.resource_version.clone_from(&object.resource_version);
        if known.is_waiting {
            return;
        }
        if self.waiting.len() >= EVENTS_WAITING_MAX {
            self.dropped += 1;
            return;
        }
        (known.is_waiting, known.tries) = (true, 0);
        self.waiting.push_back(event_key);
    }

    /// Forgets the events that were not used for the longest time, if there are too many.
    fn make_room(&mut self) {
        if self.known.len() < EVENTS_KNOWN_MAX {
            return;
        }
        // A quarter at once, so that the sort is rare.
        let mut used: Vec<u64> =
            self.known.values().filter(|known| !known.is_waiting).map(|known| known.used).collect();
        used.sort_unstable();
        let until = used[used.len() / 4];
        self.known.retain(|_, known| known.is_waiting || known.used > until);
    }

    fn event(&self, event_key: &EventKey, object: &InvolvedObject, now: Now) -> EventObject {
        let key = &object.key;
        let resource = Resource::of_key(key);
        let namespace = if resource.is_namespaced { key.namespace() } else { DEFAULT_NAMESPACE };
        let bytes = self.instance.bytes().chain(now.ms.to_le_bytes()).chain(now.time.0.to_le_bytes());
        let number = fnv(bytes.chain(self.turns.to_le_bytes()));
        EventObject {
            api_version: "v1".to_owned(),
            kind: "Event".to_owned(),
            metadata: ObjectMeta {
                name: format!("{}.{number:016x}", key.name()),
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
            source: EventSource { component: event_key.component.clone(), ..Default::default() },
            first_timestamp: Some(now.time),
            r#type: if event_key.is_warning { "Warning" } else { "Normal" }.to_owned(),
            ..Default::default()
        }
    }

    /// The next request, if there is one. There is none while a response is outstanding.
    pub fn next_request(&mut self, now_ms: u64) -> Option<Request> {
        if self.is_asking || self.waiting.is_empty() || now_ms < self.rest_until_ms {
            return None;
        }
        self.is_asking = true;
        let lease = self.lease.filter(|(_, since_ms)| now_ms < since_ms + EVENT_LEASE_MS);
        let Some((lease, _)) = lease else { return Some(Request::Grant(EVENT_TTL_MS + EVENT_LEASE_MS)) };
        let mut txn = Txn::new();
        while let Some(event_key) = self.waiting.front().filter(|_| self.in_flight.len() < EVENTS_BATCH_MAX) {
            let known = self.known.get_mut(event_key).expect("what waits is known");
            let meta = &known.event.metadata;
            let key = format!("{EVENTS}{}/{}", meta.namespace, meta.name);
            let value = serde_json::to_vec(&known.event).expect("events have text as keys");
            // A missing key has modification revision 0.
            let guard = Guard::Seen { key: key.clone().into(), modified: known.modified };
            let one = Txn::new().guard(guard).put_leased(key, value, lease);
            if !txn.fits_with(&one) && !txn.is_empty() {
                break;
            }
            txn = txn.and(one);
            known.is_waiting = false;
            self.in_flight.extend(self.waiting.pop_front());
        }
        Some(Request::Write(txn))
    }

    /// Takes the response to [`Request::Grant`], which was sent at `asked_ms`.
    pub fn granted(&mut self, answer: Result<LeaseId, Error>, asked_ms: u64, now_ms: u64) {
        self.is_asking = false;
        match answer {
            Ok(lease) => self.lease = Some((lease, asked_ms)),
            Err(_) => self.rest_until_ms = now_ms + RETRY_MS,
        }
    }

    /// Takes the response to [`Request::Write`].
    pub fn written(&mut self, answer: &Result<Outcome, Error>, now_ms: u64) {
        self.is_asking = false;
        let in_flight = std::mem::take(&mut self.in_flight);
        match answer {
            Ok(Outcome::Committed(revision)) => {
                for event_key in &in_flight {
                    if let Some(known) = self.known.get_mut(event_key) {
                        known.modified = *revision;
                    }
                }
                return;
            }
            // Some events expired, or an earlier transaction whose response was lost wrote them. No other recorder uses
            // the names.
            Ok(Outcome::Refused { seen, .. }) => {
                for (event_key, seen) in in_flight.iter().zip(seen) {
                    if let Some(known) = self.known.get_mut(event_key) {
                        known.modified = seen.modified;
                    }
                }
            }
            Err(Error::LeaseNotFound) => self.lease = None,
            Err(_) => self.rest_until_ms = now_ms + RETRY_MS,
        }
        for event_key in in_flight.into_iter().rev() {
            let Some(known) = self.known.get_mut(&event_key) else { continue };
            if known.is_waiting {
                continue;
            }
            known.tries += 1;
            if known.tries >= EVENT_TRIES_MAX || self.waiting.len() >= EVENTS_WAITING_MAX {
                self.dropped += 1;
                continue;
            }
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
        self.rest_until_ms
    }
}

#[cfg(test)]
mod tests;
