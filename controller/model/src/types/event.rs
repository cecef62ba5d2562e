//! Kubernetes' events.

use super::meta::ObjectMeta;
use super::object::object;
use super::time::Time;

// The brackets after a struct's name list the fields that Kubernetes defines, but that the struct keeps unparsed.
object! {
    /// An event about an object.
    Event ["action", "eventTime", "related", "reportingComponent", "reportingInstance", "series"] {
        /// `v1`.
        api_version: String = "apiVersion",
        /// `Event`.
        kind: String = "kind",
        /// Its name.
        metadata: ObjectMeta = "metadata",
        /// The object.
        involved_object: ObjectReference = "involvedObject",
        /// The reason, for programs.
        reason: String = "reason",
        /// The message, for users.
        message: String = "message",
        /// The component that reported it.
        source: EventSource = "source",
        /// The time of the first occurrence.
        first_timestamp: Option<Time> = "firstTimestamp",
        /// The time of the last occurrence.
        last_timestamp: Option<Time> = "lastTimestamp",
        /// The number of occurrences.
        count: i32 = "count",
        /// Normal or Warning.
        r#type: String = "type",
    }

    /// A reference to an object.
    ObjectReference ["fieldPath"] {
        /// Its API.
        api_version: String = "apiVersion",
        /// Its kind.
        kind: String = "kind",
        /// Its namespace.
        namespace: String = "namespace",
        /// Its name.
        name: String = "name",
        /// Its uid.
        uid: String = "uid",
        /// Its resource version.
        resource_version: String = "resourceVersion",
    }

    /// The source of an event.
    EventSource [] {
        /// The component.
        component: String = "component",
        /// The node.
        host: String = "host",
    }
}
