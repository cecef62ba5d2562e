//! Decides which reports are combined into one event, and which are dropped by the rate limit.

use crate::controllers::{Event, InvolvedObject};
use mechi_model::keys::ObjectKey;
use mechi_model::limits::{EVENT_BURST, EVENT_MESSAGES_MAX, EVENT_REFILL_MS, EVENT_SIMILAR_MS, EVENTS_KNOWN_MAX};
use std::collections::{BTreeMap, BTreeSet};

/// Identifies an event: reports with equal fields are counted in it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EventKey {
    key: ObjectKey,
    uid: String,
    pub(super) component: String,
    pub(super) is_warning: bool,
    pub(super) reason: &'static str,
    /// The message; `None` for the event that combines many similar messages.
    message: Option<String>,
}

impl EventKey {
    /// The event's message.
    pub(super) fn words(&self, message: &str) -> String {
        match self.message {
            Some(_) => message.to_owned(),
            None => format!("(combined from similar events): {message}"),
        }
    }
}

/// The recent messages with the same object, component and reason.
#[derive(Clone, Debug, Default)]
struct Aggregate {
    last_ms: u64,
    messages: BTreeSet<String>,
}

/// The token bucket of an object's events.
#[derive(Clone, Copy, Debug)]
struct TokenBucket {
    /// The tokens that are left, in milliseconds of refilling.
    left_ms: u64,
    last_ms: u64,
}

/// The recent events.
#[derive(Clone, Debug, Default)]
pub(super) struct Correlator {
    similar: BTreeMap<EventKey, Aggregate>,
    buckets: BTreeMap<(String, ObjectKey, String), TokenBucket>,
}

impl Correlator {
    /// The event in which a report is counted; `None` if the object has exceeded its rate limit.
    pub(super) fn correlate(
        &mut self,
        component: &str,
        about: &InvolvedObject,
        note: &Event,
        now_ms: u64,
    ) -> Option<EventKey> {
        let mut key = EventKey {
            key: about.key.clone(),
            uid: about.uid.clone(),
            component: component.to_owned(),
            is_warning: note.is_warning,
            reason: note.reason,
            message: None,
        };
        let is_similar = self.similar(&key, &note.message, now_ms);
        key.message = (!is_similar).then(|| note.message.clone());
        self.take_token((component.to_owned(), about.key.clone(), about.uid.clone()), now_ms).then_some(key)
    }

    /// Whether there are so many similar messages that they are combined.
    fn similar(&mut self, group: &EventKey, message: &str, now_ms: u64) -> bool {
        let is_over = |last_ms: u64| now_ms.saturating_sub(last_ms) > EVENT_SIMILAR_MS;
        if self.similar.len() >= EVENTS_KNOWN_MAX && !self.similar.contains_key(group) {
            self.similar.retain(|_, similar| !is_over(similar.last_ms));
            if self.similar.len() >= EVENTS_KNOWN_MAX {
                self.similar.clear();
            }
        }
        let similar = self.similar.entry(group.clone()).or_default();
        if is_over(similar.last_ms) {
            similar.messages.clear();
        }
        similar.last_ms = now_ms;
        if !similar.messages.contains(message) && similar.messages.len() < EVENT_MESSAGES_MAX {
            similar.messages.insert(message.to_owned());
            // The last message's event combines all further ones.
            return similar.messages.len() == EVENT_MESSAGES_MAX;
        }
        similar.messages.len() == EVENT_MESSAGES_MAX
    }

    #[cfg(test)]
    pub(super) fn is_bounded(&self) -> bool {
        self.similar.len() <= EVENTS_KNOWN_MAX && self.buckets.len() <= EVENTS_KNOWN_MAX
    }

    fn take_token(&mut self, whose: (String, ObjectKey, String), now_ms: u64) -> bool {
        let full_ms = EVENT_BURST * EVENT_REFILL_MS;
        let refilled = |bucket: &TokenBucket| (bucket.left_ms + now_ms.saturating_sub(bucket.last_ms)).min(full_ms);
        if self.buckets.len() >= EVENTS_KNOWN_MAX && !self.buckets.contains_key(&whose) {
            self.buckets.retain(|_, bucket| refilled(bucket) < full_ms);
            if self.buckets.len() >= EVENTS_KNOWN_MAX {
                self.buckets.clear();
            }
        }
        let bucket = self.buckets.entry(whose).or_insert(TokenBucket { left_ms: full_ms, last_ms: now_ms });
        (bucket.left_ms, bucket.last_ms) = (refilled(bucket), now_ms);
        let may = bucket.left_ms >= EVENT_REFILL_MS;
        if may {
            bucket.left_ms -= EVENT_REFILL_MS;
        }
        may
    }
}
