//! `undo`: gives keys their state of an earlier revision, by ordinary writes.
//!
//! In reading order: `source` and `file` (the old and the present keys), `old` and `deletion` (which old state), `plan`
//! (the difference), `quotas` and `room` (whether it fits), `report` (the output), `journal` (what a repetition needs),
//! `write` (guarded transactions), `objects` and `order` (what Kubernetes needs).

mod deletion;
mod file;
mod journal;
mod objects;
mod old;
mod order;
mod plan;
mod quotas;
mod report;
mod room;
mod source;
mod write;

use super::history;
use super::history::origin::{self, Origin};
use crate::call::Call;
use crate::exit::{ERROR, Exit, INCOMPLETE, INTERRUPTED, bad_args};
use crate::limits::{LINE_BYTES_MAX, UNDO_RESPONSE_BYTES_MAX};
use crate::output::complain;
use crate::printers::Format;
use crate::session::{Session, words};
use deletion::Since;
use journal::Journal;
use mechi_client::pb::RangeResponse;
use mechi_client::{Client, Delete, Get, Keys, Kind, Txn};
use mechi_text::moment::{self, Moment};
use old::Chooser;
use plan::{Goal, KUBERNETES_PREFIX, Plan, Scope};
use report::Report;
use std::io::{BufRead, IsTerminal, Read};
use tokio::signal::unix::{SignalKind, signal};

/// What the command line asks for.
struct Wanted {
    scope: Scope,
    to: To,
}

/// Which old state it asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum To {
    Moment(Moment),
    /// The newest one in the backup.
    Newest,
    /// The one before the last deletion began.
    Deletion,
}

/// The value of `--to` for [`To::Deletion`].
const TO_DELETION: &str = "deletion";

pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    let wanted = wanted(call)?;
    let mut session = Session::open(call).await?;
    let is_json = match session.printer.format {
        Format::Simple => false,
        Format::Json => true,
        _ => return Err(bad_args("undo has the output formats simple and json")),
    };
    // The server decides how large a request may be.
    let mut config = session.client.config().clone();
    (config.send_bytes_max, config.receive_bytes_max) = (UNDO_RESPONSE_BYTES_MAX, UNDO_RESPONSE_BYTES_MAX);
    session.client = Client::lazy(config).map_err(|error| Exit::new(ERROR, words(&error)))?;
    let mut report = Report::new(is_json, call.flags.on("dry-run"));
    let planned = until_signal(prepare(call, &session, &wanted, &mut report)).await;
    let planned = planned.map_err(|why| Exit::new(ERROR, format!("{why}\nNothing was changed.")))?;
    if let Some((mut journal, mut plan)) = planned {
        let pause = call.flags.duration("pause");
        let written =
            until_signal(order::write(&session, &mut plan, &wanted.scope, pause, &mut report, &mut journal)).await;
        report.outcome(written.is_ok());
        let (revision, path) = (journal.head.revision, journal.path.display());
        let repeat = format!("repeat the command with --to={revision}. Its plan, with the old values, is in {path}");
        written.map_err(|why| Exit::new(INTERRUPTED, format!("{why}\nThe undo is unfinished: {repeat}")))?;
        journal.remove().unwrap_or_else(|why| complain(&why));
    }
    if report.has_left_keys() && !call.flags.on("dry-run") { Err(Exit::silent(INCOMPLETE)) } else { Ok(()) }
}

fn wanted(call: &Call) -> Result<Wanted, Exit> {
    let flags = &call.flags;
    let keys = match (flags.on("all"), history::keys(call)?) {
        (true, None) => Keys::all(),
        (true, Some(_)) => return Err(bad_args("--all excludes a key and --prefix")),
        (false, None) if flags.changed("namespace") => Keys::prefix(KUBERNETES_PREFIX),
        (false, None) => return Err(bad_args("undo needs --prefix PREFIX, a key, --namespace NAME, or --all")),
        // As a variable that is not set gives it.
        (false, Some(keys)) if keys == Keys::all() => {
            return Err(bad_args("the prefix is empty: to undo the changes of all keys, use --all"));
        }
        (false, Some(keys)) => keys,
    };
    if let Some(name) = ["to", "namespace"].into_iter().find(|name| flags.changed(name) && flags.text(name).is_empty())
    {
        return Err(bad_args(format!("--{name} is empty")));
    }
    origin::check_flags(call, &["other-cluster"])?;

    let now_ms = jiff::Timestamp::now().as_millisecond();
    let to = match flags.text("to") {
        "" if flags.changed("from") => To::Newest,
        "" | TO_DELETION => To::Deletion,
        text => To::Moment(moment::parse(text, now_ms).map_err(|why| bad_args(format!("--to: {why}")))?),
    };
    if let To::Moment(Moment::Time(ms)) = to
        && ms > now_ms
    {
        return Err(bad_args(format!("--to: {} is in the future", moment::time(ms))));
    }

    if !flags.on("yes") && !flags.on("dry-run") && !std::io::stdin().is_terminal() {
        return Err(bad_args("undo asks before it writes, and there is no terminal: add --dry-run, or --yes"));
    }
    let scope = Scope {
        keys,
        namespace: flags.changed("namespace").then(|| flags.text("namespace").to_owned()),
        only_deleted: flags.on("only-deleted"),
        without_leases: flags.on("without-leases"),
        live_leases: flags.on("live-leases"),
        terminating: flags.on("terminating"),
    };

    if to == To::Deletion && scope.is_everything() {
        return Err(bad_args(
            "undo needs --to REVISION|TIME, or what was lost: a key, its --prefix or its --namespace",
        ));
    }
    Ok(Wanted { scope, to })
}

/// Makes the plan or finds an unfinished one, shows it, and asks. Returns it if there is something to write.
async fn prepare(
    call: &Call,
    session: &Session,
    wanted: &Wanted,
    report: &mut Report,
) -> Result<Option<(Journal, Plan)>, String> {
    let (client, keys) = (&session.client, &wanted.scope.keys);
    let first = client.get_with(Get::keys(keys.clone()).count_only()).await;
    let first = first.map_err(|error| format!("read the keys: {}", session.words(&error)))?;
    let header = first.header.unwrap_or_default();
    let name = journal::name(call, wanted, &header);
    let origin = Origin::of(call);
    let input = journal::input(call, origin.as_ref())?;
    let (journal, mut plan, revision) = match Journal::find(call, &name, &input, wanted, &header, report)? {
        Some((journal, plan)) => {
            check_still_last(session, wanted, &journal).await?;
            let (began, revision, path) =
                (moment::time(journal.head.began_ms), journal.head.revision, journal.path.display());
            let settled = journal.earlier.as_ref().map_or(0, |earlier| earlier.changes);
            complain(&format!(
                "this finishes the plan of {began}, of which {settled} keys were done. To compare all keys anew, \
                 delete {path}"
            ));
            report.plan(revision, header.revision);
            (Some(journal), plan, revision)
        }
        None => {
            let (plan, revision) = compare(call, session, origin.as_ref(), wanted, &first, report).await?;
            (None, plan, revision)
        }
    };
    // Part of an unfinished plan is written already.
    if journal.is_none() && report.changes() > 0 {
        room::check(session, &mut plan).await?;
        quotas::check(session, &mut plan).await?;
    }
    if report.changes() == 0 || call.flags.on("dry-run") {
        return Ok(None);
    }
    // The permissions of both branches are checked. Without a compare, the second one never runs.
    match client.txn(Txn::new().or_else(Delete::keys(keys.clone()))).await {
        Err(error) if error.kind() == Kind::PermissionDenied => {
            return Err(format!("{}: undo needs the permission to write all keys that it reads", words(&error)));
        }
        // Other errors meet the first write again.
        _ => {}
    }
    if !call.flags.on("yes") {
        confirm(report.changes()).await?;
    }
    let begin = || Journal::begin(call, &name, input, (revision, header.revision), &mut plan, report.left);
    Ok(Some((journal.map_or_else(begin, Ok)?, plan)))
}

/// Refuses to take an unfinished plan for the undo of the last deletion, if there may be a later one.
async fn check_still_last(session: &Session, wanted: &Wanted, journal: &Journal) -> Result<(), String> {
    if !journal.head.is_searched || matches!(wanted.to, To::Moment(_)) {
        return Ok(());
    }

    let doubt = match deletion::since(session, &wanted.scope, journal.head.planned_at).await? {
        Since::NoDeletion => return Ok(()),
        Since::Deletion(later) => format!("revision {later} has deleted such keys since"),
        Since::Unknown(_) => "a compaction hides whether keys were deleted since".to_owned(),
    };
    let revision = journal.head.revision;
    Err(format!(
        "an unfinished undo goes back to revision {revision}, and {doubt}. To finish it, give --to={revision}. To \
         undo the last deletion, delete {} and give --to={TO_DELETION}",
        journal.path.display()
    ))
}

/// Makes the plan and shows it; `first` has counted the present keys. Also returns the revision of the old state.
async fn compare(
    call: &Call,
    session: &Session,
    origin: Option<&Origin>,
    wanted: &Wanted,
    first: &RangeResponse,
    report: &mut Report,
) -> Result<(Plan, i64), String> {
    let (keys, header) = (&wanted.scope.keys, first.header.unwrap_or_default());
    if let (None, To::Moment(Moment::Revision(revision))) = (origin, wanted.to)
        && revision > header.revision
    {
        return Err(format!("revision {revision} is in the future: the cluster is at {}", header.revision));
    }

    let (old, goal) =
        Chooser { call, session, scope: &wanted.scope, origin, header: &header }.choose(wanted.to).await?;
    let revision = old.revision();
    let plan = Plan::make(session, old, &wanted.scope, goal, report).await?;
    report.is_about_lost_keys = goal == Goal::LostKeys;
    report.plan(revision, header.revision);

    let is_empty = report.changes() == 0 && goal == Goal::State;
    if is_empty && wanted.to == To::Newest && !wanted.scope.is_everything() {
        complain(&format!("the backup's newest state has no more: --to={TO_DELETION} searches it for deleted keys"));
    }
    if is_empty && keys.end.is_empty() {
        complain("only this one key was compared: for all keys that begin with it, add --prefix");
    } else if is_empty && first.count == 0 && !report.has_left_keys() {
        complain("no key was found under this prefix or range: check its spelling");
    } else if is_empty && wanted.scope.namespace.is_some() && !plan.has_namespace {
        complain("no key of this namespace was found: check its spelling");
    }
    if keys.end.is_empty() && objects::folder(&keys.key) == b"namespaces" && plan.has_objects {
        complain("this key is only the namespace itself: --namespace brings it back with its objects");
    }
    if plan.opaque > 0 {
        complain(&format!(
            "{} values of Kubernetes cannot be read: their namespaces are taken from their keys, and \
             their owners and deletion timestamps are unknown",
            plan.opaque
        ));
    }
    Ok((plan, revision))
}

async fn confirm(changes: u64) -> Result<(), String> {
    complain(&format!("Change {changes} keys? [y/N]"));
    let read = || {
        let mut line = String::new();
        std::io::stdin().lock().take(LINE_BYTES_MAX).read_line(&mut line).map(|_| line.trim().to_lowercase())
    };
    match tokio::task::spawn_blocking(read).await {
        Ok(Ok(answer)) if answer == "y" || answer == "yes" => Ok(()),
        _ => Err("the undo was not confirmed".to_owned()),
    }
}

/// Ends `work` at SIGINT or SIGTERM, so that it removes its files and the command can say how to go on.
async fn until_signal<T>(work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let listen = |kind| signal(kind).map_err(|error| format!("listen for signals: {error}"));
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    tokio::select! {
        biased;
        _ = interrupt.recv() => Err("interrupted".to_owned()),
        _ = terminate.recv() => Err("terminated".to_owned()),
        ended = work => ended,
    }
}
