//! `undo`: restores keys to their state at an earlier revision, using ordinary writes.
//!
//! An undo compares the old state with the present keys, shows the difference as a plan, and writes that once the user
//! agrees. Other clients go on writing meanwhile, so each write has a *guard*: it succeeds only if the key has not
//! changed since the comparison. The plan is saved before the first write, so that the same command can finish an undo
//! that was interrupted.
//!
//! In reading order: `source` and `file` (the old and the present keys), `old` and `deletion` (which old state), `plan`
//! (the difference), `quotas` and `room` (whether it fits), `report` (the output), `journal` (resuming an interrupted
//! undo), `write` (guarded transactions), `objects`, `namespaces` and `order` (what Kubernetes needs).

mod deletion;
mod file;
mod journal;
mod namespaces;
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
use crate::limits::{LINE_BYTES_MAX, UNDO_MESSAGE_BYTES_MAX};
use crate::output::complain;
use crate::printers::Format;
use crate::session::{Session, etcdctl_message};
use deletion::Since;
use journal::{Identity, Journal};
use mechi_client::pb::RangeResponse;
use mechi_client::{Client, Delete, Get, Keys, Kind, Txn};
use mechi_text::moment::{self, Moment};
use namespaces::KUBERNETES_PREFIX;
use old::Chooser;
use plan::{Goal, Plan, Scope};
use report::Report;
use std::io::{BufRead, IsTerminal, Read};
use tokio::signal::unix::{SignalKind, signal};

/// What the command line asks for.
struct Wanted {
    scope: Scope,
    to: To,
}

/// Which old state the command line asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum To {
    Moment(Moment),
    /// The newest state in the backup.
    Newest,
    /// The state just before the last deletion began.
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
    let is_dry_run = call.flags.on("dry-run");

    // Raise the client's limits on message sizes, so that only the server's limit restricts the values that we can
    // restore.
    let mut config = session.client.config().clone();
    config.send_bytes_max = UNDO_MESSAGE_BYTES_MAX;
    config.receive_bytes_max = UNDO_MESSAGE_BYTES_MAX;
    session.client = Client::lazy(config).map_err(|error| Exit::new(ERROR, etcdctl_message(&error)))?;

    // A file or a pipe may be a log, which no secret must reach.
    let shows_values = call.flags.on("values") || std::io::IsTerminal::is_terminal(&std::io::stdout());
    let mut report = Report::new(is_json, is_dry_run, shows_values);
    let prepared = until_signal(prepare(call, &session, &wanted, &mut report))
        .await
        .map_err(|why| Exit::new(ERROR, format!("{why}\nNothing was changed.")))?;
    if let Some((journal, plan)) = prepared {
        execute(call, &session, &wanted.scope, journal, plan, &mut report).await?;
    }

    if report.has_left_keys() && !is_dry_run { Err(Exit::silent(INCOMPLETE)) } else { Ok(()) }
}

/// Writes the plan's changes to the cluster. Removes the journal only if the undo finishes.
async fn execute(
    call: &Call,
    session: &Session,
    scope: &Scope,
    mut journal: Journal,
    mut plan: Plan,
    report: &mut Report,
) -> Result<(), Exit> {
    let pause = call.flags.duration("pause");
    let written = until_signal(order::write(session, &mut plan, scope, pause, report, &mut journal)).await;
    report.outcome(written.is_ok());

    if let Err(why) = written {
        let revision = journal.head.revision;
        let path = journal.path.display();
        let advice = format!("repeat the command with --to={revision}. Its plan, with the old values, is in {path}");
        return Err(Exit::new(INTERRUPTED, format!("{why}\nThe undo is unfinished: {advice}")));
    }

    if let Err(why) = journal.remove() {
        complain(&why);
    }
    Ok(())
}

/// Reads and checks the command line.
fn wanted(call: &Call) -> Result<Wanted, Exit> {
    let flags = &call.flags;
    let keys = wanted_keys(call)?;
    for name in ["to", "namespace"] {
        if flags.changed(name) && flags.text(name).is_empty() {
            return Err(bad_args(format!("--{name} is empty")));
        }
    }
    origin::check_flags(call, &["other-cluster"])?;
    let to = wanted_state(call)?;

    let must_ask = !flags.on("yes") && !flags.on("dry-run");
    if must_ask && !std::io::stdin().is_terminal() {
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

fn wanted_keys(call: &Call) -> Result<Keys, Exit> {
    match (call.flags.on("all"), history::keys(call)?) {
        (true, None) => Ok(Keys::all()),
        (true, Some(_)) => Err(bad_args("--all excludes a key and --prefix")),
        (false, None) if call.flags.changed("namespace") => Ok(Keys::prefix(KUBERNETES_PREFIX)),
        (false, None) => Err(bad_args("undo needs --prefix PREFIX, a key, --namespace NAME, or --all")),
        // An empty prefix may come from a shell variable that is not set.
        (false, Some(keys)) if keys == Keys::all() => {
            Err(bad_args("the prefix is empty: to undo the changes of all keys, use --all"))
        }
        (false, Some(keys)) => Ok(keys),
    }
}

/// Reads `--to`.
fn wanted_state(call: &Call) -> Result<To, Exit> {
    let now_ms = jiff::Timestamp::now().as_millisecond();
    let to = match call.flags.text("to") {
        "" if call.flags.changed("from") => To::Newest,
        "" | TO_DELETION => To::Deletion,
        text => To::Moment(moment::parse(text, now_ms).map_err(|why| bad_args(format!("--to: {why}")))?),
    };

    if let To::Moment(Moment::Time(ms)) = to
        && ms > now_ms
    {
        return Err(bad_args(format!("--to: {} is in the future", moment::time(ms))));
    }
    Ok(to)
}

/// Makes a plan or loads an unfinished one, shows it, and asks for confirmation. Returns the plan with its journal, or
/// `None` if nothing is to be written.
async fn prepare(
    call: &Call,
    session: &Session,
    wanted: &Wanted,
    report: &mut Report,
) -> Result<Option<(Journal, Plan)>, String> {
    let present = session.client.get_with(Get::keys(wanted.scope.keys.clone()).count_only()).await;
    let present = present.map_err(|error| format!("read the keys: {}", session.error_message(&error)))?;
    let header = present.header.unwrap_or_default();
    let origin = Origin::of(call);
    let identity = Identity::new(call, wanted, &header, origin.as_ref())?;

    // Skip the checks for space and quotas when resuming: they would double-count the changes that are already written.
    if let Some((journal, plan)) = Journal::find(call, &identity, wanted, &header, report)? {
        check_still_last(session, wanted, &journal).await?;
        announce_resumption(&journal);
        report.plan(journal.head.revision, header.revision);

        let is_approved = approve(call, session, &wanted.scope.keys, report).await?;
        return Ok(is_approved.then_some((journal, plan)));
    }

    let (mut plan, old_revision) = compare(call, session, origin.as_ref(), wanted, &present, report).await?;
    if report.changes() > 0 {
        room::check(session, &mut plan).await?;
        quotas::check(session, &mut plan).await?;
    }
    if !approve(call, session, &wanted.scope.keys, report).await? {
        return Ok(None);
    }

    let journal = Journal::begin(call, identity, old_revision, header.revision, &mut plan, report.left)?;
    Ok(Some((journal, plan)))
}

fn announce_resumption(journal: &Journal) {
    let began = moment::time(journal.head.began_ms);
    let settled = journal.earlier.as_ref().map_or(0, |earlier| earlier.changes);
    let path = journal.path.display();
    complain(&format!(
        "this finishes the plan of {began}, of which at least {settled} keys were done. To compare all keys anew, \
         delete {path}"
    ));
}

/// Returns whether there is something to write. Fails if the user may not write the keys, or does not agree.
async fn approve(call: &Call, session: &Session, keys: &Keys, report: &Report) -> Result<bool, String> {
    if report.changes() == 0 || call.flags.on("dry-run") {
        return Ok(false);
    }

    // Test the write permission without writing. The server checks the permissions of both branches of a transaction,
    // but never runs the second branch if there is no compare.
    let probe = session.client.txn(Txn::new().or_else(Delete::keys(keys.clone()))).await;
    // Ignore other errors here. If they persist, the first write reports them.
    if let Err(error) = probe
        && error.kind() == Kind::PermissionDenied
    {
        return Err(format!("{}: undo needs the permission to write all keys that it reads", etcdctl_message(&error)));
    }

    if !call.flags.on("yes") {
        confirm(report.changes()).await?;
    }
    Ok(true)
}

/// Checks that an unfinished plan to undo "the last deletion" still refers to the last one. Fails if keys may have been
/// deleted since the plan was made.
async fn check_still_last(session: &Session, wanted: &Wanted, journal: &Journal) -> Result<(), String> {
    if !journal.head.is_found_by_search || matches!(wanted.to, To::Moment(_)) {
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

/// Makes the plan and shows it. Also returns the revision of the old state. `present` is the response to a count of the
/// present keys.
async fn compare(
    call: &Call,
    session: &Session,
    origin: Option<&Origin>,
    wanted: &Wanted,
    present: &RangeResponse,
    report: &mut Report,
) -> Result<(Plan, i64), String> {
    let scope = &wanted.scope;
    let header = present.header.unwrap_or_default();
    if origin.is_none()
        && let To::Moment(Moment::Revision(revision)) = wanted.to
        && revision > header.revision
    {
        return Err(format!("revision {revision} is in the future: the cluster is at {}", header.revision));
    }

    let chooser = Chooser { call, session, scope, origin, header: &header };
    let (old, goal) = chooser.choose(wanted.to).await?;
    let old_revision = old.revision();

    let plan = Plan::make(session, old, scope, goal, report).await?;
    report.is_about_lost_keys = goal == Goal::LostKeys;
    report.plan(old_revision, header.revision);

    if report.changes() == 0 && goal == Goal::State {
        explain_empty_plan(wanted, &plan, present.count, report);
    }
    warn_about_kubernetes(&scope.keys, &plan);
    Ok((plan, old_revision))
}

/// If a plan has no changes, tells the user what their mistake probably is.
fn explain_empty_plan(wanted: &Wanted, plan: &Plan, present_count: i64, report: &Report) {
    let scope = &wanted.scope;
    if wanted.to == To::Newest && !scope.is_everything() {
        complain(&format!("the backup's newest state has no more: --to={TO_DELETION} searches it for deleted keys"));
    }

    if scope.keys.end.is_empty() {
        complain("only this one key was compared: for all keys that begin with it, add --prefix");
    } else if present_count == 0 && !report.has_left_keys() {
        complain("no key was found under this prefix or range: check its spelling");
    } else if scope.namespace.is_some() && !plan.has_namespace {
        complain("no key of this namespace was found: check its spelling");
    }
}

/// Warns if the plan restores a namespace without its objects, or contains Kubernetes values that we cannot decode.
fn warn_about_kubernetes(keys: &Keys, plan: &Plan) {
    let is_namespace_key = keys.end.is_empty() && objects::folder(&keys.key) == b"namespaces";
    if is_namespace_key && plan.has_objects {
        complain("this key is only the namespace itself: --namespace brings it back with its objects");
    }

    if plan.opaque > 0 {
        complain(&format!(
            "{} values of Kubernetes cannot be read: their namespaces are taken from their keys, and \
             their owners and deletion timestamps are unknown",
            plan.opaque
        ));
    }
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

/// Cancels `work` on SIGINT or SIGTERM. Unlike the signals' default action, this removes temporary files, and lets the
/// command say how to resume.
async fn until_signal<T>(work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let listen = |kind| signal(kind).map_err(|error| format!("listen for signals: {error}"));
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;

    tokio::select! {
        biased;
        _ = interrupt.recv() => Err("interrupted".to_owned()),
        _ = terminate.recv() => Err("terminated".to_owned()),
        ended = work => ended,
    }
}
