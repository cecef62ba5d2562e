//! The layout of the store.
//!
//! ```text
//! /mechi-control/<resource>/<name>             namespaces, nodes
//! /mechi-control/<resource>/<namespace>/<name> pods, replicasets, deployments
//! /mechi-control/<resource>[.<group>]/…        likewise for all other kinds
//! /mechi-control/_coord/format                 the format of the data: see `format`
//! /mechi-control/_coord/election/<component>   under a lease; its creation revision is the fencing token
//! /mechi-control/_coord/node/<name>            a node's heartbeat: under a lease, or kept by the API for a kubelet
//! /mechi-control/_coord/presence/…             the last sign of life of a kubelet or an API server
//! /mechi-control/_coord/alloc/<name>           a node's allocation key: rewritten by each bind and node change
//! /mechi-control/_coord/binds/<which>          their versions count the scheduler's transactions with binds
//! /mechi-control/_coord/brake/<region>:<zone>  a zone's brake: whether and when pods are evicted
//! /mechi-control-events/<namespace>/<name>     under a lease, outside the prefix that caches watch
//! ```
//!
//! The control plane has its own root. Kubernetes keeps its objects under `/registry/`, and both may share a store.

pub use mechi_runtime::keys::{ROOT, election, prefix_end};

use std::fmt;
use std::sync::Arc;

/// The prefix of all events.
pub const EVENTS: &str = "/mechi-control-events/";

/// The key with the format of the stored data.
pub const FORMAT: &str = "/mechi-control/_coord/format";

/// The API server rewrites this key whenever a client changes a pod, ReplicaSet, Job, claim, namespace or CRD. This
/// lets the auditor tell users' writes from controllers' writes. Users may do things that controllers must not, such as
/// creating more pods than their owner asks for.
#[doc(hidden)]
pub const BY_USER: &str = "/mechi-control/_coord/by-user";

/// Every transaction that binds pods to nodes rewrites this key.
#[doc(hidden)]
pub const ALL_BINDS: &str = "/mechi-control/_coord/binds/all";

/// A transaction also rewrites this key if it binds a pod whose hard constraints involve pods on other nodes.
#[doc(hidden)]
pub const SPANNING_BINDS: &str = "/mechi-control/_coord/binds/spanning";

/// Marks the path of an *other* object: an object whose kind has no [`Kind`] variant, such as a Secret. As the first
/// character of the path, it makes these objects sort after all valid names.
const OTHER: char = char::MAX;

/// The prefix of the keys by which the components coordinate. They hold no objects.
const COORD: &str = "/mechi-control/_coord/";

/// A kind of object that has a struct in [`crate::types`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[allow(missing_docs)]
pub enum Kind {
    Namespace,
    Node,
    Pod,
    ReplicaSet,
    Deployment,
}

impl Kind {
    /// All kinds, in the order of their keys.
    pub const ALL: [Self; 5] = [Self::Deployment, Self::Namespace, Self::Node, Self::Pod, Self::ReplicaSet];

    /// The value of `kind` in an object.
    pub fn name(self) -> &'static str {
        match self {
            Self::Namespace => "Namespace",
            Self::Node => "Node",
            Self::Pod => "Pod",
            Self::ReplicaSet => "ReplicaSet",
            Self::Deployment => "Deployment",
        }
    }

    /// The name in keys and paths.
    pub fn resource(self) -> &'static str {
        match self {
            Self::Namespace => "namespaces",
            Self::Node => "nodes",
            Self::Pod => "pods",
            Self::ReplicaSet => "replicasets",
            Self::Deployment => "deployments",
        }
    }

    /// The resource with its group, as in error messages.
    pub fn qualified(self) -> String {
        let group = if self.api_version() == "v1" { "" } else { ".apps" };
        format!("{}{group}", self.resource())
    }

    /// The value of `apiVersion` in an object.
    pub fn api_version(self) -> &'static str {
        match self {
            Self::Namespace | Self::Node | Self::Pod => "v1",
            Self::ReplicaSet | Self::Deployment => "apps/v1",
        }
    }

    /// Whether its objects belong to a namespace.
    pub fn is_namespaced(self) -> bool {
        !matches!(self, Self::Namespace | Self::Node)
    }

    /// The kind with this name.
    pub fn of_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    pub(crate) fn of_resource(resource: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.resource() == resource)
    }

    /// The prefix of the kind's keys.
    pub fn prefix(self) -> String {
        format!("{ROOT}{}/", self.resource())
    }
}

/// The name of an object: kind, namespace and name. Names of one kind sort like their keys in the store.
///
/// Clones share their text, because indexes and queues hold several for each pod.
///
/// # Examples
///
/// ```
/// # use mechi_model as mechi_controller;
/// use mechi_controller::keys::{Kind, ObjectKey};
///
/// let key = ObjectKey::new(Kind::Pod, "shop", "web");
/// assert_eq!(key.to_string(), "/mechi-control/pods/shop/web");
/// assert_eq!(ObjectKey::parse(b"/mechi-control/pods/shop/web"), Some(key));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectKey {
    /// The object's kind. For a kind that [`Kind`] lacks, such as a Secret, this is `Namespace`, and only
    /// [`ObjectKey::resource`] tells the real kind.
    pub kind: Kind,
    /// `namespace/name`, or `name` if the kind has no namespaces. If the kind has no [`Kind`] variant, it is [`OTHER`]
    /// followed by `namespace/resource/name`, which sorts such objects by namespace.
    path: Arc<str>,
}

/// The parsed path of an object whose kind has no [`Kind`] variant.
struct OtherPath<'a> {
    namespace: &'a str,
    resource: &'a str,
    name: &'a str,
}

impl ObjectKey {
    /// An object's name; `namespace` is ignored if the kind has none.
    pub fn new(kind: Kind, namespace: &str, name: &str) -> Self {
        let path = if kind.is_namespaced() { format!("{namespace}/{name}").into() } else { name.into() };
        Self { kind, path }
    }

    /// The name of an object of any kind. `resource` is as in the store's keys; `namespace` is empty if it has none.
    #[doc(hidden)]
    pub fn of_resource(resource: &str, namespace: &str, name: &str) -> Self {
        match Kind::of_resource(resource) {
            Some(kind) => Self::new(kind, namespace, name),
            None => Self { kind: Kind::Namespace, path: format!("{OTHER}{namespace}/{resource}/{name}").into() },
        }
    }

    /// Parses the key of an object of any kind.
    #[doc(hidden)]
    pub fn parse_any(key: &[u8]) -> Option<Self> {
        Self::parse(key).or_else(|| Self::parse_other(key))
    }

    /// Parses the key of an object whose kind has no [`Kind`] variant.
    fn parse_other(key: &[u8]) -> Option<Self> {
        let (resource, path) = split_resource(key)?;
        let (namespace, name) = path.split_once('/').unwrap_or(("", path));

        // The keys below `_coord` hold no objects.
        let is_resource = !resource.is_empty() && !resource.starts_with('_');
        if !is_resource || name.is_empty() || path.starts_with('/') {
            return None;
        }
        Some(Self::of_resource(resource, namespace, name)).filter(Self::is_other)
    }

    /// A key that sorts directly before all other-kind objects (see [`OTHER`]) of a namespace.
    pub(crate) fn start_of_others(namespace: &str) -> Self {
        Self { kind: Kind::Namespace, path: format!("{OTHER}{namespace}/").into() }
    }

    /// Whether the object's kind has no [`Kind`] variant.
    #[doc(hidden)]
    pub fn is_other(&self) -> bool {
        self.other_path().is_some()
    }

    fn other_path(&self) -> Option<OtherPath<'_>> {
        if self.kind != Kind::Namespace {
            return None;
        }
        let (namespace, rest) = self.path.strip_prefix(OTHER)?.split_once('/')?;
        let (resource, name) = rest.split_once('/')?;
        Some(OtherPath { namespace, resource, name })
    }

    /// The resource as in the store's keys: `deployments`, `secrets`, `widgets.example.com`.
    pub fn resource(&self) -> &str {
        self.other_path().map_or(self.kind.resource(), |path| path.resource)
    }

    /// The resource with its group.
    #[doc(hidden)]
    pub fn qualified(&self) -> String {
        if self.is_other() { self.resource().to_owned() } else { self.kind.qualified() }
    }

    /// A lower bound for all names of a kind, including invalid ones that other programs wrote.
    pub(crate) fn start_of_kind(kind: Kind) -> Self {
        Self { kind, path: "".into() }
    }

    /// The namespace; empty if the kind has none.
    pub fn namespace(&self) -> &str {
        let (namespace, _) = self.namespace_and_name();
        namespace
    }

    /// The name within the namespace.
    pub fn name(&self) -> &str {
        let (_, name) = self.namespace_and_name();
        name
    }

    fn namespace_and_name(&self) -> (&str, &str) {
        if let Some(OtherPath { namespace, name, .. }) = self.other_path() {
            return (namespace, name);
        }
        match self.path.split_once('/') {
            Some(parts) if self.kind.is_namespaced() => parts,
            _ => ("", &self.path),
        }
    }

    /// Parses a key of the store; `None` unless it names an object of a [`Kind`].
    pub fn parse(key: &[u8]) -> Option<Self> {
        let (resource, path) = split_resource(key)?;
        let kind = Kind::of_resource(resource)?;

        let is_segment = |segment: &str| !segment.is_empty() && !segment.contains('/');
        let is_valid = if kind.is_namespaced() {
            path.split_once('/').is_some_and(|(namespace, name)| is_segment(namespace) && is_segment(name))
        } else {
            is_segment(path)
        };
        is_valid.then(|| Self { kind, path: path.into() })
    }
}

/// Splits a key below [`ROOT`] into its resource and the rest.
fn split_resource(key: &[u8]) -> Option<(&str, &str)> {
    std::str::from_utf8(key).ok()?.strip_prefix(ROOT)?.split_once('/')
}

/// Formats the key in the store.
impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.other_path() {
            None => write!(f, "{ROOT}{}/{}", self.kind.resource(), self.path),
            Some(OtherPath { namespace: "", resource, name }) => write!(f, "{ROOT}{resource}/{name}"),
            Some(OtherPath { namespace, resource, name }) => write!(f, "{ROOT}{resource}/{namespace}/{name}"),
        }
    }
}

/// The key of a node's heartbeat.
pub fn heartbeat(node: &str) -> String {
    format!("{COORD}node/{node}")
}

/// A node's allocation key. Every bind to the node compares and rewrites it, so that stale binds are refused.
pub fn alloc(node: &str) -> String {
    format!("{COORD}alloc/{node}")
}

/// The key of a zone's *brake*, the record that limits the eviction of pods from the zone's failed nodes.
pub fn brake(zone: &str) -> String {
    format!("{COORD}brake/{zone}")
}

/// A coordination key. It holds the control plane's own state, rather than a Kubernetes object.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Coord {
    /// A component's election.
    Election(String),
    /// A node's heartbeat.
    Heartbeat(String),
    /// A node's allocation key.
    Alloc(String),
    /// A zone's brake.
    Brake(String),
}

impl Coord {
    /// Parses a key of the store; `None` if it is none of these.
    pub fn parse(key: &[u8]) -> Option<Self> {
        let rest = std::str::from_utf8(key).ok()?.strip_prefix(COORD)?;
        let (purpose, name) = rest.split_once('/')?;
        match purpose {
            "election" => Some(Self::Election(name.to_owned())),
            "node" => Some(Self::Heartbeat(name.to_owned())),
            "alloc" => Some(Self::Alloc(name.to_owned())),
            "brake" => Some(Self::Brake(name.to_owned())),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_formatted_and_parsed() {
        let pod = ObjectKey::new(Kind::Pod, "default", "web-1");
        assert_eq!(pod.to_string(), "/mechi-control/pods/default/web-1");
        assert_eq!(ObjectKey::parse(pod.to_string().as_bytes()), Some(pod));
        let node = ObjectKey::new(Kind::Node, "ignored", "n1");
        assert_eq!(node.to_string(), "/mechi-control/nodes/n1");
        assert_eq!(ObjectKey::parse(b"/mechi-control/nodes/n1"), Some(node.clone()));
        assert_eq!((node.namespace(), node.name()), ("", "n1"));
        let odd = ObjectKey::parse(b"/mechi-control/pods/-a/b").expect("an invalid namespace, but a key");
        assert_eq!((odd.namespace(), odd.name()), ("-a", "b"));
        assert!(ObjectKey::start_of_kind(Kind::Pod) < odd && node < ObjectKey::start_of_kind(Kind::Pod));
        for other in [
            "/mechi-control/pods/web",
            "/mechi-control/pods//web",
            "/mechi-control/nodes/a/b",
            "/mechi-control/_coord/node/n1",
            "/mechi-control-events/a/b",
            "/registry/pods/a/b",
            "x",
        ] {
            assert_eq!(ObjectKey::parse(other.as_bytes()), None, "{other}");
        }
        assert_eq!(Coord::parse(alloc("n1").as_bytes()), Some(Coord::Alloc("n1".to_owned())));
        assert_eq!(Coord::parse(election("scheduler").as_bytes()), Some(Coord::Election("scheduler".to_owned())));
        assert_eq!(Coord::parse(heartbeat("n1").as_bytes()), Some(Coord::Heartbeat("n1".to_owned())));
        assert_eq!(Coord::parse(brake("eu:a").as_bytes()), Some(Coord::Brake("eu:a".to_owned())));
        assert_eq!(Coord::parse(b"/mechi-control/_coord/else/n1"), None);
        assert_eq!(prefix_end("/mechi-control/pods/"), b"/mechi-control/pods0");
    }
}
