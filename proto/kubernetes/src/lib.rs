//! The messages of Kubernetes' API, and decoders for their protobuf, CBOR and YAML.
//!
//! Mechi handles Kubernetes' objects as JSON, without generated structs. Their fields are described by one table,
//! `messages.txt`, which is generated from Kubernetes' Go sources. [`Message`] and [`Field`] give access to the table.
//! It drives the protobuf decoder, and the control plane builds its schemas from it.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

pub mod limits;
mod protobuf;
pub mod stored;
pub mod yaml;

pub use protobuf::{MAGIC, decode};

use std::collections::HashMap;
use std::sync::LazyLock;

/// The prefix of the messages that all groups share, such as `ObjectMeta`.
pub const META: &str = "meta.k8s.io/v1";

/// Maps each message name to the rest of its line in `messages.txt`. The file's header describes the line format.
static MESSAGES: LazyLock<HashMap<&str, &str>> = LazyLock::new(|| {
    let lines = include_str!("messages.txt").lines().filter(|line| !line.starts_with('#'));
    lines.map(|line| line.split_once(' ').unwrap_or((line, ""))).collect()
});

/// A struct of the API.
#[derive(Clone, Copy, Debug)]
pub struct Message {
    /// The message's line in the table: an optional flag (`atomic` or `kind`), followed by one word per field.
    line: &'static str,
}

/// A field of a message.
#[derive(Clone, Copy, Debug)]
pub struct Field {
    /// Its number in protobuf.
    pub number: u32,
    /// Its name in JSON. Empty for an embedded message, whose fields appear directly in the parent.
    pub name: &'static str,
    /// How many values it has, and when JSON leaves it out.
    pub form: Form,
    /// The name of a message, or of a scalar such as `string` or `Time`.
    pub kind: &'static str,
    /// `NAME=VALUE` or `NAME`, with semicolons between them.
    attributes: &'static str,
}

/// How many values a field has, and when JSON leaves it out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// One value, which is always written.
    Always,
    /// One value; an empty string, zero and false are left out.
    UnlessZero,
    /// One value or none.
    Optional,
    /// A list.
    List,
    /// A map from strings.
    Map,
}

impl Message {
    /// The message of this name, such as `apps/v1.Deployment`.
    pub fn named(name: &str) -> Option<Self> {
        MESSAGES.get(name).map(|line| Self { line })
    }

    /// The names of all messages.
    pub fn names() -> impl Iterator<Item = &'static str> {
        MESSAGES.keys().copied()
    }

    /// Whether server-side apply replaces it as a whole.
    pub fn is_atomic(self) -> bool {
        self.line.starts_with("atomic")
    }

    /// Whether its JSON includes `apiVersion` and `kind`. Protobuf stores them outside the message, in an envelope.
    pub fn has_kind(self) -> bool {
        self.line.starts_with("kind")
    }

    /// Its fields.
    pub fn fields(self) -> impl Iterator<Item = Field> {
        self.line.split(' ').filter_map(Field::parse)
    }
}

impl Field {
    /// Parses `NUMBER:NAME:TYPE[:ATTRIBUTES]`; `None` for a word that is a flag of the message.
    fn parse(word: &'static str) -> Option<Self> {
        let mut parts = word.splitn(4, ':');
        let number = parts.next()?.parse().ok()?;
        let name = parts.next()?;
        let prefixed_kind = parts.next()?;
        let attributes = parts.next().unwrap_or_default();

        let (form, kind) = match prefixed_kind.split_at_checked(1)? {
            ("?", kind) => (Form::UnlessZero, kind),
            ("*", kind) => (Form::Optional, kind),
            ("[", kind) => (Form::List, kind),
            ("{", kind) => (Form::Map, kind),
            _ => (Form::Always, prefixed_kind),
        };
        Some(Self { number, name, form, kind, attributes })
    }

    /// The value of an attribute; empty for one without a value, such as `required`.
    pub fn attribute(&self, name: &str) -> Option<&'static str> {
        self.attributes.split(';').find_map(|attribute| {
            let (own_name, value) = attribute.split_once('=').unwrap_or((attribute, ""));
            (own_name == name).then_some(value)
        })
    }
}
