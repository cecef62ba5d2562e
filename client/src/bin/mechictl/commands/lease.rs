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
    let id = id(call, "lease revoke command needs 1 argument")?;
    let session = Session::open(call).await?;
    let response = session.ask(session.client.lease_revoke(id)).await;
    let response = response.map_err(|why| Exit::new(ERROR, format!("failed to revoke lease ({why})")))?;
    session.print(&Reply::Revoke(id, response))
}

pub(super) async fn time_to_live(call: &mut Call) -> Result<(), Exit> {
    let keys = call.flags.on("keys");
    let id = id(call, "lease timetolive command needs lease ID as argument")?;
    let session = Session::open(call).await?;
    let response = session.ask(session.patient().lease_time_to_live(id, keys)).await;
    session.print(&Reply::TimeToLive(response.map_err(|why| Exit::new(BAD_CONNECTION, why))?, keys))
}

pub(super) async fn list(call: &mut Call) -> Result<(), Exit> {
    let session = Session::open(call).await?;
    let response = session.ask(session.patient().leases()).await;
    session.print(&Reply::Leases(response.map_err(|why| Exit::new(BAD_CONNECTION, why))?))
}

pub(super) async fn keep_alive(call: &mut Call) -> Result<(), Exit> {
    let id = id(call, "lease keep-alive command needs lease ID as argument")?;
    let once = call.flags.on("once");
    let session = Session::open(call).await?;
    // This is a stream, for which etcd's client logs no failed call.
    let failed = |error: Error| Exit::new(BAD_CONNECTION, session.words(&error));
    if once {
        let response = session.patient().lease_keep_alive_once(id).await.map_err(failed)?;
        if response.ttl <= 0 {
            return Err(Exit::new(BAD_CONNECTION, "etcdserver: requested lease not found"));
        }
        return session.print(&Reply::KeepAlive(response));
    }
    let end = match session.patient().lease_keep_alive(id).await {
        Ok(mut lease) => {
            let mut answer = lease.latest();
            loop {
                match answer {
                    Ok(response) => session.print(&Reply::KeepAlive(response))?,
                    Err(end) => break end,
                }
                answer = lease.next().await;
            }
        }
        Err(Error::LeaseLost(end)) => end,
        Err(error) => return Err(failed(error)),
    };

    // etcdctl also says "expired or revoked" if it has only lost sight of the lease.
    if !matches!(end, LeaseEnd::Gone { .. }) && !session.program.is_etcdctl() {
        failures::note(Failure::Call(Error::LeaseLost(end)));
        return Err(Exit::new(BAD_CONNECTION, end));
    }
    if session.printer.format == Format::Simple {
        say!("lease {id:016x} expired or revoked.");
    }
    Ok(())
}

fn id(call: &Call, missing: &str) -> Result<i64, Exit> {
    if call.args().len() != 1 {
        return Err(bad_args(missing));
    }
    parse_id(&call.text(0)?).map_err(|why| bad_args(format!("bad lease ID arg ({why}), expecting ID in Hex")))
}

/// Reads a lease's id. A client may choose a negative one, which etcdctl prints with a sign, and mechictl as 64 bits.
pub(super) fn parse_id(text: &str) -> Result<i64, String> {
    parse_int(text, 16).or_else(|why| parse_uint(text, 16).map(u64::cast_signed).map_err(|_| why))
}
