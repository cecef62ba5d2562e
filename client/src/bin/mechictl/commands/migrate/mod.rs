//! `migrate check`: whether Mechi can take over a running etcd cluster, and in which order to replace its members. It
//! only reads.
//!
//! This file takes a survey of the members. Then, in reading order: `judge` checks their answers, `data` compares their
//! keys, `items` compares their users and leases, `ports` checks their URLs and certificates, and `steps` lists what to
//! do.

mod data;
mod items;
mod judge;
mod ports;
mod steps;

use crate::call::Call;
use crate::exit::{BAD_FEATURE, ERROR, Exit, bad_args};
use crate::finding::{Finding, Severity, checklist};
use crate::limits::MIGRATED_MEMBERS_MAX;
use crate::output::{out, say, say_json};
use crate::quoting::shown;
use crate::session::Session;
use crate::style;
use crate::survey::visit::{Read, Visit};
use crate::survey::{Survey, Surveyor, VISIT_SHARE};
use mechi_client::pb::{AlarmMember, Member, StatusResponse};
use mechi_client::{Error, Get, Kind, without_password};

/// What one member says.
#[derive(Clone, Debug, Default)]
struct Answer {
    endpoint: String,
    id: u64,
    cluster: u64,
    status: StatusResponse,
    /// All members, in the order of their ids.
    members: Vec<Member>,
    alarms: Vec<AlarmMember>,
    is_mechi: bool,
}

/// A voter that runs etcd, with a session that connects only to this voter.
struct Voter<'a> {
    name: String,
    answer: &'a Answer,
    session: Session,
}

impl Voter<'_> {
    /// Makes a linearizable read, which waits until the voter has applied all acknowledged writes. Returns the voter's
    /// revision.
    async fn catch_up(&self) -> Result<i64, String> {
        let read =
            self.session.client.get_with(Get::key("health")).await.map_err(|error| self.error_message(&error))?;
        Ok(read.header.unwrap_or_default().revision)
    }

    fn error_message(&self, error: &Error) -> String {
        format!("{}: {}", self.name, self.session.error_message(error))
    }
}

pub(super) async fn check(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(bad_args("migrate check takes no argument: name the members with --endpoints"));
    }

    let session = Session::open(call).await?;
    let format = call.flags.text("write-out");
    if !["simple", "json"].contains(&format) {
        return Err(Exit::new(BAD_FEATURE, format!("{format} is not supported as output format")));
    }

    // Each member gets the whole timeout, as a call of another command does.
    let time_max = call.flags.duration("command-timeout").div_f64(VISIT_SHARE);
    let surveyor = Surveyor::new(session.client.config().clone(), &[], time_max);
    let survey = surveyor.map_err(|error| Exit::new(ERROR, session.error_message(&error)))?.survey().await;

    let members = &survey.members;
    if members.len() > MIGRATED_MEMBERS_MAX {
        let why = format!("the cluster has {} members, and at most {MIGRATED_MEMBERS_MAX} are checked", members.len());
        return Err(Exit::new(ERROR, why));
    }

    let (answers, mut findings) = check_members(&session, &survey).await;
    findings.extend(judge::cluster(&answers));
    let voters = voters(&session, members, &answers)?;
    if voters.len() > 1 {
        findings.push(data::check(&voters).await);
        findings.push(items::check(&voters).await);
    }

    let has_failed = findings.iter().any(|finding| finding.severity == Severity::Critical);
    let steps = if has_failed { Vec::new() } else { steps::steps(members, &answers) };
    print(&findings, &steps, format == "json");

    if has_failed { Err(Exit::new(ERROR, "the cluster is not ready for a takeover")) } else { Ok(()) }
}

/// The output with `-w json`.
#[derive(serde::Serialize)]
struct ReportJson<'a> {
    checks: Vec<checklist::Line<'a>>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    steps: &'a [String],
}

fn print(findings: &[Finding], steps: &[String], is_json: bool) {
    if is_json {
        say_json(ReportJson { checks: checklist::lines(findings), steps });
        return;
    }

    out(checklist::text(findings, style::allowed(&std::io::stdout())) + "\n");
    for (step, number) in steps.iter().zip(1..) {
        say!("{number}. {step}");
    }
}

/// Judges each endpoint that does not serve, and each member. Also returns the answers of those that serve.
async fn check_members(session: &Session, survey: &Survey) -> (Vec<Answer>, Vec<Finding>) {
    let (mut answers, mut findings) = (Vec::new(), Vec::new());
    let mut failures = Vec::new();
    for visit in survey.visits.iter().filter(|visit| visit.answers.status.is_some() || survey.is_configured(visit)) {
        match answer(session, visit).await {
            Ok(answer) => answers.push(answer),
            Err(why) if survey.is_configured(visit) => {
                findings.push(judge::silent(&without_password(visit.url()), &why))
            }
            Err(why) => failures.push((visit.id(), why)),
        }
    }

    let ports = ports::Ports::new(session.client.config());
    for member in &survey.members {
        let failure = failures.iter().find(|(id, _)| *id == Some(member.id)).map(|(_, why)| why.clone());
        match answers.iter().find(|answer| answer.id == member.id) {
            Some(answer) => findings.extend(judge::member(member, answer)),
            None => findings.push(judge::missing(member, &failure.unwrap_or_else(|| survey.why_not_serving(member)))),
        }
        findings.extend(ports.check(member).await);
    }
    (answers, findings)
}

/// The voters that have answered, and run etcd.
fn voters<'a>(session: &Session, members: &[Member], answers: &'a [Answer]) -> Result<Vec<Voter<'a>>, Exit> {
    let mut voters = Vec::new();
    for member in members {
        let answer = answers.iter().find(|answer| answer.id == member.id);
        if let Some(answer) = answer.filter(|answer| !answer.status.is_learner && !answer.is_mechi) {
            voters.push(Voter { name: name(member), answer, session: session.at(&answer.endpoint)? });
        }
    }
    Ok(voters)
}

/// Completes what a visit has found.
///
/// # Errors
///
/// The member does not respond, or has no quorum.
async fn answer(session: &Session, visit: &Visit) -> Result<Answer, String> {
    let describe = |error| session.error_message(&error);
    let why_not = || visit.error().map_or_else(|| visit.why_not_serving(), |error| session.error_message(error));

    let status = visit.answers.status.clone().ok_or_else(why_not)?;
    let header = status.header.unwrap_or_default();
    let (id, cluster) = (header.member_id, header.cluster_id);
    // A learner would refuse the remaining calls.
    if status.is_learner {
        return Ok(Answer { id, cluster, status, ..Answer::default() });
    }
    if !matches!(visit.answers.read, Read::Confirmed) {
        return Err(why_not());
    }

    // After the visit's linearizable read, the member has applied all changes of the membership.
    let (client, endpoint) = (&visit.client, visit.url());
    let mut members = client.member_list(false).await.map_err(describe)?.members;
    members.sort_by_key(|member| member.id);
    let alarms = client.alarms().await.map_err(describe)?.alarms;

    // Only Mechi implements this call, so even "permission denied" proves that the member runs Mechi.
    let is_mechi = match client.history("health".into()).await {
        Ok(_) => true,
        Err(error) if error.kind() == Kind::PermissionDenied => true,
        Err(error) if error.kind() == Kind::Unimplemented => false,
        Err(error) => return Err(describe(error)),
    };
    Ok(Answer { endpoint: endpoint.to_owned(), id, cluster, status, members, alarms, is_mechi })
}

/// The member's name for findings and steps. A member that has never started has no name, so its id is used.
fn name(member: &Member) -> String {
    match member.name.as_str() {
        "" => format!("{:x}", member.id),
        name => shown(name.as_bytes()),
    }
}
