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
use mechi_client::{Client, Error, FROM_KEY, prefix_end};
use mechi_text::quote::quote;

pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    let request = request(&call.flags)?;
    let mut session = Session::open(call).await?;
    let response = match call.flags.on("stream") && !request.count_only {
        true => session.done(streamed(&session.client, request)).await?,
        false => session.done(session.client.get_with(request.into())).await?,
    };
    let flags = &call.flags;
    if flags.on("count-only") && session.printer.format != Format::Fields {
        return Err(bad_args("--count-only is only for `--write-out=fields`"));
    }
    if flags.on("print-value-only") {
        if session.printer.format != Format::Simple {
            return Err(bad_args("print-value-only is only for `--write-out=simple`"));
        }
        session.printer.value_only = true;
    }
    if !call.program.is_etcdctl() && flags.on("decode") {
        if session.printer.format != Format::Simple || flags.on("keys-only") {
            return Err(bad_args("--decode prints values as YAML: it takes neither --write-out nor --keys-only"));
        }
        for kv in &response.kvs {
            let key = if session.printer.value_only { String::new() } else { format!(" # {}", shown(&kv.key)) };
            say!("---{key}\n{}", decode::yaml(&kv.value));
        }
        return Ok(());
    }
    session.print(&Reply::Get(response))
}

/// Reads a range by RangeStream, and joins its parts.
async fn streamed(client: &Client, request: RangeRequest) -> Result<RangeResponse, Error> {
    let parts = client.get_stream(request.into()).await.map_err(|error| match error {
        Error::Config(_) => {
            Error::Config("--stream takes no other order than by key, and no --min-* or --max-*-rev".into())
        }
        other => other,
    });
    let (mut parts, mut whole) = (parts?, RangeResponse::default());
    while let Some(part) = parts.next().await? {
        whole.kvs.extend(part.kvs);
        (whole.header, whole.more) = (whole.header.or(part.header), part.more);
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

/// The revisions in `--min-KIND-rev` and `--max-KIND-rev`; 0 is no bound.
fn revisions(flags: &Flags, kind: &str) -> Result<(i64, i64), Exit> {
    let [min, max] = ["min", "max"].map(|end| flags.number(&format!("{end}-{kind}-rev")).max(0));
    if max > 0 && min > max {
        return Err(Exit::new(BAD_FEATURE, format!("--min-{kind}-rev={min} is above --max-{kind}-rev={max}")));
    }
    Ok((min, max))
}

/// Builds the request, also for a line of a transaction.
pub(super) fn request(flags: &Flags) -> Result<RangeRequest, Exit> {
    let (prefix, from_key) = (flags.on("prefix"), flags.on("from-key"));
    let args = &flags.args;
    let Some(key) = args.first() else {
        return Err(bad_args("get command needs one argument as key and an optional argument as range_end"));
    };
    if prefix && from_key {
        return Err(bad_args("`--prefix` and `--from-key` cannot be set at the same time, choose one"));
    }
    if flags.on("keys-only") && flags.on("count-only") {
        return Err(bad_args("`--keys-only` and `--count-only` cannot be set at the same time, choose one"));
    }
    let mut request = RangeRequest {
        serializable: is_serializable(flags)?,
        limit: flags.number("limit"),
        revision: flags.number("rev").max(0),
        keys_only: flags.on("keys-only"),
        count_only: flags.on("count-only"),
        ..RangeRequest::default()
    };
    if args.len() > 1 && (prefix || from_key) {
        return Err(bad_args("too many arguments, only accept one argument when `--prefix` or `--from-key` is set"));
    }
    (request.sort_target, request.sort_order) = sort(flags)?;
    (request.min_create_revision, request.max_create_revision) = revisions(flags, "create")?;
    (request.min_mod_revision, request.max_mod_revision) = revisions(flags, "mod")?;
    let (key, end) = range(key, args.get(1).map(Vec::as_slice), prefix, from_key);
    (request.key, request.range_end) = (key.into(), end.into());
    Ok(request)
}

fn sort(flags: &Flags) -> Result<(i32, i32), Exit> {
    let order = match flags.text("order").to_uppercase().as_str() {
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        "" => SortOrder::None,
        _ => return Err(Exit::new(BAD_FEATURE, format!("bad sort order {}", flags.text("order")))),
    };
    let target = match flags.text("sort-by").to_uppercase().as_str() {
        "CREATE" => SortTarget::Create,
        "KEY" | "" => SortTarget::Key,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(Exit::new(BAD_FEATURE, format!("bad sort target {}", flags.text("sort-by")))),
    };
    // Keys are always in ascending order. Requesting it would make the server read and sort the whole range.
    let order = if target == SortTarget::Key && order == SortOrder::Ascend { SortOrder::None } else { order };
    Ok((target.into(), order.into()))
}

/// The key and the end of the range in etcd's API.
pub(super) fn range(key: &[u8], end: Option<&[u8]>, prefix: bool, from_key: bool) -> (Vec<u8>, Vec<u8>) {
    match end {
        _ if key.is_empty() && (prefix || from_key) => (b"\0".to_vec(), FROM_KEY.to_vec()),
        _ if from_key => (key.to_vec(), FROM_KEY.to_vec()),
        _ if prefix => (key.to_vec(), prefix_end(key).to_vec()),
        Some(end) => (key.to_vec(), end.to_vec()),
        None => (key.to_vec(), Vec::new()),
    }
}
