//! `-w simple` on a terminal: aligned columns with titles, and colours.

use super::table::Table;
use super::{Printed, Printer, Reply, simple};
use crate::style::{BOLD, DIM, END, GREEN, RED, paint};
use mechi_proto::mvccpb::event::EventType;

pub(super) fn print(reply: &Reply, printer: &Printer) -> Printed {
    match reply {
        Reply::MemberList(_)
        | Reply::EndpointStatus(_)
        | Reply::EndpointHashKv(_)
        | Reply::EndpointHealth(_)
        | Reply::SnapshotStatus(..) => columns(&Table::for_terminal(reply).expect("these five have rows")).into(),
        // Keys are highlighted if both keys and values are printed as text.
        Reply::Get(response) if !printer.hex && !printer.value_only => {
            let mut out = Vec::new();
            for kv in &response.kvs {
                pair(&kv.key, &kv.value, &mut out);
            }
            out.into()
        }
        Reply::Watch(response) if !printer.hex => {
            let mut out = Vec::new();
            for event in &response.events {
                let is_delete = event.r#type() == EventType::Delete;
                let label = if is_delete { paint(RED, "DELETE") } else { paint(GREEN, "PUT") };
                out.extend_from_slice(label.as_bytes());
                out.push(b'\n');
                for kv in event.prev_kv.iter().chain(&event.kv) {
                    pair(&kv.key, &kv.value, &mut out);
                }
            }
            out.into()
        }
        other => simple::print(other, printer),
    }
}

/// Writes a key in bold, and its value on the next line.
fn pair(key: &[u8], value: &[u8], out: &mut Vec<u8>) {
    for part in [BOLD.as_bytes(), key, END.as_bytes(), b"\n", value, b"\n"] {
        out.extend_from_slice(part);
    }
}

/// A table without borders, aligned to the left.
fn columns(table: &Table) -> String {
    let mut rows: Vec<Vec<String>> = vec![table.titles.iter().map(|title| paint(DIM, &title.to_uppercase())).collect()];

    let health_column = table.titles.iter().position(|&title| title == "health");
    for row in &table.rows {
        let is_unhealthy = health_column.is_some_and(|column| row[column] == "false");
        let painted = |cell: &String| match cell.as_str() {
            "" => String::new(),
            _ if is_unhealthy => paint(RED, cell),
            "true" | "started" => paint(GREEN, cell),
            "unstarted" => paint(RED, cell),
            _ => cell.clone(),
        };
        rows.push(row.iter().map(painted).collect());
    }
    mechi_text::table::text(rows)
}
