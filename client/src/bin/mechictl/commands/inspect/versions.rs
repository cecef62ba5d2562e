//! `member versions`: prints each member's version. The version comes from the metrics, because the Status RPC reports
//! the version of etcd that Mechi is compatible with.

use super::cluster::clients_of;
use super::wants_json;
use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::limits::METRICS_BYTES_MAX;
use crate::metrics::Metrics;
use crate::output::{complain, say, say_json};
use crate::quoting::{one_line, shown};
use crate::session::Session;
use futures_util::future::join_all;
use mechi_client::{Client, pb};
use serde_json::{Value, json};

/// The id and the version of the member at an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Running {
    id: u64,
    version: String,
}

pub(crate) async fn run(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(bad_args("member versions takes no arguments"));
    }

    let session = Session::open(call).await?;
    let is_json = wants_json(call)?;
    let mut members = session.ask_or_exit(session.client.member_list(false)).await?.members;
    members.sort_by(|one, other| one.name.cmp(&other.name));

    let clients = clients_of(&session.client, &members, &[]);
    let results = join_all(clients.iter().map(read)).await;
    let rows: Vec<Row<'_>> =
        members.iter().map(|member| Row { member, version: of(member, clients.iter().zip(&results)) }).collect();

    if is_json {
        say_json(rows.iter().map(Row::json).collect::<Value>());
    } else {
        for row in &rows {
            row.print();
        }
    }

    if rows.iter().any(|row| row.version.is_err()) {
        return Err(Exit::new(ERROR, "not all versions are known"));
    }
    Ok(())
}

struct Row<'a> {
    member: &'a pb::Member,
    /// The version, or why it is unknown.
    version: Result<String, String>,
}

impl Row<'_> {
    fn json(&self) -> Value {
        json!({
            "id": format!("{:x}", self.member.id),
            "name": self.member.name,
            "version": self.version.as_ref().ok(),
            "error": self.version.as_ref().err(),
        })
    }

    fn print(&self) {
        let member = self.member;
        let name = if member.name.is_empty() { format!("{:x}", member.id) } else { shown(member.name.as_bytes()) };

        say!("{name}: {}", self.version.as_deref().unwrap_or("unknown"));
        if let Err(why) = &self.version {
            complain(&format!("{name}: {why}"));
        }
    }
}

/// Reads the member's id and version from the metrics of the client's only endpoint.
pub(super) async fn read(client: &Client) -> Result<Running, String> {
    let metrics = match client.config().request_timeout {
        Some(limit) => tokio::time::timeout(limit, client.metrics(METRICS_BYTES_MAX)).await.map_err(|_| LATE)?,
        None => client.metrics(METRICS_BYTES_MAX).await,
    };
    let metrics = metrics.map_err(|why| one_line(&format!("read /metrics: {why}")))?;

    let metrics = Metrics::parse(&metrics);
    match (metrics.member_id(), metrics.version()) {
        (Some(id), Some(version)) => Ok(Running { id, version }),
        _ => Err("its /metrics name no version".to_owned()),
    }
}

pub(super) const LATE: &str = "read /metrics: no response in time";

/// Finds a member's version among the results of all endpoints. It matches by the id in each result, since a URL may
/// lead to another member than expected.
pub(super) fn of<'a>(
    member: &pb::Member,
    found: impl Iterator<Item = (&'a Client, &'a Result<Running, String>)>,
) -> Result<String, String> {
    let mut why = super::cluster::NO_URL;
    for (client, running) in found {
        match running {
            Ok(running) if running.id == member.id => return Ok(running.version.clone()),
            Err(error) if super::cluster::is_client_of(client, member) => why = error,
            _ => {}
        }
    }
    Err(why.to_owned())
}
