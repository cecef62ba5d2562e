//! A *report* is one occurrence of something that a component tells users about. This module decides which reports are
//! counted in the same Kubernetes event, and which are dropped by the rate limit.

use crate::controllers::{Event, InvolvedObject};
use mechi_model::keys::ObjectKey;
use mechi_model::limits::{EVENT_BURST, EVENT_MESSAGES_MAX, EVENT_REFILL_MS, EVENT_SIMILAR_MS, EVENTS_KNOWN_MAX};
use std::collections::{BTreeMap, BTreeSet};

/// Identifies an event. Reports with equal keys are counted in the same event.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EventKey {
    pub(super) source: Source,
    pub(super) is_warning: bool,
    pub(super) reason: &'static str,
    /// The message; `None` for the event that combines many similar messages.
    message: Option<String>,
}

/// A component that reports about an object. Each has its own rate limit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source {
    object: ObjectKey,
    uid: String,
    pub(super) component: String,
}

impl EventKey {
    /// The message to store in the event, given the message of its latest report.
    pub(super) fn event_message(&self, reported: &str) -> String {
        match self.message {
            Some(_) => reported.to_owned(),
            None => format!("(combined from similar events): {reported}"),
        }
    }
}

/// What is remembered of recent reports. Each map has at most [`EVENTS_KNOWN_MAX`] entries.
#[derive(Clone, Debug, Default)]
pub(super) struct Correlator {
    /// The recent messages, by the key of the event that would combine them.
    similar: BTreeMap<EventKey, SimilarMessages>,
    rate_limits: BTreeMap<Source, TokenBucket>,
}

impl Correlator {
    /// The event in which a report is counted; `None` if its source has exceeded the rate limit.
    pub(super) fn correlate(
        &mut self,
        component: &str,
        object: &InvolvedObject,
        report: &Event,
        now_ms: u64,
    ) -> Option<EventKey> {
        let source = Source { object: object.key.clone(), uid: object.uid.clone(), component: component.to_owned() };
        let mut key = EventKey { source, is_warning: report.is_warning, reason: report.reason, message: None };

        make_room(&mut self.similar, &key, |similar| similar.has_expired(now_ms));
        let similar = self.similar.entry(key.clone()).or_default();
        similar.add(&report.message, now_ms);
        if !similar.are_combined() {
            key.message = Some(report.message.clone());
        }

        make_room(&mut self.rate_limits, &key.source, |bucket| bucket.is_full(now_ms));
        let bucket = self.rate_limits.entry(key.source.clone()).or_insert(TokenBucket::full(now_ms));
        bucket.take_token(now_ms).then_some(key)
    }

    #[cfg(test)]
    pub(super) fn is_bounded(&self) -> bool {
        self.similar.len() <= EVENTS_KNOWN_MAX && self.rate_limits.len() <= EVENTS_KNOWN_MAX
    }
}

/// Makes room for a key in a full map. It drops the entries that no longer matter, and clears the map if it is still
/// full.
fn make_room<K: Ord, V>(map: &mut BTreeMap<K, V>, key: &K, is_obsolete: impl Fn(&V) -> bool) {
    if map.len() < EVENTS_KNOWN_MAX || map.contains_key(key) {
        return;
    }

    map.retain(|_, value| !is_obsolete(value));
    if map.len() >= EVENTS_KNOWN_MAX {
        map.clear();
    }
}

/// The recent messages with the same source and reason.
#[derive(Clone, Debug, Default)]
struct SimilarMessages {
    messages: BTreeSet<String>,
    last_report_ms: u64,
}

impl SimilarMessages {
    fn add(&mut self, message: &str, now_ms: u64) {
        if self.has_expired(now_ms) {
            self.messages.clear();
        }
        self.last_report_ms = now_ms;

        if !self.are_combined() {
            self.messages.insert(message.to_owned());
        }
    }

    /// Whether there are so many different messages that one event takes all further reports.
    fn are_combined(&self) -> bool {
        self.messages.len() >= EVENT_MESSAGES_MAX
    }

    fn has_expired(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.last_report_ms) > EVENT_SIMILAR_MS
    }
}

/// A rate limit. Its level is kept in milliseconds of refill time, so one token equals [`EVENT_REFILL_MS`].
#[derive(Clone, Copy, Debug)]
struct TokenBucket {
    level_ms: u64,
    updated_ms: u64,
}

impl TokenBucket {
    const CAPACITY_MS: u64 = EVENT_BURST * EVENT_REFILL_MS;

    fn full(now_ms: u64) -> Self {
        Self { level_ms: Self::CAPACITY_MS, updated_ms: now_ms }
    }

    fn level_at(&self, now_ms: u64) -> u64 {
        (self.level_ms + now_ms.saturating_sub(self.updated_ms)).min(Self::CAPACITY_MS)
    }

    fn is_full(&self, now_ms: u64) -> bool {
        self.level_at(now_ms) == Self::CAPACITY_MS
    }

    /// Takes a token if there is one, and returns whether there was.
    fn take_token(&mut self, now_ms: u64) -> bool {
        self.level_ms = self.level_at(now_ms);
        self.updated_ms = now_ms;

        let has_token = self.level_ms >= EVENT_REFILL_MS;
        if has_token {
            self.level_ms -= EVENT_REFILL_MS;
        }
        has_token
    }
}
