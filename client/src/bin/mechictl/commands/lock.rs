//! `lock`: holds a lock until it is interrupted, or while a program runs.

use super::execute::{command, ended, not_started, terminate};
use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::printers::Reply;
use crate::recipes::{Candidate, WaitError};
use crate::session::Session;
use mechi_client::Error;
use mechi_client::pb::RangeResponse;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::process::ExitStatus;
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};

/// The default TTL of etcd's sessions in seconds.
pub(super) const SESSION_TTL: i64 = 60;

/// etcdctl's error for a wait that a signal has ended.
const CANCELED: &str = "context canceled";

pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    let args = call.args().to_vec();
    let Some((name, command_line)) = args.split_first() else {
        return Err(bad_args("lock takes a lock name argument and an optional command to execute"));
    };
    let given_ttl = call.flags.number("ttl");
    let ttl = if given_ttl > 0 { given_ttl } else { SESSION_TTL };

    let session = Session::open(call).await?;
    let interruption = interrupted()?;
    tokio::pin!(interruption);

    let entering = Candidate::enqueue(session.client_without_timeout(), name, ttl, "");
    let mut candidate = enter_queue(&session, entering, &mut interruption).await?;
    wait_for_turn(&session, &mut candidate, &mut interruption, "mutex: session is expired").await?;

    if !command_line.is_empty() {
        return execute_and_leave(&session, &mut candidate, "LOCK", command_line).await;
    }

    let own = read_own_key(&session, &candidate, &mut interruption).await?;
    if own.kvs.is_empty() {
        return Err(Exit::new(ERROR, "lock lost on init"));
    }
    session.print(&Reply::Get(own))?;
    hold(&session, &mut candidate, interruption, "session expired").await
}

/// Waits until a candidate has entered its queue, and fails if interrupted. If its key was already written by then, the
/// key ends with its lease.
pub(super) async fn enter_queue(
    session: &Session,
    entering: impl Future<Output = Result<Candidate, Error>>,
    interruption: impl Future<Output = ()>,
) -> Result<Candidate, Exit> {
    tokio::select! {
        biased;
        entered = session.ask_or_exit(entering) => entered,
        () = interruption => Err(Exit::new(ERROR, CANCELED)),
    }
}

/// Reads the key of `candidate`. If interrupted, leaves the queue and fails.
pub(super) async fn read_own_key(
    session: &Session,
    candidate: &Candidate,
    interruption: impl Future<Output = ()>,
) -> Result<RangeResponse, Exit> {
    tokio::select! {
        biased;
        own = session.ask_or_exit(candidate.read()) => own,
        () = interruption => {
            leave(session, candidate).await?;
            Err(Exit::new(ERROR, CANCELED))
        }
    }
}

/// Waits until `candidate` is the first in the queue. If interrupted, leaves the queue and fails.
pub(super) async fn wait_for_turn(
    session: &Session,
    candidate: &mut Candidate,
    interruption: impl Future<Output = ()>,
    expiry_message: &str,
) -> Result<(), Exit> {
    tokio::select! {
        biased;
        () = interruption => {
            leave(session, candidate).await?;
            Err(Exit::new(ERROR, CANCELED))
        }
        outcome = candidate.wait() => outcome.map_err(|error| match error {
            WaitError::Call(error) => failed(session, &error),
            WaitError::KeyDeleted => Exit::new(ERROR, expiry_message),
        }),
    }
}

/// Holds the lock or the leadership until interrupted, and then releases it. Fails if the lease is lost first.
pub(super) async fn hold(
    session: &Session,
    candidate: &mut Candidate,
    interruption: impl Future<Output = ()>,
    expiry_message: &str,
) -> Result<(), Exit> {
    tokio::select! {
        biased;
        () = interruption => leave(session, candidate).await.map(drop),
        () = lost(session, candidate) => Err(Exit::new(ERROR, expiry_message)),
    }
}

/// Waits until the lock or the leadership is lost. etcdctl does not notice that its key is deleted.
async fn lost(session: &Session, candidate: &mut Candidate) {
    if session.program.imitates_etcdctl() {
        candidate.lease.lost().await;
    } else {
        candidate.deposed().await;
    }
}

/// Leaves the queue, and returns whether the key has lasted until now. This waits for a member without a time limit, so
/// a further signal ends it.
async fn leave(session: &Session, candidate: &Candidate) -> Result<bool, Exit> {
    let interruption = interrupted()?;

    tokio::select! {
        biased;
        left = candidate.leave() => left.map_err(|error| failed(session, &error)),
        () = interruption => {
            Err(Exit::new(ERROR, "interrupted while leaving: the key may stay until its lease expires"))
        }
    }
}

/// Runs a program, and then releases the lock or the leadership. If that is lost first, ends the program and fails.
pub(super) async fn execute_and_leave(
    session: &Session,
    candidate: &mut Candidate,
    kind: &str,
    words: &[Vec<u8>],
) -> Result<(), Exit> {
    let outcome = match start(candidate, kind, words) {
        Ok(mut child) => tokio::select! {
            biased;
            status = child.wait() => succeeded(status),
            // etcdctl lets the program run on.
            () = candidate.deposed(), if !session.program.imitates_etcdctl() => {
                terminate(&mut child).await;
                let message = "the command was ended, since its key expired or was deleted, or its lease could not be \
                               renewed: another holder may have run at the same time";
                return Err(Exit::new(ERROR, message));
            }
        },
        Err(exit) => Err(exit),
    };
    let has_lasted = leave(session, candidate).await?;
    outcome?;

    if !has_lasted {
        let message = "the command has succeeded, but its key expired or was deleted meanwhile, so another holder may \
                       have run at the same time";
        return Err(Exit::new(ERROR, message));
    }
    Ok(())
}

fn failed(session: &Session, error: &Error) -> Exit {
    Exit::new(ERROR, session.error_message(error))
}

/// Completes at the first SIGINT or SIGTERM.
pub(super) fn interrupted() -> Result<impl Future<Output = ()>, Exit> {
    let listen = |kind| signal(kind).map_err(|error| Exit::new(ERROR, format!("listen for signals: {error}")));
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;

    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// Starts a program with our key in `ETCD_<kind>_KEY`. `ETCD_<kind>_REV` gets the revision at which we acquired the
/// lock or the leadership, which the program can use as a fencing token.
fn start(candidate: &Candidate, kind: &str, words: &[Vec<u8>]) -> Result<Child, Exit> {
    let (program, args) = words.split_first().expect("the caller has a command");
    let mut command = command(program, args);

    let variables = [
        (format!("ETCD_{kind}_KEY"), OsString::from_vec(candidate.key.clone())),
        (format!("ETCD_{kind}_REV"), candidate.held_at.to_string().into()),
    ];
    for (name, value) in variables {
        // As with etcdctl, existing variables of these names have priority.
        if std::env::var_os(&name).is_none() {
            command.env(name, value);
        }
    }

    command.spawn().map_err(|error| Exit::new(ERROR, not_started(program, &error)))
}

/// Fails with a program's exit code, unless that is 0.
fn succeeded(status: std::io::Result<ExitStatus>) -> Result<(), Exit> {
    match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(Exit::new(exit_code(status), ended(status))),
        Err(error) => Err(Exit::new(ERROR, format!("wait for the command: {error}"))),
    }
}

/// A program's exit code, or 255 if a signal has ended it.
fn exit_code(status: ExitStatus) -> u8 {
    status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
}
