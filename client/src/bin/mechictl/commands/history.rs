//! `history`: the user and the time of each change of a key.

use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::go::json::{Object, list};
use crate::output::{out, say};
use crate::session::Session;
use mechi_client::Kind;
use mechi_client::proto::mechi::v1::Change;

/// For what was changed before the cluster kept authors and times, or without a user.
const UNKNOWN: &str = "unknown";

pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    let [key] = call.args() else { return Err(bad_args("history command needs a key")) };
    let key = key.clone();
    let session = Session::open(call).await?;
    let answer = session.client.history(key.into()).await;
    if answer.as_ref().is_err_and(|error| error.kind() == Kind::Unimplemented) {
        return Err(Exit::new(ERROR, "this server does not know who changed its keys: only mechi does"));
    }
    let changes = session.done(async { answer }).await?.changes;
    if call.flags.text("write-out") == "json" {
        say!("{}", list(&changes, json));
        return Ok(());
    }
    let rows = changes.iter().map(|change| {
        let author = if change.author.is_empty() { UNKNOWN } else { &change.author };
        let what = if change.version == 0 { "deleted".to_owned() } else { format!("put, version {}", change.version) };
        [change.revision.to_string(), time(change), author.escape_debug().to_string(), what]
    });
    let titles = ["REVISION", "TIME", "AUTHOR", "CHANGE"].map(str::to_owned);
    let rows: Vec<_> = std::iter::once(titles).chain(rows).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths = [width(0), width(1), width(2)];
    for [revision, time, author, what] in &rows {
        let [first, second, third] = widths;
        out(format!("{revision:first$}  {time:second$}  {author:third$}  {what}\n"));
    }
    Ok(())
}

fn json(change: &Change) -> String {
    let object = Object::new().raw("revision", change.revision).raw("version", change.version);
    object.text("time", &time(change)).text("author", &change.author).end()
}

/// The time in UTC.
fn time(change: &Change) -> String {
    let time = jiff::Timestamp::from_millisecond(change.wall_ms).ok().filter(|_| change.wall_ms > 0);
    time.map_or(UNKNOWN.to_owned(), |time| format!("{time:.3}"))
}
