//! Gives each request of etcd's WAL the outcome that etcd gives it.
//!
//! etcd writes a request to its WAL first, and checks alarms and permissions when it applies it. A member here checks NOSPACE
//! before the WAL, and has other rules for permissions. So these two are decided here; the core's apply does the rest.

use super::content::Content;
use super::limits::REPLAY_BYTES_MAX;
use super::requests::Step;
use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mechi_core::apply::state::State;
use mechi_core::apply::{self, AnswerTo, Outcomes};
use mechi_core::auth::{Caller, ROOT, permit};
use mechi_core::command;
use mechi_core::entry::{Entry, EntryKind};
use mechi_core::outcome::Error;
use mechi_core::types::{Index, KeyRange, LeaseId};
use mechi_proto::etcdserverpb::alarm_request::AlarmAction;
use mechi_proto::etcdserverpb::request_op::Request as Op;
use mechi_proto::etcdserverpb::{AlarmType, RequestOp, TxnRequest};
use mechi_proto::mechipb::command::Request;
use mechi_proto::mechipb::{Batch, Command};
use ring::digest::{SHA256, digest};

/// The version of etcd whose rules these are.
const VERSION: (u32, u32) = (3, 7);

/// etcd raises a shorter TTL to so many seconds, if its `--election-timeout` is the default.
const LEAST_TTL: i64 = 2;

/// The length of bcrypt's salt.
const SALT_BYTES: usize = 16;

/// The proposer of the batches that carry the requests to the core.
const PROPOSER: AnswerTo = AnswerTo { member: 1, boot: 1 };

/// What etcd does with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Runs,
    Refused,
    /// Some releases before [`VERSION`] decide otherwise, and the files do not say which release wrote them.
    ByRelease {
        /// Whether it runs in [`VERSION`].
        runs: bool,
    },
}

/// Applies the requests among `steps`.
///
/// - Errors: the outcome of an entry is not known, or a member cannot hold it.
pub(super) fn replay(content: &mut Content, steps: Vec<(Index, Step)>) -> Result<()> {
    // A new cluster may take requests before it has agreed on its version.
    for (_, step) in &steps {
        if let Step::Version(text) = step {
            content.version.clone_from(text);
        }
    }
    let version = version(content);
    let bytes_before = content.state.mvcc.resident_bytes();
    for (index, step) in steps {
        let Step::Request(command) = step else { continue };
        ensure!(version <= VERSION, "the rules of etcd {} for entry {index} are not known", content.version);
        let Some(request) = &command.request else { continue };
        let runs = match verdict(&content.state, &command, request) {
            Verdict::Runs => true,
            Verdict::Refused => false,
            Verdict::ByRelease { runs } if version == VERSION => runs,
            Verdict::ByRelease { .. } => {
                bail!("it is not known whether etcd refused entry {index}: its releases differ")
            }
        };
        if runs {
            run(content, request.clone(), index).with_context(|| format!("apply entry {index}"))?;
        }
        content.note_revision(index);
        let grown = content.state.mvcc.resident_bytes().saturating_sub(bytes_before);
        ensure!(grown <= REPLAY_BYTES_MAX, "its entries write more than {REPLAY_BYTES_MAX} bytes");
    }
    Ok(())
}

/// The first two numbers of the cluster's version; 0 if it has none yet.
pub(super) fn version(content: &Content) -> (u32, u32) {
    let mut numbers = content.version.split('.').map(|number| number.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

/// Decides on alarms and permissions. A request that exceeds the quota runs: etcd reports the error after it has applied it.
///
/// - Source: etcd `apply/capped.go`, `apply/auth.go`, `apply/quota.go`.
fn verdict(state: &State, command: &Command, request: &Request) -> Verdict {
    let is_full = state.alarms.raised(AlarmType::Nospace);
    let may = |request: &Request| permit(&state.auth, &state.leases, Caller::of(command), request).is_ok();
    // Unlike the permissions for keys, this does not depend on the age of the user's token.
    let is_root = |name| state.auth.users().get(name).is_some_and(|user| user.record.roles.iter().any(|r| r == ROOT));
    let is_admin = !state.auth.is_enabled() || is_root(&command.user);
    let runs_if = |runs| if runs { Verdict::Runs } else { Verdict::Refused };
    match request {
        Request::Put(_) => runs_if(!is_full && may(request)),
        Request::DeleteRange(_) => runs_if(may(request)),
        Request::Txn(txn) if !(is_full && has_put(txn)) && may(request) => Verdict::Runs,
        Request::Txn(txn) => {
            let outline = outline(txn);
            let once_ran = !(is_full && has_put(&outline)) && may(&Request::Txn(outline));
            if once_ran { Verdict::ByRelease { runs: false } } else { Verdict::Refused }
        }
        Request::LeaseGrant(_) => runs_if(!is_full),
        Request::LeaseRevoke(revoke) => {
            let has_keys = state.leases.get(LeaseId(revoke.id)).is_some_and(|lease| lease.keys().next().is_some());
            let is_stale = command.auth_revision < state.auth.enforced();
            match (has_keys, is_admin, is_stale) {
                (false, ..) | (true, true, false) => Verdict::Runs,
                (true, true, true) => Verdict::ByRelease { runs: true },
                (true, false, _) => runs_if(may(request)),
            }
        }
        Request::Compaction(_) | Request::Alarm(_) | Request::LeaseCheckpoint(_) => Verdict::Runs,
        Request::RoleGrantPermission(grant) if is_admin => match &grant.perm {
            Some(new) if new.key.is_empty() || KeyRange::new(&new.key, &new.range_end).is_empty() => {
                Verdict::ByRelease { runs: false }
            }
            _ => Verdict::Runs,
        },
        // All others change users or roles.
        _ => runs_if(is_admin),
    }
}

fn has_put(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Op::RequestPut(_)) => true,
        Some(Op::RequestTxn(nested)) => has_put(nested),
        _ => false,
    })
}

/// The part of a txn that every release checks: no nested txns, and neither the lease nor the previous value of a put.
fn outline(txn: &TxnRequest) -> TxnRequest {
    let branch = |ops: &[RequestOp]| {
        let mut ops = ops.to_vec();
        for op in &mut ops {
            match &mut op.request {
                Some(Op::RequestPut(put)) => (put.lease, put.prev_kv) = (0, false),
                Some(Op::RequestTxn(_)) => op.request = None,
                _ => {}
            }
        }
        ops
    };
    TxnRequest { compare: txn.compare.clone(), success: branch(&txn.success), failure: branch(&txn.failure) }
}

/// Lets the core apply a request that has passed etcd's alarms and permissions.
fn run(content: &mut Content, mut request: Request, etcd_index: Index) -> Result<()> {
    let password = match &mut request {
        Request::UserAdd(user) => Some((&user.name, user.options, &mut user.password, &mut user.hashed_password)),
        Request::UserChangePassword(user) => {
            let options = content.state.auth.users().get(&user.name).and_then(|user| user.record.options);
            Some((&user.name, options, &mut user.password, &mut user.hashed_password))
        }
        Request::LeaseGrant(grant) => {
            grant.ttl = grant.ttl.max(LEAST_TTL);
            None
        }
        Request::Alarm(alarm) => {
            let is_raised = alarm.action == AlarmAction::Activate as i32;
            ensure!(!is_raised || AlarmType::try_from(alarm.alarm).is_ok(), "alarm {} is not known", alarm.alarm);
            None
        }
        _ => None,
    };
    if let Some((name, options, password, hashed)) = password
        && !options.unwrap_or_default().no_password
    {
        let Some(hash) = hash(hashed, &std::mem::take(password), name, etcd_index)? else { return Ok(()) };
        *hashed = hash;
    }
    // The response to a request for keys would load values, and says nothing that matters here.
    let is_for_keys = matches!(request, Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_));
    let answer_to = if is_for_keys { AnswerTo { member: 0, boot: 0 } } else { PROPOSER };
    let index = content.state.applied_index + 1;
    let commands = vec![Command { internal: true, request: Some(request), ..Command::default() }];
    let batch = Batch { member: PROPOSER.member, boot: PROPOSER.boot, number: index, wall_ms: 0, commands };
    let entry = Entry { index, term: 1, kind: EntryKind::Normal, data: command::encode(&batch) };
    let mut outcomes = Outcomes::default();
    apply::apply(&mut content.state, &entry, answer_to, &content.stored, &mut outcomes)?;
    let is_too_large = outcomes.answers.iter().any(|(_, answer)| matches!(answer, Err(Error::NoSpace)));
    ensure!(!is_too_large, "its users and roles are larger than a member can hold");
    Ok(())
}

/// The bcrypt hash of a user's password; `None` if it is malformed, for which etcd refuses the request.
///
/// etcd 3.4 logged the password itself. Its salt is made from the entry, so that every member that imports it gets the same hash.
fn hash(hashed: &str, password: &str, name: &str, index: Index) -> Result<Option<String>> {
    if !hashed.is_empty() || password.is_empty() {
        return STANDARD.decode(hashed).ok().map(String::from_utf8).transpose().context("the hash of a password");
    }
    let source = digest(&SHA256, format!("{index} {name}").as_bytes());
    let salt: [u8; SALT_BYTES] = source.as_ref()[..SALT_BYTES].try_into().expect("a digest is longer");
    Ok(Some(bcrypt::hash_with_salt(password, bcrypt::DEFAULT_COST, salt)?.to_string()))
}
