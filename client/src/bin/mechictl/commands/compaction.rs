//! `compaction`: compacts the history.

use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::output::say;
use crate::session::Session;
use mechi_text::number::parse_int;

pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    if call.args().len() != 1 {
        return Err(bad_args("compaction command needs 1 argument"));
    }
    let revision = parse_int(&call.text(0)?, 10).map_err(|why| Exit::new(ERROR, why))?;

    let session = Session::open(call).await?;
    if call.flags.on("physical") {
        session.ask_or_exit(session.client.compact_physical(revision)).await?;
    } else {
        session.ask_or_exit(session.client.compact(revision)).await?;
    }

    say!("compacted revision {revision}");
    Ok(())
}
