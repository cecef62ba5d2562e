//! Makes certificates, for `mechi certs` and for machines that join.

pub(crate) mod certificate;
pub(crate) mod files;
pub(crate) mod host;
