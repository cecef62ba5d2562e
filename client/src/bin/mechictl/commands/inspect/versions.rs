//! `member versions`: prints each member's version. The version comes from the metrics, because the Status RPC reports
//! the version of etcd that Mechi is compatible with.

use super::wants_json;
use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::output::{complain, say, say_json};
use crate::quoting::{one_line, shown};
use crate::session::Session;
use crate::survey::{Survey, Surveyor, VISIT_SHARE};
use mechi_client::pb;
use serde_json::{Value, json};

pub(crate) async fn run(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(bad_args("member versions takes no arguments"));
    }

    let session = Session::open(call).await?;
    let is_json = wants_json(call)?;
    let mut members = session.ask_or_exit(session.client.member_list(false)).await?.members;
    members.sort_by(|one, other| one.name.cmp(&other.name));

    let time_max = call.flags.duration("command-timeout").div_f64(VISIT_SHARE);
    let surveyor = Surveyor::new(session.client.config().clone(), &[], time_max);
    let survey = surveyor.map_err(|error| Exit::new(ERROR, session.error_message(&error)))?.survey().await;
    let rows: Vec<Row<'_>> = members.iter().map(|member| Row { member, version: of(&survey, member) }).collect();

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

/// A member's version, or why it is unknown.
pub(super) fn of(survey: &Survey, member: &pb::Member) -> Result<String, String> {
    let visit = survey.visit_to(member).ok_or_else(|| one_line(&survey.why_not_serving(member)))?;
    match &visit.scrape {
        Ok(scrape) => scrape.metrics.version().ok_or_else(|| "its /metrics name no version".to_owned()),
        Err(obstacle) => Err(one_line(&format!("read /metrics: its URL {obstacle}"))),
    }
}
