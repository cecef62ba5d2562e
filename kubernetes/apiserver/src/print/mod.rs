//! The forms in which a client can ask for objects: whole, only their metadata, or as the table that kubectl prints.
//!
//! In reading order: [`Form`] here, `cells` (what a row consists of), `columns` (of built-in kinds) with the other
//! `*_columns`, `json_path` (for the columns of custom resources).

mod cells;
mod columns;
mod pod_columns;
mod more_columns;
mod network_columns;
mod autoscaler_columns;
mod rare_columns;
mod json_path;

pub(crate) use pod_columns::pod_status;

use super::call::Call;
use super::list::List;
use crate::clock;
use mechi_kubernetes::META;
use mechi_model::json::{self, Json};
use mechi_model::rules::resources::Resource;
use mechi_model::types::time::Time;
use serde_json::{Value, json};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Whole,
    Metadata,
    Table,
}

impl Form {
    /// The form that the header `Accept` asks for.
    pub(crate) fn of(accept: &str) -> Self {
        if accept.contains("as=Table") {
            Self::Table
        } else if accept.contains("as=PartialObjectMetadata") {
            Self::Metadata
        } else {
            Self::Whole
        }
    }

    /// Converts an object to this form. A `Status` is never converted, and only an object of the call's own kind can
    /// become a table.
    pub(crate) fn object(self, call: &Call, object: Value) -> Value {
        match self {
            Self::Metadata if object["kind"] != "Status" => metadata_only(&object),
            Self::Table if object["kind"] == *call.resource.kind => {
                let metadata = json!({"resourceVersion": object.at("metadata.resourceVersion")});
                table(call, &[object], &metadata)
            }
            _ => object,
        }
    }

    pub(crate) fn list(self, call: &Call, list: List) -> Value {
        let metadata = list.metadata();
        let mut items = list.objects;
        let (api_version, kind) = match self {
            Self::Table => return table(call, &items, &metadata),
            Self::Metadata => (META.to_owned(), "PartialObjectMetadataList".to_owned()),
            Self::Whole => (call.resource.api_version(), call.resource.list_kind()),
        };

        for item in &mut items {
            if self == Self::Metadata {
                *item = metadata_only(item);
            } else if call.resource.custom.is_none() {
                // As in Kubernetes, the items of a built-in kind's list omit `apiVersion` and `kind`.
                item.set("apiVersion", Value::Null);
                item.set("kind", Value::Null);
            }
        }

        let mut list = json!({"apiVersion": api_version, "kind": kind, "metadata": metadata});
        list.set("items", items);
        list
    }
}

fn metadata_only(object: &Value) -> Value {
    json!({"apiVersion": META, "kind": "PartialObjectMetadata", "metadata": object["metadata"]})
}

fn table(call: &Call, objects: &[Value], metadata: &Value) -> Value {
    // The column titles do not depend on the object, so take them from the row of a null object.
    let header = cells(&call.resource, &Value::Null);
    let columns: Value = header.iter().map(|(title, _)| column_definition(title)).collect();
    let rows: Value = objects.iter().map(|object| row(call, object)).collect();

    json!({"apiVersion": META, "kind": "Table", "metadata": metadata, "columnDefinitions": columns, "rows": rows})
}

fn column_definition(title: &str) -> Value {
    let name = title.trim_end_matches(cells::WIDE);
    let priority = u8::from(title.ends_with(cells::WIDE));
    let format = if title == "Name" { "name" } else { "" };
    json!({"name": name, "type": "string", "format": format, "description": "", "priority": priority})
}

fn row(call: &Call, object: &Value) -> Value {
    let cells: Value = cells(&call.resource, object).into_iter().map(|(_, cell)| cell).collect();
    let included = if call.query.get("includeObject") == "Object" { object.clone() } else { metadata_only(object) };
    json!({"cells": cells, "object": included})
}

/// Returns the title and the value of each column.
fn cells(resource: &Resource, object: &Value) -> Vec<(String, Value)> {
    let custom_columns = match &resource.custom {
        Some(custom) => custom.version.items("additionalPrinterColumns"),
        None => &[],
    };
    if custom_columns.is_empty() {
        return columns::of(resource, object).into_iter().map(|(title, cell)| (title.to_owned(), cell)).collect();
    }

    let mut cells = vec![("Name".to_owned(), Value::from(object.name()))];
    for column in custom_columns {
        let mark = if column.int("priority") > 0 { cells::WIDE } else { "" };
        cells.push((format!("{}{mark}", column.text("name")), custom_cell(column, object)));
    }
    cells
}

/// Returns an object's value for a column that its CRD defines.
fn custom_cell(column: &Value, object: &Value) -> Value {
    let Some(value) = json_path::first(object, column.text("jsonPath")) else { return Value::Null };
    match column.text("type") {
        "date" => age(value).into(),
        "string" => json::shown(value).into(),
        _ => value.clone(),
    }
}

/// Returns the seconds since a timestamp, and 0 for one in the future.
pub(crate) fn seconds_since(time: &Value) -> Option<i64> {
    let time: Time = time.as_str()?.parse().ok()?;
    Some((clock::now().0 - time.0).max(0))
}

fn age(time: &Value) -> String {
    seconds_since(time).map_or("<unknown>".to_owned(), duration)
}

/// Formats a duration as kubectl does. A second unit is added only while the first number is small: `5m30s`, but `45m`.
pub fn duration(seconds: i64) -> String {
    let minutes = seconds / 60;
    let hours = seconds / 3_600;
    let days = seconds / 86_400;

    match minutes {
        ..2 => format!("{seconds}s"),
        2..10 => two_units(minutes, 'm', seconds % 60, 's'),
        10..180 => format!("{minutes}m"),
        _ if hours < 8 => two_units(hours, 'h', minutes % 60, 'm'),
        _ if hours < 48 => format!("{hours}h"),
        _ if days < 8 => two_units(days, 'd', hours % 24, 'h'),
        _ => format!("{days}d"),
    }
}

fn two_units(large: i64, large_unit: char, small: i64, small_unit: char) -> String {
    if small == 0 { format!("{large}{large_unit}") } else { format!("{large}{large_unit}{small}{small_unit}") }
}
