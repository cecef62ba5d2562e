//! `del`: deletes a key or a range.

use super::get::Extent;
use crate::call::Call;
use crate::cli::flags::Flags;
use crate::exit::{Exit, bad_args};
use crate::printers::Reply;
use crate::session::Session;
use mechi_client::Delete;
use mechi_client::pb::DeleteRangeRequest;

pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    let request = request(&call.flags)?;
    let session = Session::open(call).await?;
    let response = session.ask_or_exit(session.client.delete_with(Delete::from(request))).await?;
    session.print(&Reply::Del(response))
}

/// Builds the request from parsed flags and arguments. `txn` also uses this for its `del` lines.
pub(super) fn request(flags: &Flags) -> Result<DeleteRangeRequest, Exit> {
    if !matches!(flags.args.len(), 1 | 2) {
        return Err(bad_args("del command needs one argument as key and an optional argument as range_end"));
    }

    Extent::check_flags(flags)?;
    let keys = Extent::from_flags(flags)?.keys(&flags.args[0]);
    Ok(DeleteRangeRequest { key: keys.key, range_end: keys.end, prev_kv: flags.on("prev-kv") })
}
