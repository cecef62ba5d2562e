//! Formats and parsers of Go's standard library that etcdctl's output depends on.

pub(crate) mod json;
pub(crate) mod scan;
pub(crate) mod tabwriter;
