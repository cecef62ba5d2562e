//! `undo`: restores keys to their state at an earlier revision, using ordinary writes.
//!
//! An undo compares the old state with the present keys, shows the difference as a plan, and writes that once the user
//! agrees. Other clients go on writing meanwhile, so each write has a *guard*: it succeeds only if the key has not
//! changed since the comparison. The plan is saved before the first write, so that the same command can finish an undo
//! that was interrupted.
//!
//! In reading order:
//! - which keys: `scope`, and `layout` for those of Kubernetes;
//! - which old state: `old`, `deletion` and `series`, read through `source` and `file`;
//! - the difference: `planner`, `releases` and `plan`, and whether it fits: `quotas` and `room`;
//! - what Kubernetes forbids: `namespaces` and `conflicts`, with `objects`, `encodings`, `addresses` and `read_back`;
//! - the writes: `order`, `verify`, `write` (guarded transactions) and `journal` (resuming); the output: `report`.

mod addresses;
mod conflicts;
mod deletion;
mod encodings;
mod file;
mod journal;
mod layout;
mod namespaces;
mod objects;
mod old;
mod order;
mod plan;
mod planner;
mod quotas;
mod read_back;
mod releases;
mod report;
mod room;
mod scope;
mod series;
mod source;
mod verify;
mod write;

use super::history;
use super::history::origin::{self, Origin};
use crate::call::Call;
use crate::exit::{ERROR, Exit, INCOMPLETE, INTERRUPTED, bad_args};
use crate::limits::{LINE_BYTES_MAX, UNDO_MESSAGE_BYTES_MAX};
use crate::output::complain;
use crate::printers::Format;
use crate::quoting::shown;
use crate::session::{Session, etcdctl_message};
use deletion::Since;
use journal::{Basis, Identity, Journal};
use layout::{DEFINITIONS, NAMESPACES};
use mechi_client::pb::ResponseHeader;
use mechi_client::{Client, Delete, Get, Keys, Kind, Txn};
use mechi_text::moment::{self, Moment};
use old::Goal;
use plan::Plan;
use read_back::Api;
use report::Report;
use scope::Scope;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io::{BufRead, IsTerminal, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use tokio::signal::unix::{SignalKind, signal};
use verify::Verifier;

/// What the command line asks for.
struct Wanted {
    scope: Scope,
    to: To,
    api: Option<Api>,
}

/// Which old state the command line asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum To {
    Moment(Moment),
    /// The state just before the last deletion began.
    Deletion,
}

/// The value of `--to` for [`To::Deletion`].
const TO_DELETION: &str = "deletion";

pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    let mut wanted = wanted(call)?;
    let mut session = Session::open(call).await?;
    let is_json = match session.printer.format {
        Format::Simple => false,
        Format::Json => true,
        _ => return Err(bad_args("undo has the output formats simple and json")),
    };
    let is_dry_run = call.flags.on("dry-run");

    // By default, only the server's limit restricts the values that we can restore.
    let mut config = session.client.config().clone();
    if call.flags.number("max-request-bytes") == 0 {
        config.send_bytes_max = UNDO_MESSAGE_BYTES_MAX;
    }
    if call.flags.number("max-recv-bytes") == 0 {
        config.receive_bytes_max = UNDO_MESSAGE_BYTES_MAX;
    }
    session.client = Client::lazy(config).map_err(|error| Exit::new(ERROR, etcdctl_message(&error)))?;

    // A file or a pipe may be a log, which no secret must reach.
    let shows_values = call.flags.on("values") || std::io::IsTerminal::is_terminal(&std::io::stdout());
    let mut report = Report::new(is_json, is_dry_run, shows_values, save_to(call)?);
    let prepared = until_signal(prepare(call, &session, &mut wanted, &mut report))
        .await
        .map_err(|why| Exit::new(ERROR, format!("{why}\nNothing was changed.")))?;
    if let Some((journal, plan)) = prepared {
        execute(call, &session, &wanted, journal, plan, &mut report).await?;
    }

    if report.has_left_keys() && !is_dry_run { Err(Exit::silent(INCOMPLETE)) } else { Ok(()) }
}

/// Reads `--save-left`, which must not replace a file.
fn save_to(call: &Call) -> Result<Option<PathBuf>, Exit> {
    let given = call.flags.bytes("save-left");
    let path = PathBuf::from(OsStr::from_bytes(given));
    if path.symlink_metadata().is_ok() {
        return Err(Exit::new(ERROR, format!("--save-left: {} exists: name a new file", shown(given))));
    }
    Ok(call.flags.changed("save-left").then_some(path))
}

/// Writes the plan's changes to the cluster. Removes the journal only if the undo finishes.
async fn execute(
    call: &Call,
    session: &Session,
    wanted: &Wanted,
    mut journal: Journal,
    mut plan: Plan,
    report: &mut Report,
) -> Result<(), Exit> {
    let pause = call.flags.duration("pause");
    let verifier = Verifier {
        session,
        api: wanted.api.as_ref(),
        shared_until: journal.head.shared_until,
        is_resumed: journal.earlier.is_some(),
    };
    let written =
        until_signal(order::write(verifier, &mut plan, &wanted.scope.keys, pause, report, &mut journal)).await;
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
    for name in ["to", "namespace", "kubeconfig", "save-left"] {
        if flags.changed(name) && flags.printed(name).is_empty() {
            return Err(bad_args(format!("--{name} is empty")));
        }
    }
    if flags.text("namespace").contains('/') {
        return Err(bad_args("--namespace takes a name, which has no slash"));
    }
    // `--key-file` is also for the cluster's own backups, which are read without `--from`.
    origin::check_flags(call, &["cluster", "backup", "skip-hash-check", "other-cluster"])?;
    let to = wanted_state(call)?;

    let must_ask = !flags.on("yes") && !flags.on("dry-run");
    if must_ask && !std::io::stdin().is_terminal() {
        return Err(bad_args("undo asks before it writes, and there is no terminal: add --dry-run, or --yes"));
    }

    let scope = Scope {
        keys,
        container: None,
        only_deleted: flags.on("only-deleted"),
        without_leases: flags.on("without-leases"),
        live_leases: flags.on("live-leases"),
        terminating: flags.on("terminating"),
    };

    if to == To::Deletion && scope.is_everything() && !flags.changed("namespace") && !names_snapshot(call) {
        return Err(bad_args(
            "undo needs --to REVISION|TIME, or what was lost: a key, its --prefix or its --namespace",
        ));
    }
    Ok(Wanted { scope, to, api: Api::of(call) })
}

/// Whether the command line names a state by a snapshot alone.
fn names_snapshot(call: &Call) -> bool {
    !call.flags.changed("to") && Origin::of(call).is_some_and(|origin| !origin.is_continuous)
}

fn wanted_keys(call: &Call) -> Result<Keys, Exit> {
    match (call.flags.on("all"), history::keys(call)?) {
        (true, None) => Ok(Keys::all()),
        (true, Some(_)) => Err(bad_args("--all excludes a key and --prefix")),
        (false, None) if call.flags.changed("namespace") => Ok(Keys::all()),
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
    wanted: &mut Wanted,
    report: &mut Report,
) -> Result<Option<(Journal, Plan)>, String> {
    let namespace = call.flags.changed("namespace").then(|| call.flags.text("namespace"));
    wanted.scope.find_container(session, namespace).await?;

    let present = session.client.get_with(Get::keys(wanted.scope.keys.clone()).count_only()).await;
    let present = present.map_err(|error| format!("read the keys: {}", session.error_message(&error)))?;
    let header = present.header.unwrap_or_default();
    let origin = Origin::of(call);
    let identity = Identity::new(call, wanted, &header, origin.as_ref())?;

    // Skip the checks for space and quotas when resuming: they would double-count the changes that are already written.
    if let Some((journal, mut plan)) = Journal::find(call, &identity, wanted, &header, report)? {
        check_still_last(session, wanted, &journal).await?;
        check_api(session, wanted.api.as_ref(), &mut plan).await?;
        announce_resumption(&journal);
        report.plan(journal.head.revision, header.revision, Goal::State);

        let is_approved = approve(call, session, &wanted.scope.keys, report).await?;
        return Ok(is_approved.then_some((journal, plan)));
    }

    let (mut plan, basis) = compare(call, session, origin.as_ref(), wanted, &header, report).await?;
    if report.changes() > 0 {
        check_api(session, wanted.api.as_ref(), &mut plan).await?;
        room::check(session, &mut plan).await?;
        quotas::check(session, &mut plan).await?;
    }
    if !approve(call, session, &wanted.scope.keys, report).await? {
        return Ok(None);
    }

    let journal = Journal::begin(call, identity, basis, header.revision, &mut plan, report.left)?;
    Ok(Some((journal, plan)))
}

/// Checks that the plan's objects can be read back, and that `--kubeconfig` names their cluster.
async fn check_api(session: &Session, api: Option<&Api>, plan: &mut Plan) -> Result<(), String> {
    let Some(api) = api else {
        let refusal = "the unfinished undo reads objects back through the API: give its --kubeconfig again";
        return if plan.has_unverified { Err(refusal.to_owned()) } else { Ok(()) };
    };

    let mut roots = BTreeSet::new();
    for change in plan.read()? {
        roots.extend(change?.place().map(|place| place.root.to_vec()));
    }
    for root in roots {
        api.check_serves(session, &root).await?;
    }
    Ok(())
}

fn announce_resumption(journal: &Journal) {
    let began = moment::time(journal.head.began_ms);
    let path = journal.path.display();
    complain(&format!("this finishes the plan of {began}, which is in {path}"));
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

    let own_deletion = journal.earlier.as_ref().map_or(0, |earlier| earlier.deleted_at);
    let doubt = match deletion::since(session, &wanted.scope, journal.head.planned_at.max(own_deletion)).await? {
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

/// Makes the plan and shows it. `header` is of a recent response of the cluster.
async fn compare(
    call: &Call,
    session: &Session,
    origin: Option<&Origin>,
    wanted: &Wanted,
    header: &ResponseHeader,
    report: &mut Report,
) -> Result<(Plan, Basis), String> {
    let scope = &wanted.scope;
    if origin.is_none()
        && let To::Moment(Moment::Revision(revision)) = wanted.to
        && revision > header.revision
    {
        return Err(format!("revision {revision} is in the future: the cluster is at {}", header.revision));
    }

    let old = old::choose(call, session, scope, origin, header, wanted.to).await?;
    let goal = old.goal;
    let basis =
        Basis { revision: old.revision(), shared_until: old.shared_until, is_found_by_search: old.deletion.is_some() };

    let mut plan = planner::plan(session, wanted.api.as_ref(), old, scope, report).await?;
    report.plan(basis.revision, header.revision, goal);
    warn_about_kubernetes(scope, &mut plan)?;
    Ok((plan, basis))
}

/// Warns if the plan restores a container without its objects, or has values of Kubernetes that we cannot decode.
fn warn_about_kubernetes(scope: &Scope, plan: &mut Plan) -> Result<(), String> {
    let mut warnings = BTreeSet::new();
    if scope.container.is_none() && !scope.is_everything() && plan.has_objects {
        for change in plan.read()? {
            let change = change?;
            let Some(place) = change.place().filter(|_| change.is_returning) else { continue };

            let has_all_resources = place.root.starts_with(&scope.keys.key) && !scope.is_one_key();
            warnings.extend(match place.resource {
                _ if has_all_resources => None,
                NAMESPACES => Some("this is only the namespace itself: --namespace brings it back with its objects"),
                DEFINITIONS => Some("these are only definitions: the key of one brings it back with its objects"),
                _ => None,
            });
        }
    }
    for warning in warnings {
        complain(warning);
    }

    if plan.opaque > 0 {
        complain(&format!(
            "{} values of Kubernetes cannot be read: their namespaces are taken from their keys, and \
             their owners and deletion timestamps are unknown",
            plan.opaque
        ));
    }
    Ok(())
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
