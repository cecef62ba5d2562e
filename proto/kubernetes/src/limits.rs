//! The bounds of a request's body and of a stored object.

/// Bytes of a request's body, as in Kubernetes; a larger one is refused.
pub const BODY_BYTES_MAX: usize = 3 << 20;

/// Bytes of a stored object without its compression; a larger one counts as unreadable.
pub(crate) const STORED_BYTES_MAX: usize = 64 << 20;

/// Nesting depth of protobuf's messages; a deeper object counts as malformed.
pub(crate) const PROTOBUF_DEPTH_MAX: usize = 64;

/// Nesting depth of lists and objects. It stays below the 128 levels that the parser of JSON reads.
pub const JSON_DEPTH_MAX: usize = 100;

/// Bytes of YAML that are parsed again to allow for missing indentation; then the body is refused at that line.
pub(crate) const YAML_REPARSED_BYTES_MAX: usize = 1 << 20;
