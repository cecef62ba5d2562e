//! The command line: the table of commands and flags, a parser that behaves like etcdctl's, and the help texts.

mod backup;
pub(crate) mod command;
pub(crate) mod complete;
pub(crate) mod environment;
mod extensions;
pub(crate) mod find;
pub(crate) mod flags;
mod inspect;
mod mirror;
mod quota;
pub(crate) mod secret;
pub(crate) mod table;
pub(crate) mod usage;
