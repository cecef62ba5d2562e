//! `migrate check`: whether Mechi can take over a running etcd cluster, and in which order. It only reads.
//!
//! In reading order: the questions to the members here, `judge` (their answers), `data` (their keys), `items` (their
//! users and leases), `ports` (URLs and certificates), `steps`.

mod data;
mod items;
mod judge;
mod ports;
mod steps;

use super::security::report::{self, Finding, Verdict};
use crate::call::Call;
use crate::exit::{BAD_FEATURE, ERROR, Exit, bad_args};
use crate::go::json::{Object, string};
use crate::limits::MIGRATED_MEMBERS_MAX;
use crate::output::{out, say};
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
    /// All members, by their ids.
    members: Vec<Member>,
    alarms: Vec<AlarmMember>,
    is_mechi: bool,
}

/// A voter that runs etcd, with a session that calls only it.
struct Voter<'a> {
    name: String,
    answer: &'a Answer,
    session: Session,
}

impl Voter<'_> {
    /// Returns its revision after a linearizable read, with which it has all that the others had before.
    async fn catch_up(&self) -> Result<i64, String> {
        let read = self.session.client.get_with(Get::key("health")).await.map_err(|error| self.words(&error))?;
        Ok(read.header.unwrap_or_default().revision)
    }

    fn words(&self, error: &Error) -> String {
        format!("{}: {}", self.name, self.session.words(error))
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
    let (mut findings, mut answers) = (Vec::new(), Vec::new());
    for endpoint in call.endpoints() {
        match ask(&session, &endpoint).await {
            Ok(answer) => answers.push(answer),
            Err(why) => findings.push(judge::silent(&without_password(&endpoint), &why)),
        }
    }
    let members = answers
        .iter()
        .find(|answer| !answer.status.is_learner)
        .map(|answer| answer.members.clone())
        .unwrap_or_default();
    if members.len() > MIGRATED_MEMBERS_MAX {
        let why = format!("the cluster has {} members, and at most {MIGRATED_MEMBERS_MAX} are checked", members.len());
        return Err(Exit::new(ERROR, why));
    }
    let config = session.client.config();
    let ports = ports::Ports::new(config);
    let is_secure = config.tls.is_some() || config.endpoints.iter().any(|url| url.starts_with("https://"));
    for member in &members {
        let mut why = "it has no client URL that is as secure as --endpoints".to_owned();
        // The password was meant for a connection with TLS.
        for url in member.client_ur_ls.iter().filter(|url| !is_secure || url.starts_with("https://")) {
            if answers.iter().any(|answer| answer.id == member.id) {
                break;
            }
            match ask(&session, url).await {
                Ok(answer) if answer.id == member.id => answers.push(answer),
                Ok(_) => why = format!("another member responds at {}", without_password(url)),
                Err(error) => why = error,
            }
        }
        match answers.iter().find(|answer| answer.id == member.id) {
            Some(answer) => findings.extend(judge::member(member, answer)),
            None => findings.push(judge::missing(member, &why)),
        }
        findings.extend(ports.check(member).await);
    }
    findings.extend(judge::cluster(&answers));
    let voters = voters(&session, &members, &answers)?;
    if voters.len() > 1 {
        findings.push(data::check(&voters).await);
        findings.push(items::check(&voters).await);
    }
    let has_failed = findings.iter().any(|finding| finding.verdict == Verdict::Fail);
    let steps = if has_failed { Vec::new() } else { steps::steps(&members, &answers) };
    if format == "json" {
        let checks = Object::new().raw("checks", report::json(&findings).trim_end());
        say!("{}", checks.list("steps", &steps, |step| string(step)).end());
    } else {
        out(report::text(&findings, style::allowed(&std::io::stdout())) + "\n");
        for (step, number) in steps.iter().zip(1..) {
            say!("{number}. {step}");
        }
    }
    if has_failed { Err(Exit::new(ERROR, "the cluster is not ready for a takeover")) } else { Ok(()) }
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
/// - Errors: it does not respond, or has no quorum.
async fn ask(session: &Session, endpoint: &str) -> Result<Answer, String> {
    let client = session.at(endpoint).map_err(|exit| exit.message.unwrap_or_default())?.client;
    let words = |error| session.words(&error);
    let status = client.status().await.map_err(words)?;
    let (id, cluster) = status.header.as_ref().map(|header| (header.member_id, header.cluster_id)).unwrap_or_default();
    // A learner serves nothing else.
    if status.is_learner {
        return Ok(Answer { id, cluster, status, ..Answer::default() });
    }
    // After a linearizable read, the member has applied all changes of the members. A refusal also needs the quorum.
    match client.get_with(Get::key("health")).await {
        Err(error) if error.kind() != Kind::PermissionDenied => return Err(words(error)),
        _ => {}
    }
    let mut members = client.member_list(false).await.map_err(words)?.members;
    members.sort_by_key(|member| member.id);
    let alarms = client.alarms().await.map_err(words)?.alarms;
    let is_mechi = match client.history("health".into()).await {
        Err(error) if error.kind() == Kind::Unimplemented => false,
        Err(error) if error.kind() != Kind::PermissionDenied => return Err(words(error)),
        _ => true,
    };
    Ok(Answer { endpoint: endpoint.to_owned(), id, cluster, status, members, alarms, is_mechi })
}

/// How findings and steps name a member; one that has never started has no name.
fn name(member: &Member) -> String {
    match member.name.as_str() {
        "" => format!("{:x}", member.id),
        name => shown(name.as_bytes()),
    }
}
