//! The forms in which a client can ask for objects: whole, only their metadata, or as the table that kubectl prints.
//!
//! In reading order: [`Form`] here, `columns` and `more_columns` (of built-in kinds), `json_path` (for the columns of
//! custom resources).

pub(crate) mod columns;
mod more_columns;
mod json_path;

use super::call::Call;
use super::list::List;
use crate::clock;
use mechi_kubernetes::META;
use mechi_model::json::{self, Json};
use mechi_model::objects::resources::Resource;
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

    pub(crate) fn object(self, call: &Call, object: Value) -> Value {
        match self {
            Self::Metadata if object["kind"] != "Status" => partial(&object),
            Self::Table if object["kind"] == *call.resource.kind => {
                let metadata = json!({"resourceVersion": object.at("metadata.resourceVersion")});
                table(call, &[object], &metadata)
            }
            _ => object,
        }
    }

    pub(crate) fn list(self, call: &Call, list: List) -> Value {
        let (metadata, mut items) = (list.metadata(), list.objects);
        let (api_version, kind) = match self {
            Self::Table => return table(call, &items, &metadata),
            Self::Metadata => (META.to_owned(), "PartialObjectMetadataList".to_owned()),
            Self::Whole => (call.resource.api_version(), call.resource.list_kind()),
        };
        for item in &mut items {
            if self == Self::Metadata {
                *item = partial(item);
            } else if call.resource.custom.is_none() {
                ["apiVersion", "kind"].iter().for_each(|field| item.set(field, Value::Null));
            }
        }
        let mut list = json!({"apiVersion": api_version, "kind": kind, "metadata": metadata});
        list.set("items", items);
        list
    }
}

fn partial(object: &Value) -> Value {
    json!({"apiVersion": META, "kind": "PartialObjectMetadata", "metadata": object["metadata"]})
}

fn table(call: &Call, objects: &[Value], metadata: &Value) -> Value {
    let column = |(title, _): (String, Value)| {
        let (name, priority) = (title.trim_end_matches(columns::WIDE), u8::from(title.ends_with(columns::WIDE)));
        let format = if title == "Name" { "name" } else { "" };
        json!({"name": name, "type": "string", "format": format, "description": "", "priority": priority})
    };
    let row = |object: &Value| {
        let cells: Value = cells(&call.resource, object).into_iter().map(|(_, cell)| cell).collect();
        json!({"cells": cells, "object": if call.query.get("includeObject") == "Object" { object.clone() } else { partial(object) }})
    };
    let (columns, rows): (Value, Value) =
        (cells(&call.resource, &Value::Null).into_iter().map(column).collect(), objects.iter().map(row).collect());
    json!({"apiVersion": META, "kind": "Table", "metadata": metadata, "columnDefinitions": columns, "rows": rows})
}

/// The title and the value of each column.
fn cells(resource: &Resource, object: &Value) -> Vec<(String, Value)> {
    let custom = resource.custom.as_ref().map_or(&[][..], |custom| custom.version.items("additionalPrinterColumns"));
    if custom.is_empty() {
        return columns::of(resource, object).into_iter().map(|(title, cell)| (title.to_owned(), cell)).collect();
    }
    let cell = |column: &Value| {
        let title = column.text("name").to_owned() + if column.int("priority") > 0 { columns::WIDE } else { "" };
        match (column.text("type"), json_path::first(object, column.text("jsonPath"))) {
            (_, None) => (title, Value::Null),
            ("date", Some(time)) => (title, age(time).into()),
            ("string", Some(value)) => (title, json::shown(value).into()),
            (_, Some(value)) => (title, value.clone()),
        }
    };
    [("Name".to_owned(), object.name().into())].into_iter().chain(custom.iter().map(cell)).collect()
}

/// The seconds since a timestamp.
pub(crate) fn seconds_since(time: &Value) -> Option<i64> {
    time.as_str()?.parse::<Time>().ok().map(|time| (clock::now().0 - time.0).max(0))
}

fn age(time: &Value) -> String {
    seconds_since(time).map_or("<unknown>".to_owned(), duration)
}

/// A duration as kubectl shows it: one unit, or two while the first is small.
pub fn duration(seconds: i64) -> String {
    let (minutes, hours, days) = (seconds / 60, seconds / 3_600, seconds / 86_400);
    let two = |large, unit, small, other| {
        if small == 0 { format!("{large}{unit}") } else { format!("{large}{unit}{small}{other}") }
    };
    match minutes {
        ..2 => format!("{seconds}s"),
        2..10 => two(minutes, 'm', seconds % 60, 's'),
        10..180 => format!("{minutes}m"),
        _ if hours < 8 => two(hours, 'h', minutes % 60, 'm'),
        _ if hours < 48 => format!("{hours}h"),
        _ if days < 8 => two(days, 'd', hours % 24, 'h'),
        _ => format!("{days}d"),
    }
}
