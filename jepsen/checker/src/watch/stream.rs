//! Checks one watch stream against the real changes, response by response.
//!
//! The checker tracks the stream's *position*: the revision up to which the watcher believes that it has all events.
//! Events and progress notifications advance the position. No advance may skip a change that the watch selects.

use super::record::{Event, Received, Request, Stream};
use super::{Ending, Truth};
use crate::model::Change;
use crate::verdict::Finding;
use bytes::Bytes;
use std::collections::BTreeMap;

/// Returns all findings about a stream.
pub(super) fn check(stream: &Stream, truth: &Truth, ending: &Ending) -> Vec<Finding> {
    let mut checker = StreamChecker::new(stream, truth);
    for (at_ns, received) in &stream.received {
        checker.check_response(*at_ns, received);
    }
    checker.check_end(ending);
    checker.findings
}

struct StreamChecker<'a> {
    stream: &'a Stream,
    request: &'a Request,
    truth: &'a Truth,
    findings: Vec<Finding>,

    is_created: bool,
    is_cancelled: bool,
    /// The stream's position. For a watch without a start revision, it is `None` until the server confirms the
    /// creation.
    position: Option<i64>,
    newest_event_revision: i64,
    newest_header_revision: i64,
    /// The highest revision that a progress notification has reported. All later events must have a higher revision.
    newest_progress_revision: i64,
    /// The revision whose last fragment has not arrived yet.
    partial: Option<PartialRevision>,
    /// How many events have arrived for each revision and key.
    event_counts: BTreeMap<(i64, Bytes), usize>,
}

struct PartialRevision {
    revision: i64,
    events: Vec<Event>,
}

/// An event, and the change that it should show.
struct Matched<'e, 'a> {
    event: &'e Event,
    /// `None` if the watch selects no such change.
    change: Option<&'a Change>,
}

impl<'a> StreamChecker<'a> {
    fn new(stream: &'a Stream, truth: &'a Truth) -> Self {
        let request = &stream.request;
        Self {
            stream,
            request,
            truth,
            findings: Vec::new(),
            is_created: false,
            is_cancelled: false,
            position: if request.start_revision > 0 { Some(request.start_revision - 1) } else { None },
            newest_event_revision: 0,
            newest_header_revision: 0,
            newest_progress_revision: 0,
            partial: None,
            event_counts: BTreeMap::new(),
        }
    }

    fn report(&mut self, rule: &str, text: String) {
        let Stream { id, node, .. } = self.stream;
        self.findings.push(Finding::new(rule, format!("stream {id} of {node}: {text}"), [*id]));
    }

    fn check_response(&mut self, at_ns: u64, received: &Received) {
        if self.is_cancelled {
            self.report("W11", format!("{received:?} came after it was cancelled"));
        }
        self.check_header(received);

        // The server refuses a watch by cancelling it without creating it.
        let may_come_first = matches!(received, Received::Created { .. } | Received::Cancelled { .. });
        if !self.is_created && !may_come_first {
            self.report("W11", format!("{received:?} came before it was created"));
        }

        match received {
            Received::Created { revision } => self.check_created(*revision),
            Received::Events { revision, fragment, events } => self.check_events(at_ns, *revision, *fragment, events),
            Received::Progress { revision } => self.check_progress(*revision),
            Received::Cancelled { compact_revision, .. } => self.check_cancelled(at_ns, *compact_revision),
        }
    }

    /// W12: the revisions in the headers never decrease.
    fn check_header(&mut self, received: &Received) {
        let revision = received.revision();
        let newest = self.newest_header_revision;

        // A cancellation because of a compaction has no revision in its header.
        let has_no_revision = revision <= 0 && matches!(received, Received::Cancelled { .. });
        if revision < newest && !has_no_revision {
            self.report("W12", format!("a header says revision {revision} after one said {newest}"));
        }
        self.newest_header_revision = newest.max(revision);
    }

    fn check_created(&mut self, header_revision: i64) {
        if self.is_created {
            self.report("W11", "it was created twice".into());
        }
        self.is_created = true;

        // A watch "from now" begins after the revision of its first header.
        self.position.get_or_insert(header_revision);
    }

    /// Joins the fragments of a revision, and checks each revision that is complete.
    fn check_events(&mut self, at_ns: u64, header_revision: i64, is_fragment: bool, events: &[Event]) {
        let (Some(first), Some(last)) = (events.first(), events.last()) else {
            self.report("W4", "a response with neither events nor anything else to say".into());
            return;
        };
        let first_revision = first.kv.mod_revision;
        let last_revision = last.kv.mod_revision;
        if last_revision > header_revision {
            let text = format!("an event of revision {last_revision} came under a header that says {header_revision}");
            self.report("W12", text);
        }

        // The previous response may have ended within a revision, which this one continues.
        let mut joined = Vec::new();
        if let Some(partial) = self.partial.take() {
            if first_revision < partial.revision {
                self.report("W2", format!("revision {first_revision} came within revision {}", partial.revision));
            }
            joined = partial.events;
        }
        joined.extend_from_slice(events);

        // If this response ends within a revision, hold back that revision's events until the next response.
        if is_fragment {
            if !self.request.fragment {
                self.report("W4", format!("revision {last_revision} came in parts, which was not asked for"));
            }
            let complete_count = joined.iter().take_while(|event| event.kv.mod_revision != last_revision).count();
            self.partial = Some(PartialRevision { revision: last_revision, events: joined.split_off(complete_count) });
        }

        for of_one_revision in joined.chunk_by(|left, right| left.kv.mod_revision == right.kv.mod_revision) {
            self.check_revision(at_ns, of_one_revision);
        }
    }

    /// Checks all events of one revision.
    fn check_revision(&mut self, at_ns: u64, events: &[Event]) {
        let revision = events[0].kv.mod_revision;
        let expected: Vec<&Change> =
            self.truth.changes_at(revision).iter().filter(|change| self.request.selects(change)).collect();

        // A revision that is repeated or out of order gets no further checks, and leaves the position as it is.
        let Some(matched) = self.match_events(events, &expected) else { return };
        if !self.check_order(revision) {
            return;
        }

        self.check_step_to(revision);
        for Matched { event, change } in &matched {
            if let Some(change) = change {
                self.check_new_version(event, change);
                self.check_previous_version(at_ns, event, change);
            } else {
                self.report_unexpected(event);
            }
        }
        self.check_completeness(revision, &matched, &expected);

        self.newest_event_revision = revision;
        self.advance_to(revision);
    }

    /// Pairs the events of one revision with their changes. Returns `None` if an event has arrived before (W3).
    fn match_events<'e>(&mut self, events: &'e [Event], expected: &[&'a Change]) -> Option<Vec<Matched<'e, 'a>>> {
        let mut matched = Vec::new();
        let mut has_duplicate = false;
        for event in events {
            let key = &event.kv.key;
            let revision = event.kv.mod_revision;
            let count = self.event_counts.entry((revision, key.clone())).or_default();
            let earlier_count = *count;
            *count += 1;

            // One revision can change a key twice, so the key's second event belongs to its second change.
            let change = expected.iter().copied().filter(|change| change.key == key).nth(earlier_count);
            if change.is_none() && earlier_count > 0 {
                self.report("W3", format!("key {key:?} at revision {revision} came twice"));
                has_duplicate = true;
            }
            matched.push(Matched { event, change });
        }

        if has_duplicate { None } else { Some(matched) }
    }

    /// Checks that a revision follows the watch's start and all earlier events, and returns whether it does.
    fn check_order(&mut self, revision: i64) -> bool {
        let start = self.request.start_revision;
        let newest = self.newest_event_revision;

        if revision < start {
            self.report("W10", format!("revision {revision} came, and was asked for from {start} on"));
        } else if revision == newest {
            self.report("W4", format!("revision {revision} came in two responses"));
        } else if revision < newest {
            self.report("W2", format!("revision {revision} came after revision {newest}"));
        } else {
            return true;
        }
        false
    }

    /// Checks that the stream may advance to `revision`: it lies after the position, and no selected change is skipped.
    fn check_step_to(&mut self, revision: i64) {
        let promised = self.newest_progress_revision;
        if revision <= promised {
            self.report("W7", format!("revision {revision} came after it was told that all up to {promised} had"));
        } else if let Some(position) = self.position
            && revision <= position
        {
            self.report("W10", format!("revision {revision} came to a watch from after {position}"));
        }

        if let Some(skipped) = self.first_skipped_change(revision - 1) {
            self.report("W5", never_came(skipped));
        }
    }

    /// The first change that the watcher would miss if its position moved to `revision`.
    fn first_skipped_change(&self, revision: i64) -> Option<&'a Change> {
        let ahead = self.truth.changes_after(self.position?);
        ahead.iter().take_while(|change| change.revision <= revision).find(|change| self.request.selects(change))
    }

    fn advance_to(&mut self, revision: i64) {
        self.position = Some(self.position.unwrap_or(0).max(revision));
    }

    /// W1: an event shows the version that its change wrote, or only the key and the revision of a delete.
    fn check_new_version(&mut self, event: &Event, change: &Change) {
        let kv = &event.kv;
        if event.delete != change.now.is_none() {
            self.report("W1", format!("{} was the other kind of change", describe(event)));
            return;
        }

        let Some(expected) = &change.now else {
            let has_content = !kv.value.is_empty() || kv.create_revision != 0 || kv.version != 0;
            if has_content {
                self.report("W1", format!("{} shows {kv:?}, wanted the key and the revision", describe(event)));
            }
            return;
        };

        if kv != expected {
            // Clients distinguish a creation from an update by these two fields.
            let has_right_creation_and_version =
                kv.create_revision == expected.create_revision && kv.version == expected.version;
            let rule = if has_right_creation_and_version { "W1" } else { "W8" };
            self.report(rule, format!("{} shows {kv:?}, wanted {expected:?}", describe(event)));
        }
    }

    /// W8: an event has the previous version exactly if the watch asked for it.
    fn check_previous_version(&mut self, at_ns: u64, event: &Event, change: &Change) {
        let actual = &event.prev_kv;
        if !self.request.prev_kv {
            if actual.is_some() {
                self.report("W8", format!("{} shows the version before, which was not asked for", describe(event)));
            }
            return;
        }

        let expected = &change.before;
        if actual == expected {
            return;
        }

        // The previous version may be missing if the store was compacted at or after the event's revision.
        let may_be_compacted = self.truth.compactions_started_by(at_ns).any(|revision| revision >= change.revision);
        if actual.is_some() || !may_be_compacted {
            let text = format!("{} shows {actual:?} as the version before, wanted {expected:?}", describe(event));
            self.report("W8", text);
        }
    }

    /// W1: reports an event for which the watch selects no change.
    fn report_unexpected(&mut self, event: &Event) {
        let has_happened = self.truth.changes_at(event.kv.mod_revision).iter().any(|change| change.key == event.kv.key);
        let reason = if has_happened { "was not asked for" } else { "never happened" };
        self.report("W1", format!("{} {reason}", describe(event)));
    }

    /// Checks that all events of a revision have arrived (W4), in the order of their changes (W2).
    fn check_completeness(&mut self, revision: i64, matched: &[Matched<'_, '_>], expected: &[&Change]) {
        let arrived = matched.iter().filter(|pair| pair.change.is_some()).count();
        if arrived < expected.len() {
            self.report("W4", format!("of revision {revision} came {arrived} of {} events", expected.len()));
            return;
        }

        let has_unexpected = matched.len() > arrived;
        let is_in_order = matched.iter().zip(expected).all(|(pair, change)| pair.event.kv.key == change.key);
        if !has_unexpected && !is_in_order {
            self.report("W2", format!("the events of revision {revision} came in another order than they happened in"));
        }
    }

    /// W7: a progress notification promises that all events up to its revision have arrived.
    fn check_progress(&mut self, revision: i64) {
        if let Some(partial) = &self.partial {
            let text = format!("a progress notification came between the parts of revision {}", partial.revision);
            self.report("W4", text);
        }

        let newest_event = self.newest_event_revision;
        if revision < newest_event {
            self.report("W7", format!("progress says {revision} after an event of revision {newest_event}"));
        }

        let newest_ever = self.truth.newest_revision();
        if revision > newest_ever {
            self.report("W7", format!("progress says {revision}, and {newest_ever} is the newest there ever was"));
        }

        let start = self.request.start_revision;
        if revision + 1 < start {
            self.report("W10", format!("progress says {revision} to a watch from {start} on"));
        }

        // The event may still come, so this is a broken promise (W7), and not yet a skipped change (W5).
        if let Some(skipped) = self.first_skipped_change(revision) {
            self.report("W7", format!("{} before progress said {revision}", never_came(skipped)));
        }

        self.newest_progress_revision = self.newest_progress_revision.max(revision);
        self.advance_to(revision);
    }

    /// W9: a watch may be cancelled for a compaction only if a client requested that compaction, and the watch still
    /// needed a revision that it removed.
    fn check_cancelled(&mut self, at_ns: u64, compact_revision: i64) {
        if self.is_cancelled {
            self.report("W11", "it was cancelled twice".into());
        }
        self.is_cancelled = true;

        if compact_revision == 0 {
            return;
        }
        let cancelled = format!("it was cancelled for a compaction at {compact_revision}");

        let was_requested = self.truth.compactions_started_by(at_ns).any(|revision| revision == compact_revision);
        if !was_requested {
            self.report("W9", format!("{cancelled} that nobody had asked for"));
        }

        let next_revision = self.position.map_or(0, |position| position + 1);
        if next_revision >= compact_revision {
            self.report("W9", format!("{cancelled}, and stood at {next_revision} already"));
        }
    }

    /// Checks what a stream that is still open at the end of the run must have delivered.
    fn check_end(&mut self, ending: &Ending) {
        if self.is_cancelled || self.stream.closed_ns.is_some() {
            return;
        }

        if let Some(partial) = &self.partial {
            let text = format!("the rest of revision {} never came", partial.revision);
            self.report("W4", text);
        }

        let Some(healed_ns) = ending.healed_ns else { return };
        if !self.is_created {
            self.report("W13", "it was neither created nor cancelled by the end".into());
            return;
        }

        let due_ns = healed_ns.max(self.request.asked_ns).saturating_add(ending.catch_up_ns);
        self.check_caught_up(healed_ns, due_ns);
        self.check_was_not_late(healed_ns, due_ns);
    }

    /// W13: every change from before `healed_ns` must have arrived. A change whose time is unknown is required too.
    fn check_caught_up(&mut self, healed_ns: u64, due_ns: u64) {
        let truth = self.truth;
        let position = self.position.unwrap_or(0);
        let is_due =
            |change: &Change| truth.first_seen_ns.get(&change.revision).is_none_or(|seen_ns| *seen_ns <= healed_ns);

        let missing =
            truth.changes_after(position).iter().find(|change| is_due(change) && self.request.selects(change));
        if let Some(Change { key, revision, .. }) = missing {
            let text = format!(
                "the change of {key:?} at revision {revision} had not come at {due_ns}, when it was due: the stream is \
                 at {position}"
            );
            self.report("W13", text);
        }
    }

    /// W13: no change from before `healed_ns` arrived after `due_ns`. Events are in order, so it is enough to check the
    /// first event after `due_ns`.
    fn check_was_not_late(&mut self, healed_ns: u64, due_ns: u64) {
        let stream = self.stream;
        let Some((at_ns, event)) = stream.events().find(|(at_ns, _)| *at_ns > due_ns) else { return };

        let revision = event.kv.mod_revision;
        if self.truth.first_seen_ns.get(&revision).is_some_and(|first_seen_ns| *first_seen_ns <= healed_ns) {
            self.report("W13", format!("revision {revision} came at {at_ns} only, and was due at {due_ns}"));
        }
    }
}

fn describe(event: &Event) -> String {
    let kind = if event.delete { "delete" } else { "put" };
    format!("the {kind} of {:?} at revision {}", event.kv.key, event.kv.mod_revision)
}

fn never_came(change: &Change) -> String {
    format!("the change of {:?} at revision {} never came", change.key, change.revision)
}
