//! [`Object`], an enum over the five kinds that are parsed into Rust structs.

use crate::keys::Kind;
use crate::kv::{KeyValue, Revision};
use crate::types::meta::ObjectMeta;
use crate::types::node::{Namespace, Node};
use crate::types::pod::Pod;
use crate::types::resource::{Resource, Stored, to_json};
use crate::types::workload::{Deployment, ReplicaSet};

/// An object of any [`Kind`].
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub enum Object {
    Namespace(Stored<Namespace>),
    Node(Stored<Node>),
    Pod(Stored<Pod>),
    ReplicaSet(Stored<ReplicaSet>),
    Deployment(Stored<Deployment>),
    /// An entry that cannot be parsed; `why` says what is wrong.
    Broken {
        created: Revision,
        modified: Revision,
        why: String,
    },
}

/// A kind whose objects an [`Object`] can hold.
pub trait Cached: Resource {
    /// The object, if it is of this kind.
    fn of(object: &Object) -> Option<&Stored<Self>>;
}

/// Implements [`Cached`] for each struct, and the methods of [`Object`] that match on all variants. This relies on a
/// variant, its struct and its [`Kind`] having the same name.
macro_rules! cached {
    ($($type:ident),*) => {
        $(impl Cached for $type {
            fn of(object: &Object) -> Option<&Stored<Self>> {
                match object {
                    Object::$type(stored) => Some(stored),
                    _ => None,
                }
            }
        })*

        impl Object {
            pub(super) fn read(kind: Kind, item: &KeyValue) -> Self {
                let parsed = match kind {
                    $(Kind::$type => Stored::<$type>::parse(item).map(Object::$type),)*
                };
                parsed.unwrap_or_else(|why| Object::Broken { created: item.created, modified: item.modified, why })
            }

            /// Its metadata, if it could be parsed.
            pub fn meta(&self) -> Option<&ObjectMeta> {
                match self {
                    $(Object::$type(stored) => Some(&stored.metadata),)*
                    Object::Broken { .. } => None,
                }
            }

            pub(super) fn to_json(&self) -> Option<serde_json::Value> {
                match self {
                    $(Object::$type(stored) => Some(to_json(&**stored)),)*
                    Object::Broken { .. } => None,
                }
            }

            /// The revision of its creation.
            pub fn created(&self) -> Revision {
                match self {
                    $(Object::$type(stored) => stored.created,)*
                    Object::Broken { created, .. } => *created,
                }
            }

            /// The revision of its last change.
            pub fn modified(&self) -> Revision {
                match self {
                    $(Object::$type(stored) => stored.modified,)*
                    Object::Broken { modified, .. } => *modified,
                }
            }
        }
    };
}

cached!(Namespace, Node, Pod, ReplicaSet, Deployment);
