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
    let mut widths: Vec<usize> = table.titles.iter().map(|title| title.len()).collect();
    for row in &table.rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().max(*width);
        }
    }

    let titles: Vec<String> = table.titles.iter().map(|title| title.to_uppercase()).collect();
    let mut out = line(&titles, &widths, |_| Some(DIM));

    let health_column = table.titles.iter().position(|&title| title == "health");
    for row in &table.rows {
        let is_unhealthy = health_column.is_some_and(|column| row[column] == "false");
        out.push_str(&line(row, &widths, |cell| match cell {
            _ if is_unhealthy => Some(RED),
            "true" | "started" => Some(GREEN),
            "unstarted" => Some(RED),
            _ => None,
        }));
    }
    out
}

/// Pads each cell to its column's width, and paints it in the style that `style_of` gives it.
fn line(cells: &[String], widths: &[usize], style_of: impl Fn(&str) -> Option<&'static str>) -> String {
    let mut painted = Vec::new();
    for (cell, &width) in cells.iter().zip(widths) {
        let padded = format!("{cell:width$}");
        painted.push(match style_of(cell) {
            Some(style) => paint(style, &padded),
            None => padded,
        });
    }
    painted.join("  ").trim_end().to_owned() + "\n"
}
