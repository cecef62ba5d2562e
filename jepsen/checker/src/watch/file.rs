//! Reads and writes `watch.edn`: one line for each request, each response, and each stream that its watcher closed.
//!
//! Every line names its stream, so watchers can append to one file while they run.

use super::record::{Event, Received, Request, Stream};
use crate::edn::{Edn, read_lines};
use crate::history::codec::Codec;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io::{self, BufRead, Write};

/// Writes streams, one after another.
pub fn write(streams: &[Stream], out: &mut impl Write) -> io::Result<()> {
    for stream in streams {
        writeln!(out, "{}", request_line(stream))?;
        for (at_ns, received) in &stream.received {
            writeln!(out, "{}", received_line(stream.id, *at_ns, received))?;
        }
        if let Some(closed_ns) = stream.closed_ns {
            writeln!(out, "{}", closed_line(stream.id, closed_ns))?;
        }
    }
    Ok(())
}

/// The line that begins a stream.
pub fn request_line(stream: &Stream) -> Edn {
    let request = &stream.request;
    let mut fields = vec![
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
    for (name, is_set) in flags {
        if is_set {
            fields.push((name, Edn::Bool(true)));
        }
    }
    Edn::map(fields)
}

/// The line of one response to stream `id`.
pub fn received_line(id: u64, at_ns: u64, received: &Received) -> Edn {
    let mut fields = vec![("stream", Edn::from(id)), ("time", at_ns.into()), ("revision", received.revision().into())];
    match received {
        Received::Created { .. } => fields.push(("type", Edn::keyword("created"))),
        Received::Progress { .. } => fields.push(("type", Edn::keyword("progress"))),
        Received::Events { fragment, events, .. } => {
            fields.push(("type", Edn::keyword("events")));
            fields.push(("events", Edn::Vector(events.iter().map(event_to_edn).collect())));
            if *fragment {
                fields.push(("fragment", Edn::Bool(true)));
            }
        }
        Received::Cancelled { compact_revision, reason, .. } => {
            fields.push(("type", Edn::keyword("cancelled")));
            fields.push(("compact-revision", (*compact_revision).into()));
            fields.push(("reason", Edn::text(reason)));
        }
    }
    Edn::map(fields)
}

/// The line that ends stream `id` from the watcher's side.
pub fn closed_line(id: u64, at_ns: u64) -> Edn {
    Edn::map([("stream", Edn::from(id)), ("time", at_ns.into()), ("type", Edn::keyword("closed"))])
}

fn event_to_edn(event: &Event) -> Edn {
    let kind = if event.delete { "delete" } else { "put" };
    let mut fields = vec![("type", Edn::keyword(kind)), ("kv", event.kv.write())];
    if let Some(prev_kv) = &event.prev_kv {
        fields.push(("prev", prev_kv.write()));
    }
    Edn::map(fields)
}

/// Reads streams, whose lines may be interleaved.
pub fn read(input: impl BufRead) -> io::Result<Vec<Stream>> {
    let mut streams: BTreeMap<u64, Stream> = BTreeMap::new();
    read_lines(input, |line| {
        add_line(&line, &mut streams)
            .map_err(|what| io::Error::new(io::ErrorKind::InvalidData, format!("{line}: {what}")))
    })?;
    Ok(streams.into_values().collect())
}

fn add_line(line: &Edn, streams: &mut BTreeMap<u64, Stream>) -> Result<(), String> {
    let id = line.get("stream").unsigned().ok_or(":stream is missing")?;
    let at_ns = line.get("time").unsigned().ok_or(":time is missing")?;
    let kind = line.get("type").name().unwrap_or_default();

    if kind == "request" {
        let node = line.get("node").name().unwrap_or_default().to_owned();
        let stream = Stream { id, node, request: read_request(line, at_ns)?, received: vec![], closed_ns: None };
        if streams.insert(id, stream).is_some() {
            return Err("the stream was asked for before".into());
        }
        return Ok(());
    }

    let stream = streams.get_mut(&id).ok_or("the stream was not asked for")?;
    if kind == "closed" {
        stream.closed_ns = Some(at_ns);
    } else {
        stream.received.push((at_ns, read_response(line, kind)?));
    }
    Ok(())
}

fn read_request(line: &Edn, asked_ns: u64) -> Result<Request, String> {
    Ok(Request {
        asked_ns,
        key: Bytes::read(line.get("key"))?,
        range_end: Option::<Bytes>::read(line.get("end"))?.unwrap_or_default(),
        start_revision: line.get("start").int().unwrap_or(0),
        prev_kv: has_flag(line, "prev-kv"),
        no_put: has_flag(line, "no-put"),
        no_delete: has_flag(line, "no-delete"),
        fragment: has_flag(line, "fragment"),
    })
}

fn read_response(line: &Edn, kind: &str) -> Result<Received, String> {
    let revision = line.get("revision").int().unwrap_or(0);
    match kind {
        "created" => Ok(Received::Created { revision }),
        "progress" => Ok(Received::Progress { revision }),
        "events" => {
            let events = line.get("events").items().ok_or(":events are missing")?;
            let events = events.iter().map(read_event).collect::<Result<_, _>>()?;
            Ok(Received::Events { revision, fragment: has_flag(line, "fragment"), events })
        }
        "cancelled" => {
            let compact_revision = line.get("compact-revision").int().unwrap_or(0);
            let reason = line.get("reason").name().unwrap_or_default().to_owned();
            Ok(Received::Cancelled { revision, compact_revision, reason })
        }
        _ => Err("the :type is unknown".into()),
    }
}

fn read_event(edn: &Edn) -> Result<Event, String> {
    Ok(Event {
        delete: edn.get("type").name() == Some("delete"),
        prev_kv: Codec::read(edn.get("prev"))?,
        kv: Codec::read(edn.get("kv"))?,
    })
}

fn has_flag(line: &Edn, name: &str) -> bool {
    *line.get(name) == Edn::Bool(true)
}
