//! A watcher's request and responses, and their lines in `watch.edn`.

use crate::edn::{Edn, read_lines};
use crate::history::codec::Codec;
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::etcdserverpb::watch_create_request::FilterType;
use mechi_proto::mvccpb::event::EventType;
use mechi_proto::mvccpb::{self, KeyValue};
use std::collections::BTreeMap;
use std::io::{self, BufRead, Write};

/// One watch stream.
#[derive(Clone, Debug, PartialEq)]
pub struct Stream {
    /// Its id in this run.
    pub id: u64,
    /// Its member.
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
        self.received.iter().flat_map(|(at, received)| {
            let events = if let Received::Events { events, .. } = received { &events[..] } else { &[] };
            events.iter().map(move |event| (*at, event))
        })
    }
}

/// A watch request.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct Request {
    /// Its time.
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
        let filters = [(self.no_put, FilterType::Noput), (self.no_delete, FilterType::Nodelete)];
        pb::WatchCreateRequest {
            key: self.key.clone(),
            range_end: self.range_end.clone(),
            start_revision: self.start_revision,
            filters: filters.into_iter().filter(|(is_on, _)| *is_on).map(|(_, filter)| filter.into()).collect(),
            prev_kv: self.prev_kv,
            fragment: self.fragment,
            ..Default::default()
        }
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

/// One response.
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
        let event = |event: &mvccpb::Event| Event {
            delete: event.r#type() == EventType::Delete,
            kv: event.kv.clone().unwrap_or_default(),
            prev_kv: event.prev_kv.clone(),
        };
        if response.canceled {
            let (compact_revision, reason) = (response.compact_revision, response.cancel_reason.clone());
            Self::Cancelled { revision, compact_revision, reason }
        } else if response.created {
            Self::Created { revision }
        } else if response.events.is_empty() {
            Self::Progress { revision }
        } else {
            Self::Events { revision, fragment: response.fragment, events: response.events.iter().map(event).collect() }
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
}

/// Writes streams, one after another.
pub fn write(streams: &[Stream], out: &mut impl Write) -> io::Result<()> {
    for stream in streams {
        writeln!(out, "{}", request_line(stream))?;
        for (at, received) in &stream.received {
            writeln!(out, "{}", received_line(stream.id, *at, received))?;
        }
        if let Some(at) = stream.closed_ns {
            writeln!(out, "{}", closed_line(stream.id, at))?;
        }
    }
    Ok(())
}

/// The line that begins a stream.
pub fn request_line(stream: &Stream) -> Edn {
    let request = &stream.request;
    let start = [
        ("stream", Edn::from(stream.id)),
        ("time", request.asked_ns.into()),
        ("type", Edn::keyword("request")),
        ("node", Edn::text(&stream.node)),
        ("key", request.key.write()),
        ("end", request.range_end.write()),
        ("start", request.start_revision.into()),
    ];
    let flags = [
        ("prev-kv", request.prev_kv),
        ("no-put", request.no_put),
        ("no-delete", request.no_delete),
        ("fragment", request.fragment),
    ];
    let flags = flags.into_iter().filter(|(_, set)| *set).map(|(name, _)| (name, Edn::Bool(true)));
    Edn::map(start.into_iter().chain(flags))
}

/// The line of one response to stream `id`.
pub fn received_line(id: u64, at_ns: u64, received: &Received) -> Edn {
    let mut line = vec![("stream", Edn::from(id)), ("time", at_ns.into()), ("revision", received.revision().into())];
    match received {
        Received::Created { .. } => line.push(("type", Edn::keyword("created"))),
        Received::Progress { .. } => line.push(("type", Edn::keyword("progress"))),
        Received::Events { fragment, events, .. } => {
            line.push(("type", Edn::keyword("events")));
            line.push(("events", Edn::Vector(events.iter().map(event_edn).collect())));
            if *fragment {
                line.push(("fragment", Edn::Bool(true)));
            }
        }
        Received::Cancelled { compact_revision, reason, .. } => {
            line.push(("type", Edn::keyword("cancelled")));
            line.push(("compact-revision", (*compact_revision).into()));
            line.push(("reason", Edn::text(reason)));
        }
    }
    Edn::map(line)
}

/// The line that ends stream `id` from the watcher's side.
pub fn closed_line(id: u64, at_ns: u64) -> Edn {
    Edn::map([("stream", Edn::from(id)), ("time", at_ns.into()), ("type", Edn::keyword("closed"))])
}

fn event_edn(event: &Event) -> Edn {
    let kind = if event.delete { "delete" } else { "put" };
    let prev = event.prev_kv.iter().map(|kv| ("prev", kv.write()));
    Edn::map([("type", Edn::keyword(kind)), ("kv", event.kv.write())].into_iter().chain(prev))
}

fn event_of(edn: &Edn) -> Result<Event, String> {
    let prev_kv = match edn.get("prev") {
        Edn::Nil => None,
        prev => Some(Codec::read(prev)?),
    };
    Ok(Event { delete: edn.get("type").name() == Some("delete"), kv: Codec::read(edn.get("kv"))?, prev_kv })
}

/// Reads streams, whose lines may be interleaved.
pub fn read(input: impl BufRead) -> io::Result<Vec<Stream>> {
    let mut streams: BTreeMap<u64, Stream> = BTreeMap::new();
    read_lines(input, |line| {
        take(&line, &mut streams).map_err(|what| io::Error::new(io::ErrorKind::InvalidData, format!("{line}: {what}")))
    })?;
    Ok(streams.into_values().collect())
}

fn take(line: &Edn, streams: &mut BTreeMap<u64, Stream>) -> Result<(), String> {
    let id = line.get("stream").unsigned().ok_or(":stream is missing")?;
    let at = line.get("time").unsigned().ok_or(":time is missing")?;
    let int = |name: &str| line.get(name).int().unwrap_or(0);
    let flag = |name: &str| *line.get(name) == Edn::Bool(true);
    let kind = line.get("type").name().unwrap_or_default();
    if kind == "request" {
        let request = Request {
            asked_ns: at,
            key: Codec::read(line.get("key"))?,
            range_end: if line.get("end") == &Edn::Nil { Bytes::new() } else { Codec::read(line.get("end"))? },
            start_revision: int("start"),
            prev_kv: flag("prev-kv"),
            no_put: flag("no-put"),
            no_delete: flag("no-delete"),
            fragment: flag("fragment"),
        };
        let node = line.get("node").name().unwrap_or_default().to_owned();
        let stream = Stream { id, node, request, received: vec![], closed_ns: None };
        return match streams.insert(id, stream) {
            None => Ok(()),
            Some(_) => Err("the stream was asked for before".into()),
        };
    }
    let stream = streams.get_mut(&id).ok_or("the stream was not asked for")?;
    let revision = int("revision");
    let received = match kind {
        "created" => Received::Created { revision },
        "progress" => Received::Progress { revision },
        "events" => {
            let events = line.get("events").items().ok_or(":events are missing")?;
            let events = events.iter().map(event_of).collect::<Result<_, _>>()?;
            Received::Events { revision, fragment: flag("fragment"), events }
        }
        "cancelled" => {
            let reason = line.get("reason").name().unwrap_or_default().to_owned();
            Received::Cancelled { revision, compact_revision: int("compact-revision"), reason }
        }
        "closed" => {
            stream.closed_ns = Some(at);
            return Ok(());
        }
        _ => return Err("the :type is unknown".into()),
    };
    stream.received.push((at, received));
    Ok(())
}
