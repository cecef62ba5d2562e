//! `get`: reads a key or a range.

use crate::call::Call;
use crate::cli::flags::Flags;
use crate::decode;
use crate::exit::{BAD_FEATURE, Exit, bad_args};
use crate::output::say;
use crate::printers::{Format, Reply};
use crate::quoting::shown;
use crate::session::Session;
use mechi_client::pb::range_request::{SortOrder, SortTarget};
use mechi_client::pb::{RangeRequest, RangeResponse};
use mechi_client::{Client, Error, FROM_KEY, Keys, prefix_end};
use mechi_text::quote::quote;

pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    let request = request(&call.flags)?;
    let mut session = Session::open(call).await?;
    let flags = &call.flags;

    let response = if flags.on("stream") && !request.count_only {
        session.ask_or_exit(streamed(&session.client, request)).await?
    } else {
        session.ask_or_exit(session.client.get_with(request.into())).await?
    };

    let format = session.printer.format;
    if flags.on("count-only") && format != Format::Fields {
        return Err(bad_args("--count-only is only for `--write-out=fields`"));
    }
    if flags.on("print-value-only") {
        if format != Format::Simple {
            return Err(bad_args("print-value-only is only for `--write-out=simple`"));
        }
        session.printer.value_only = true;
    }

    if !call.program.imitates_etcdctl() && flags.on("decode") {
        if format != Format::Simple || flags.on("keys-only") {
            return Err(bad_args("--decode prints values as YAML: it takes neither --write-out nor --keys-only"));
        }
        print_decoded(&response, session.printer.value_only);
        return Ok(());
    }
    session.print(&Reply::Get(response))
}

/// Prints each value as a YAML document, with its key in a comment.
fn print_decoded(response: &RangeResponse, is_value_only: bool) {
    for kv in &response.kvs {
        let comment = if is_value_only { String::new() } else { format!(" # {}", shown(&kv.key)) };
        say!("---{comment}\n{}", decode::yaml(&kv.value));
    }
}

/// Reads a range by RangeStream, and joins its parts.
async fn streamed(client: &Client, request: RangeRequest) -> Result<RangeResponse, Error> {
    let mut parts = client.get_stream(request.into()).await.map_err(|error| match error {
        Error::Config(_) => {
            Error::Config("--stream takes no other order than by key, and no --min-* or --max-*-rev".into())
        }
        other => other,
    })?;

    let mut whole = RangeResponse::default();
    while let Some(part) = parts.next().await? {
        whole.kvs.extend(part.kvs);
        whole.header = whole.header.or(part.header);
        whole.more = part.more;
        whole.count = whole.count.max(part.count);
    }
    Ok(whole)
}

/// Reads `--consistency`.
pub(super) fn is_serializable(flags: &Flags) -> Result<bool, Exit> {
    match flags.text("consistency") {
        "s" => Ok(true),
        "l" => Ok(false),
        other => Err(Exit::new(BAD_FEATURE, format!("unknown consistency flag {}", quote(other.as_bytes())))),
    }
}

/// Builds the request from parsed flags and arguments. `txn` also uses this for its `get` lines.
pub(super) fn request(flags: &Flags) -> Result<RangeRequest, Exit> {
    let Some(key) = flags.args.first() else {
        return Err(bad_args("get command needs one argument as key and an optional argument as range_end"));
    };
    Extent::check_flags(flags)?;
    if flags.on("keys-only") && flags.on("count-only") {
        return Err(bad_args("`--keys-only` and `--count-only` cannot be set at the same time, choose one"));
    }

    let serializable = is_serializable(flags)?;
    let keys = Extent::from_flags(flags)?.keys(key);

    let mut sort_order = sort_order(flags)?;
    let sort_target = sort_target(flags)?;
    // The server returns keys in ascending order anyway. Requesting that order explicitly would make it read and sort
    // the whole range.
    if sort_target == SortTarget::Key && sort_order == SortOrder::Ascend {
        sort_order = SortOrder::None;
    }

    let created = RevisionBounds::from_flags(flags, "create")?;
    let modified = RevisionBounds::from_flags(flags, "mod")?;

    Ok(RangeRequest {
        key: keys.key,
        range_end: keys.end,
        limit: flags.number("limit"),
        revision: flags.number("rev").max(0),
        sort_order: sort_order.into(),
        sort_target: sort_target.into(),
        serializable,
        keys_only: flags.on("keys-only"),
        count_only: flags.on("count-only"),
        min_mod_revision: modified.min,
        max_mod_revision: modified.max,
        min_create_revision: created.min,
        max_create_revision: created.max,
    })
}

fn sort_order(flags: &Flags) -> Result<SortOrder, Exit> {
    let given = flags.text("order");
    match given.to_uppercase().as_str() {
        "ASCEND" => Ok(SortOrder::Ascend),
        "DESCEND" => Ok(SortOrder::Descend),
        "" => Ok(SortOrder::None),
        _ => Err(Exit::new(BAD_FEATURE, format!("bad sort order {given}"))),
    }
}

fn sort_target(flags: &Flags) -> Result<SortTarget, Exit> {
    let given = flags.text("sort-by");
    match given.to_uppercase().as_str() {
        "CREATE" => Ok(SortTarget::Create),
        "KEY" | "" => Ok(SortTarget::Key),
        "MODIFY" => Ok(SortTarget::Mod),
        "VALUE" => Ok(SortTarget::Value),
        "VERSION" => Ok(SortTarget::Version),
        _ => Err(Exit::new(BAD_FEATURE, format!("bad sort target {given}"))),
    }
}

/// A filter on revisions, in which 0 is no bound.
struct RevisionBounds {
    min: i64,
    max: i64,
}

impl RevisionBounds {
    /// Reads `--min-KIND-rev` and `--max-KIND-rev`.
    fn from_flags(flags: &Flags, kind: &str) -> Result<Self, Exit> {
        let min = flags.number(&format!("min-{kind}-rev")).max(0);
        let max = flags.number(&format!("max-{kind}-rev")).max(0);
        if max > 0 && min > max {
            return Err(Exit::new(BAD_FEATURE, format!("--min-{kind}-rev={min} is above --max-{kind}-rev={max}")));
        }
        Ok(Self { min, max })
    }
}

/// How far a range reaches from its first key.
#[derive(Clone, Copy)]
pub(super) enum Extent<'a> {
    OneKey,
    /// Up to this key, which is excluded.
    Until(&'a [u8]),
    Prefix,
    /// All greater keys.
    FromKey,
}

impl<'a> Extent<'a> {
    /// Refuses `--prefix` together with `--from-key`.
    pub(super) fn check_flags(flags: &Flags) -> Result<(), Exit> {
        if flags.on("prefix") && flags.on("from-key") {
            return Err(bad_args("`--prefix` and `--from-key` cannot be set at the same time, choose one"));
        }
        Ok(())
    }

    /// Reads the second argument, `--prefix` or `--from-key`.
    pub(super) fn from_flags(flags: &'a Flags) -> Result<Self, Exit> {
        match flags.args.get(1) {
            Some(_) if flags.on("prefix") || flags.on("from-key") => {
                Err(bad_args("too many arguments, only accept one argument when `--prefix` or `--from-key` is set"))
            }
            Some(end) => Ok(Self::Until(end)),
            None if flags.on("from-key") => Ok(Self::FromKey),
            None if flags.on("prefix") => Ok(Self::Prefix),
            None => Ok(Self::OneKey),
        }
    }

    /// The range from `key` on, as etcd's API writes it.
    pub(super) fn keys(self, key: &[u8]) -> Keys {
        let range = |key: &[u8], end: &[u8]| Keys { key: key.to_vec().into(), end: end.to_vec().into() };
        match self {
            // The API does not allow an empty key, so the range of all keys starts at the smallest key, a zero byte.
            Self::Prefix | Self::FromKey if key.is_empty() => range(b"\0", &FROM_KEY[..]),
            Self::FromKey => range(key, &FROM_KEY[..]),
            Self::Prefix => range(key, &prefix_end(key)),
            Self::Until(end) => range(key, end),
            Self::OneKey => range(key, b""),
        }
    }
}
