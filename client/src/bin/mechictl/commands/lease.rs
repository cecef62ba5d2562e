//! `lease`: grants, revokes, lists and keeps alive leases.

use crate::call::Call;
use crate::exit::{BAD_CONNECTION, ERROR, Exit, bad_args};
use crate::failures::{self, Failure};
use crate::output::say;
use crate::printers::{Format, Reply};
use crate::session::Session;
use mechi_client::{Error, LeaseEnd};
use mechi_text::number::{parse_int, parse_uint};

pub(super) async fn grant(call: &mut Call) -> Result<(), Exit> {
    if call.args().len() != 1 {
        return Err(bad_args("lease grant command needs TTL argument"));
    }
    let ttl = parse_int(&call.text(0)?, 10).map_err(|why| bad_args(format!("bad TTL ({why})")))?;

    let session = Session::open(call).await?;
    let response = session.ask(session.client.lease_grant(ttl, 0)).await;
    let response = response.map_err(|why| Exit::new(ERROR, format!("failed to grant lease ({why})")))?;
    session.print(&Reply::Grant(response))
}

pub(super) async fn revoke(call: &mut Call) -> Result<(), Exit> {
    let id = id_argument(call, "lease revoke command needs 1 argument")?;

    let session = Session::open(call).await?;
    let response = session.ask(session.client.lease_revoke(id)).await;
    let response = response.map_err(|why| Exit::new(ERROR, format!("failed to revoke lease ({why})")))?;
    session.print(&Reply::Revoke(id, response))
}

pub(super) async fn time_to_live(call: &mut Call) -> Result<(), Exit> {
    let id = id_argument(call, "lease timetolive command needs lease ID as argument")?;
    let with_keys = call.flags.on("keys");

    let session = Session::open(call).await?;
    let response = session.ask(session.client_with_given_timeout().lease_time_to_live(id, with_keys)).await;
    let response = response.map_err(|why| Exit::new(BAD_CONNECTION, why))?;
    session.print(&Reply::TimeToLive(response, with_keys))
}

pub(super) async fn list(call: &mut Call) -> Result<(), Exit> {
    let session = Session::open(call).await?;
    let response = session
        .ask(session.client_with_given_timeout().leases())
        .await
        .map_err(|why| Exit::new(BAD_CONNECTION, why))?;
    session.print(&Reply::Leases(response))
}

pub(super) async fn keep_alive(call: &mut Call) -> Result<(), Exit> {
    let id = id_argument(call, "lease keep-alive command needs lease ID as argument")?;
    let is_once = call.flags.on("once");

    let session = Session::open(call).await?;
    if is_once {
        return renew_once(&session, id).await;
    }
    let end = renew_until_lost(&session, id).await?;

    // etcdctl prints "expired or revoked" even if the renewals merely failed. mechictl reports an error in that case,
    // since the lease may still exist.
    if !matches!(end, LeaseEnd::Gone { .. }) && !session.program.imitates_etcdctl() {
        failures::note(Failure::Call(Error::LeaseLost(end)));
        return Err(Exit::new(BAD_CONNECTION, end));
    }
    if session.printer.format == Format::Simple {
        say!("lease {id:016x} expired or revoked.");
    }
    Ok(())
}

async fn renew_once(session: &Session, id: i64) -> Result<(), Exit> {
    let response = session
        .client_with_given_timeout()
        .lease_keep_alive_once(id)
        .await
        .map_err(|error| stream_failed(session, &error))?;
    if response.ttl <= 0 {
        return Err(Exit::new(BAD_CONNECTION, "etcdserver: requested lease not found"));
    }
    session.print(&Reply::KeepAlive(response))
}

/// Keeps a lease alive, and prints each renewal. Returns why the lease was lost.
async fn renew_until_lost(session: &Session, id: i64) -> Result<LeaseEnd, Exit> {
    let mut lease = match session.client_without_timeout().lease_keep_alive(id).await {
        Ok(lease) => lease,
        Err(Error::LeaseLost(end)) => return Ok(end),
        Err(error) => return Err(stream_failed(session, &error)),
    };

    let mut renewal = lease.latest();
    loop {
        match renewal {
            Ok(response) => session.print(&Reply::KeepAlive(response))?,
            Err(end) => return Ok(end),
        }
        renewal = lease.next().await;
    }
}

/// Converts the error of a keep-alive stream into an exit. It logs nothing, because etcdctl logs only failed unary
/// calls.
fn stream_failed(session: &Session, error: &Error) -> Exit {
    Exit::new(BAD_CONNECTION, session.error_message(error))
}

/// Parses the only argument as a lease's id. Fails with the message `usage` unless there is exactly one argument.
fn id_argument(call: &Call, usage: &str) -> Result<i64, Exit> {
    if call.args().len() != 1 {
        return Err(bad_args(usage));
    }
    parse_id(&call.text(0)?).map_err(|why| bad_args(format!("bad lease ID arg ({why}), expecting ID in Hex")))
}

/// Parses a hexadecimal lease id. Ids can be negative. etcdctl prints such an id with a minus sign and mechictl prints
/// it in two's complement, so both forms are accepted.
pub(super) fn parse_id(text: &str) -> Result<i64, String> {
    parse_int(text, 16).or_else(|why| parse_uint(text, 16).map(u64::cast_signed).map_err(|_| why))
}
