//! What one watcher asked for, and what it received.

use crate::model::{Change, range_contains};
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::etcdserverpb::watch_create_request::FilterType;
use mechi_proto::mvccpb::event::EventType;
use mechi_proto::mvccpb::{self, KeyValue};

/// One watch stream.
#[derive(Clone, Debug, PartialEq)]
pub struct Stream {
    /// Its id in this run.
    pub id: u64,
    /// The name of the member that served the stream.
    pub node: String,
    /// The request.
    pub request: Request,
    /// The responses with their times, in order.
    pub received: Vec<(u64, Received)>,
    /// When the watcher closed it or lost the connection; `None` if it was open to the end.
    pub closed_ns: Option<u64>,
}

impl Stream {
    /// All events with their times, in order.
    pub fn events(&self) -> impl DoubleEndedIterator<Item = (u64, &Event)> {
        self.received.iter().flat_map(|(at_ns, received)| received.events().iter().map(move |event| (*at_ns, event)))
    }
}

/// A watch request.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct Request {
    /// When the watcher sent it.
    pub asked_ns: u64,
    /// The first key.
    pub key: Bytes,
    /// The end of the range, as in etcd.
    pub range_end: Bytes,
    /// The first revision; 0 is "from now".
    pub start_revision: i64,
    /// Whether events contain the previous version.
    pub prev_kv: bool,
    /// Whether puts are filtered out.
    pub no_put: bool,
    /// Whether deletes are filtered out.
    pub no_delete: bool,
    /// Whether a large revision may be split.
    pub fragment: bool,
}

impl Request {
    /// The message that creates the watch, without periodic progress notifications.
    pub fn to_message(&self) -> pb::WatchCreateRequest {
        let mut filters = Vec::new();
        if self.no_put {
            filters.push(FilterType::Noput.into());
        }
        if self.no_delete {
            filters.push(FilterType::Nodelete.into());
        }

        pb::WatchCreateRequest {
            key: self.key.clone(),
            range_end: self.range_end.clone(),
            start_revision: self.start_revision,
            filters,
            prev_kv: self.prev_kv,
            fragment: self.fragment,
            ..Default::default()
        }
    }

    /// Whether a change is in the watch's range, and passes its filters.
    pub(super) fn selects(&self, change: &Change) -> bool {
        let is_filtered = if change.now.is_some() { self.no_put } else { self.no_delete };
        !is_filtered && range_contains(&self.key, &self.range_end, &change.key)
    }
}

/// One event.
#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    /// Whether it is a delete.
    pub delete: bool,
    /// The new version; for a delete, the key and the revision.
    pub kv: KeyValue,
    /// The version before.
    pub prev_kv: Option<KeyValue>,
}

impl From<&mvccpb::Event> for Event {
    fn from(event: &mvccpb::Event) -> Self {
        Self {
            delete: event.r#type() == EventType::Delete,
            kv: event.kv.clone().unwrap_or_default(),
            prev_kv: event.prev_kv.clone(),
        }
    }
}

/// One response. Its `revision` is that of its header.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs)]
pub enum Received {
    Created {
        revision: i64,
    },
    /// With `fragment`, more events of the last revision follow.
    Events {
        revision: i64,
        fragment: bool,
        events: Vec<Event>,
    },
    Progress {
        revision: i64,
    },
    /// `compact_revision` is 0 if the reason is not a compaction.
    Cancelled {
        revision: i64,
        compact_revision: i64,
        reason: String,
    },
}

impl From<&pb::WatchResponse> for Received {
    fn from(response: &pb::WatchResponse) -> Self {
        let revision = response.header.map_or(0, |header| header.revision);
        if response.canceled {
            let reason = response.cancel_reason.clone();
            Self::Cancelled { revision, compact_revision: response.compact_revision, reason }
        } else if response.created {
            Self::Created { revision }
        } else if response.events.is_empty() {
            Self::Progress { revision }
        } else {
            let events = response.events.iter().map(Event::from).collect();
            Self::Events { revision, fragment: response.fragment, events }
        }
    }
}

impl Received {
    /// The header's revision.
    pub fn revision(&self) -> i64 {
        match self {
            Self::Created { revision }
            | Self::Events { revision, .. }
            | Self::Progress { revision }
            | Self::Cancelled { revision, .. } => *revision,
        }
    }

    /// The events in the response, if it has any.
    pub fn events(&self) -> &[Event] {
        match self {
            Self::Events { events, .. } => events,
            _ => &[],
        }
    }
}
