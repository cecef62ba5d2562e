//! The bounds of a request's body and of a stored object.

/// Bytes of a request's body, as in Kubernetes; a larger one is refused.
pub const BODY_BYTES_MAX: usize = 3 << 20;

/// The maximum size of a stored object after decompression. A larger object is treated as unreadable.
pub(crate) const STORED_BYTES_MAX: usize = 64 << 20;

/// Nesting depth of protobuf's messages; a deeper object counts as malformed.
pub(crate) const PROTOBUF_DEPTH_MAX: usize = 64;

/// The maximum nesting depth of lists and objects. It must stay below the JSON parser's own limit of 128.
pub const JSON_DEPTH_MAX: usize = 100;
