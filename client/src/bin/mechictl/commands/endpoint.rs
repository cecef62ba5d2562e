//! `endpoint health`, `endpoint status` and `endpoint hashkv`.

use crate::call::Call;
use crate::exit::{ERROR, Exit};
use crate::failures::{self, Failure};
use crate::output::complain;
use crate::printers::{Health, Reply};
use crate::session::{Session, etcdctl_message};
use mechi_client::pb::{AlarmMember, AlarmType};
use mechi_client::{Get, Kind};
use mechi_text::duration;
use std::time::Instant;
use tokio::task::JoinSet;

/// The configured endpoints, or with `--cluster` those of all members.
pub(super) async fn endpoints(call: &Call, session: &Session) -> Result<Vec<String>, Exit> {
    if !call.flags.on("cluster") {
        return Ok(call.endpoints());
    }
    let members = session
        .ask(session.client.member_list(true))
        .await
        .map_err(|why| Exit::new(ERROR, format!("failed to fetch endpoints from etcd cluster member list: {why}")))?;
    Ok(members.members.into_iter().flat_map(|member| member.client_ur_ls).collect())
}

/// Checks all endpoints concurrently, and prints them in the order of their responses.
pub(super) async fn health(call: &mut Call) -> Result<(), Exit> {
    let session = Session::open(call).await?;

    let mut checks = JoinSet::new();
    for endpoint in endpoints(call, &session).await? {
        let member = session.at(&endpoint)?;
        checks.spawn(async move { check_health(&member, endpoint).await });
    }

    let mut healths = Vec::new();
    while let Some(health) = checks.join_next().await {
        healths.push(health.expect("no task panics or is aborted"));
    }

    let is_healthy = healths.iter().all(|health| health.healthy);
    session.print(&Reply::EndpointHealth(healths))?;
    if is_healthy { Ok(()) } else { Err(Exit::new(ERROR, "unhealthy cluster")) }
}

/// Checks an endpoint by a linearizable read of any key, which needs a quorum, and then looks for alarms.
async fn check_health(member: &Session, endpoint: String) -> Health {
    let begun = Instant::now();
    let read = member.client.get_with(Get::key("health")).await;
    let took = duration::text(begun.elapsed().as_nanos().try_into().unwrap_or(i64::MAX));

    let error = match read {
        // As in etcdctl, "permission denied" counts as a successful read, since it also proves that there is a quorum.
        Err(error) if error.kind() != Kind::PermissionDenied => {
            member.report(&error);
            etcdctl_message(&error)
        }
        _ => check_alarms(member).await.err().unwrap_or_default(),
    };
    Health { endpoint, healthy: error.is_empty(), took, error }
}

/// Fails with etcdctl's message if an alarm is active, or if the alarms cannot be read.
async fn check_alarms(member: &Session) -> Result<(), String> {
    let Ok(response) = member.ask(member.client.alarms()).await else {
        return Err("Unable to fetch the alarm list".into());
    };
    if response.alarms.is_empty() {
        return Ok(());
    }

    failures::note(Failure::Alarm);
    let name = |alarm: &AlarmMember| match AlarmType::try_from(alarm.alarm) {
        Ok(AlarmType::Nospace) => "NOSPACE ",
        Ok(AlarmType::Corrupt) => "CORRUPT ",
        _ => "UNKNOWN ",
    };
    let names: String = response.alarms.iter().map(name).collect();
    Err(format!("Active Alarm(s): {names}"))
}

pub(super) async fn status(call: &mut Call) -> Result<(), Exit> {
    let session = Session::open(call).await?;

    let mut statuses = Vec::new();
    let mut has_failed = false;
    for endpoint in endpoints(call, &session).await? {
        let member = session.at(&endpoint)?;
        match member.ask(member.client.status()).await {
            Ok(response) => statuses.push((endpoint, response)),
            Err(why) => {
                complain(&format!("Failed to get the status of endpoint {endpoint} ({why})"));
                has_failed = true;
            }
        }
    }

    session.print(&Reply::EndpointStatus(statuses))?;
    if has_failed { Err(Exit::silent(ERROR)) } else { Ok(()) }
}

pub(super) async fn hash_kv(call: &mut Call) -> Result<(), Exit> {
    let session = Session::open(call).await?;
    let revision = call.flags.number("rev");

    let mut hashes = Vec::new();
    let mut outcome = Ok(());
    for endpoint in endpoints(call, &session).await? {
        let member = session.at(&endpoint)?;
        match member.ask(member.client.hash_kv(revision)).await {
            Ok(response) => hashes.push((endpoint, response)),
            Err(why) => {
                complain(&format!("Failed to get the hash of endpoint {endpoint} ({why})"));
                outcome = Err(Exit::new(ERROR, why));
            }
        }
    }

    session.print(&Reply::EndpointHashKv(hashes))?;
    outcome
}
