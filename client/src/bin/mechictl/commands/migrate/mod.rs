//! `migrate check`: whether Mechi can take over a running etcd cluster, and in which order to replace its members. It
//! only reads.
//!
//! This file queries the members. Then, in reading order: `judge` checks their answers, `data` compares their keys,
//! `items` compares their users and leases, `ports` checks their URLs and certificates, and `steps` lists what to do.

mod data;
mod items;
mod judge;
mod ports;
mod steps;

use super::security::report::{self, Finding, Verdict};
use crate::call::Call;
use crate::exit::{BAD_FEATURE, ERROR, Exit, bad_args};
use crate::limits::MIGRATED_MEMBERS_MAX;
use crate::output::{out, say, say_json};
use crate::quoting::shown;
use crate::session::Session;
use crate::style;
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

    let mut survey = Survey { session: &session, answers: Vec::new(), findings: Vec::new() };
    survey.ask_endpoints(&call.endpoints()).await;
    let members = survey.members()?;

    let ports = ports::Ports::new(session.client.config());
    for member in &members {
        survey.check_member(member).await;
        survey.findings.extend(ports.check(member).await);
    }

    let Survey { answers, mut findings, .. } = survey;
    findings.extend(judge::cluster(&answers));
    let voters = voters(&session, &members, &answers)?;
    if voters.len() > 1 {
        findings.push(data::check(&voters).await);
        findings.push(items::check(&voters).await);
    }

    let has_failed = findings.iter().any(|finding| finding.verdict == Verdict::Fail);
    let steps = if has_failed { Vec::new() } else { steps::steps(&members, &answers) };
    print(&findings, &steps, format == "json");

    if has_failed { Err(Exit::new(ERROR, "the cluster is not ready for a takeover")) } else { Ok(()) }
}

/// The output with `-w json`.
#[derive(serde::Serialize)]
struct ReportJson<'a> {
    checks: &'a [Finding],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    steps: &'a [String],
}

fn print(findings: &[Finding], steps: &[String], is_json: bool) {
    if is_json {
        say_json(ReportJson { checks: findings, steps });
        return;
    }

    out(report::text(findings, style::allowed(&std::io::stdout())) + "\n");
    for (step, number) in steps.iter().zip(1..) {
        say!("{number}. {step}");
    }
}

/// Collects the members' answers: first at `--endpoints`, and then at the URLs of the members that are still missing.
struct Survey<'a> {
    session: &'a Session,
    answers: Vec<Answer>,
    findings: Vec<Finding>,
}

impl Survey<'_> {
    async fn ask_endpoints(&mut self, endpoints: &[String]) {
        for endpoint in endpoints {
            match ask(self.session, endpoint).await {
                Ok(answer) => self.answers.push(answer),
                Err(why) => self.findings.push(judge::silent(&without_password(endpoint), &why)),
            }
        }
    }

    /// The members, as the first voter that has answered lists them.
    fn members(&self) -> Result<Vec<Member>, Exit> {
        let Some(voter) = self.answers.iter().find(|answer| !answer.status.is_learner) else { return Ok(Vec::new()) };

        let count = voter.members.len();
        if count > MIGRATED_MEMBERS_MAX {
            let why = format!("the cluster has {count} members, and at most {MIGRATED_MEMBERS_MAX} are checked");
            return Err(Exit::new(ERROR, why));
        }
        Ok(voter.members.clone())
    }

    async fn check_member(&mut self, member: &Member) {
        if let Some(answer) = self.answers.iter().find(|answer| answer.id == member.id) {
            self.findings.extend(judge::member(member, answer));
            return;
        }

        match ask_member(self.session, member).await {
            Ok(answer) => {
                self.findings.extend(judge::member(member, &answer));
                self.answers.push(answer);
            }
            Err(why) => self.findings.push(judge::missing(member, &why)),
        }
    }
}

/// Asks a member at the first of its client URLs that leads to it. Fails with the last URL's reason.
async fn ask_member(session: &Session, member: &Member) -> Result<Answer, String> {
    // If the user connects with TLS, skip URLs without TLS, so that the password is never sent in the clear.
    let config = session.client.config();
    let needs_tls = config.tls.is_some() || config.endpoints.iter().any(|url| url.starts_with("https://"));

    let mut why = "it has no client URL that is as secure as --endpoints".to_owned();
    for url in member.client_ur_ls.iter().filter(|url| !needs_tls || url.starts_with("https://")) {
        match ask(session, url).await {
            Ok(answer) if answer.id == member.id => return Ok(answer),
            Ok(_) => why = format!("another member responds at {}", without_password(url)),
            Err(error) => why = error,
        }
    }
    Err(why)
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

/// Asks the member at an endpoint.
///
/// # Errors
///
/// The member does not respond, or has no quorum.
async fn ask(session: &Session, endpoint: &str) -> Result<Answer, String> {
    let client = session.at(endpoint).map_err(|exit| exit.message.unwrap_or_default())?.client;
    let describe = |error| session.error_message(&error);

    let status = client.status().await.map_err(describe)?;
    let header = status.header.unwrap_or_default();
    let id = header.member_id;
    let cluster = header.cluster_id;
    // A learner would refuse the remaining calls.
    if status.is_learner {
        return Ok(Answer { id, cluster, status, ..Answer::default() });
    }

    // Make a linearizable read first, so that the member has applied all membership changes. "Permission denied" is as
    // good as a success, since it also requires a quorum.
    if let Err(error) = client.get_with(Get::key("health")).await
        && error.kind() != Kind::PermissionDenied
    {
        return Err(describe(error));
    }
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
