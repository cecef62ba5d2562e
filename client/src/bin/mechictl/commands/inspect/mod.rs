//! The commands that show what uses the store's space and which clients cause its load: `du`, `quota`, `top` and `ui`.
//!
//! In reading order: `du`, `quota`; `cluster` (asks all members), `load` (adds up their responses), `versions`, `top`;
//! `ui` (serves the files in `page/`), `owner` (who may open them), `api`, `leases`, `permissions` and `samples`
//! (answer the page's requests).

mod api;
mod cluster;
pub(super) mod du;
mod leases;
mod load;
mod owner;
mod permissions;
pub(super) mod quota;
mod samples;
pub(super) mod top;
pub(super) mod ui;
pub(super) mod versions;

use crate::call::Call;
use crate::exit::{BAD_FEATURE, Exit, bad_args};
use crate::printers::Format;
use crate::session::etcdctl_message;
use mechi_client::{Error, Kind};

fn hex(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(bytes)
}

/// Explains why a server has not answered a question about `what`.
fn why_unanswered(what: &str, error: &Error) -> String {
    // Call this even if its message is not used: it also records the error for the diagnosis after a failed command.
    let default_message = etcdctl_message(error);
    if error.kind() == Kind::Unimplemented {
        return format!("this server does not know {what}: it is etcd, or this is no client URL");
    }

    match error {
        Error::Deadline { last: None } => "no response in time: it is down, or has no quorum".to_owned(),
        Error::Deadline { .. } | Error::Unavailable { .. } => error.to_string(),
        _ => default_message,
    }
}

/// Whether the output is JSON instead of a table.
fn wants_json(call: &Call) -> Result<bool, Exit> {
    match call.printer()?.format {
        Format::Json => Ok(true),
        Format::Simple | Format::Table => Ok(false),
        _ => Err(Exit::new(BAD_FEATURE, "--write-out must be simple or json for this command")),
    }
}

/// The value of a flag that must be from `min` to `max`.
fn number(call: &Call, flag: &str, min: u32, max: u32) -> Result<u32, Exit> {
    let given = call.flags.number(flag);
    let number = u32::try_from(given).ok().filter(|number| (min..=max).contains(number));
    number.ok_or_else(|| bad_args(format!("--{flag} must be from {min} to {max}, not {given}")))
}
