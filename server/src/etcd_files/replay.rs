//! Replays the requests in etcd's WAL, with the same outcomes that they have in etcd.
//!
//! etcd logs a request first, and checks alarms and permissions only when it applies it. So its WAL also contains
//! refused requests. Mechi checks NOSPACE before logging, and has different rules for permissions. This module
//! therefore checks alarms and permissions by etcd's rules, and passes the accepted requests to the core's apply.
//!
//! Where the releases of etcd decide differently, and the files do not tell which one ran, the replay fails.

use super::database::{Content, check_version};
use super::limits::REPLAY_BYTES_MAX;
use super::requests::{LoggedStep, Step};
use anyhow::{Context, Result, bail, ensure};
use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mechi_core::apply::state::State;
use mechi_core::apply::{self, AnswerTo, Outcomes};
use mechi_core::auth::{Caller, ROOT, permit};
use mechi_core::command;
use mechi_core::outcome::Error;
use mechi_core::types::entry::{Entry, EntryKind};
use mechi_core::types::{Index, KeyRange, LeaseId};
use mechi_etcd::version::Version;
use mechi_proto::authpb::Permission;
use mechi_proto::etcdserverpb::alarm_request::AlarmAction;
use mechi_proto::etcdserverpb::request_op::Request as Op;
use mechi_proto::etcdserverpb::{AlarmType, RequestOp, TxnRequest};
use mechi_proto::mechipb::command::Request;
use mechi_proto::mechipb::{Batch, Command};

/// This module follows the rules of this version of etcd, and of the later ones that are known.
const VERSION: Version = Version { major: 3, minor: 7 };

/// etcd's minimum lease TTL in seconds, with the default `--election-timeout`.
const MINIMUM_TTL: i64 = 2;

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

impl Verdict {
    fn runs_if(condition: bool) -> Self {
        if condition { Self::Runs } else { Self::Refused }
    }
}

/// Applies the requests among `steps`.
///
/// # Errors
///
/// The outcome of an entry is not known, or the resulting state exceeds Mechi's limits.
pub(super) fn replay(content: &mut Content, steps: Vec<LoggedStep>) -> Result<()> {
    // Look ahead for the cluster version, because a new cluster may log requests before the entry that sets it.
    for logged in &steps {
        if let Step::Version(text) = &logged.step {
            content.version_text.clone_from(text);
        }
    }
    check_version(&content.version_text)?;
    let version = content.version();
    let bytes_before = content.state.mvcc.resident_bytes();

    for LoggedStep { index, step } in steps {
        let Step::Request(command) = step else { continue };
        let Some(request) = &command.request else { continue };

        let runs = match verdict(&content.state, &command, request) {
            Verdict::Runs => true,
            Verdict::Refused => false,
            Verdict::ByRelease { runs } if version >= VERSION => runs,
            Verdict::ByRelease { .. } => {
                bail!("it is not known whether etcd refused entry {index}: its releases differ")
            }
        };
        if runs {
            run(content, request.clone(), index).with_context(|| format!("apply entry {index}"))?;
        }
        content.record_revision(index);

        let grown_bytes = content.state.mvcc.resident_bytes().saturating_sub(bytes_before);
        ensure!(grown_bytes <= REPLAY_BYTES_MAX, "its entries write more than {REPLAY_BYTES_MAX} bytes");
    }
    Ok(())
}

/// Decides on alarms and permissions, as etcd's `apply/capped.go`, `apply/auth.go` and `apply/quota.go` do.
///
/// A request that exceeds the quota runs, since etcd applies the request before it reports the error.
fn verdict(state: &State, command: &Command, request: &Request) -> Verdict {
    let is_full = state.alarms.is_raised(AlarmType::Nospace);
    let is_permitted = |request: &Request| permit(&state.auth, &state.leases, Caller::of(command), request).is_ok();
    let is_admin = is_admin(state, command);

    match request {
        Request::Put(_) => Verdict::runs_if(!is_full && is_permitted(request)),
        Request::DeleteRange(_) => Verdict::runs_if(is_permitted(request)),
        Request::Txn(txn) => {
            let has_space = |txn: &TxnRequest| !(is_full && has_put(txn));
            if has_space(txn) && is_permitted(request) {
                return Verdict::Runs;
            }

            // Older releases checked only a part of a txn.
            let checked_part = always_checked_part(txn);
            if has_space(&checked_part) && is_permitted(&Request::Txn(checked_part)) {
                Verdict::ByRelease { runs: false }
            } else {
                Verdict::Refused
            }
        }
        Request::LeaseGrant(_) => Verdict::runs_if(!is_full),
        Request::LeaseRevoke(revoke) => {
            let has_keys = state.leases.get(LeaseId(revoke.id)).is_some_and(|lease| lease.keys().next().is_some());
            let has_stale_token = command.auth_revision < state.auth.enforced_revision();
            if !has_keys {
                Verdict::Runs
            } else if !is_admin {
                Verdict::runs_if(is_permitted(request))
            } else if has_stale_token {
                Verdict::ByRelease { runs: true }
            } else {
                Verdict::Runs
            }
        }
        Request::Compaction(_) | Request::Alarm(_) | Request::LeaseCheckpoint(_) => Verdict::Runs,
        Request::RoleGrantPermission(grant) if is_admin && grant.perm.as_ref().is_some_and(has_invalid_range) => {
            Verdict::ByRelease { runs: false }
        }
        // All others change users or roles.
        _ => Verdict::runs_if(is_admin),
    }
}

/// Whether the author of a command may change users and roles. Unlike the permissions for keys, this does not depend on
/// the age of the user's token.
fn is_admin(state: &State, command: &Command) -> bool {
    if !state.auth.is_enabled() {
        return true;
    }
    state.auth.users().get(&command.user).is_some_and(|user| user.record.roles.iter().any(|role| role == ROOT))
}

fn has_invalid_range(permission: &Permission) -> bool {
    permission.key.is_empty() || KeyRange::new(&permission.key, &permission.range_end).is_empty()
}

fn has_put(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Op::RequestPut(_)) => true,
        Some(Op::RequestTxn(nested)) => has_put(nested),
        _ => false,
    })
}

/// The part of a txn that every release checks: no nested txns, and neither the lease nor the previous value of a put.
fn always_checked_part(txn: &TxnRequest) -> TxnRequest {
    let strip = |ops: &[RequestOp]| {
        let mut ops = ops.to_vec();
        for op in &mut ops {
            match &mut op.request {
                Some(Op::RequestPut(put)) => {
                    put.lease = 0;
                    put.prev_kv = false;
                }
                Some(Op::RequestTxn(_)) => op.request = None,
                _ => {}
            }
        }
        ops
    };
    TxnRequest { compare: txn.compare.clone(), success: strip(&txn.success), failure: strip(&txn.failure) }
}

/// Lets the core apply a request that has passed etcd's alarms and permissions.
fn run(content: &mut Content, request: Request, etcd_index: Index) -> Result<()> {
    let Some(request) = translate(&content.state, request, etcd_index)? else { return Ok(()) };

    // The core builds a response only if `answer_to` is the proposer. For requests about keys, name no member (id 0):
    // their responses would load values, and are not needed here.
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

/// Brings a request of etcd's WAL into the form that the core applies; `None` if etcd refuses it as malformed.
fn translate(state: &State, mut request: Request, etcd_index: Index) -> Result<Option<Request>> {
    match &mut request {
        Request::UserAdd(user) if !user.options.unwrap_or_default().no_password => {
            let password = std::mem::take(&mut user.password);
            let Some(hash) = password_hash(&user.hashed_password, &password, &user.name, etcd_index)? else {
                return Ok(None);
            };
            user.hashed_password = hash;
        }
        Request::UserChangePassword(user) if takes_password(state, &user.name) => {
            let password = std::mem::take(&mut user.password);
            let Some(hash) = password_hash(&user.hashed_password, &password, &user.name, etcd_index)? else {
                return Ok(None);
            };
            user.hashed_password = hash;
        }
        Request::LeaseGrant(grant) => grant.ttl = grant.ttl.max(MINIMUM_TTL),
        Request::Alarm(alarm) => {
            let is_raised = alarm.action == AlarmAction::Activate as i32;
            ensure!(!is_raised || AlarmType::try_from(alarm.alarm).is_ok(), "alarm {} is not known", alarm.alarm);
        }
        _ => {}
    }
    Ok(Some(request))
}

/// False only for a user who was added without a password.
fn takes_password(state: &State, name: &str) -> bool {
    let options = state.auth.users().get(name).and_then(|user| user.record.options);
    !options.unwrap_or_default().no_password
}

/// The bcrypt hash of a user's password; `None` if it is malformed, for which etcd refuses the request.
///
/// etcd 3.4 logged the plaintext password instead of a hash. It is hashed here with a salt derived from the entry, so
/// that all members compute the same hash.
fn password_hash(hashed: &str, password: &str, name: &str, index: Index) -> Result<Option<String>> {
    if !hashed.is_empty() || password.is_empty() {
        return STANDARD.decode(hashed).ok().map(String::from_utf8).transpose().context("the hash of a password");
    }

    let source = digest(&SHA256, format!("{index} {name}").as_bytes());
    let salt: [u8; SALT_BYTES] = source.as_ref()[..SALT_BYTES].try_into().expect("a digest is longer");
    Ok(Some(bcrypt::hash_with_salt(password, bcrypt::DEFAULT_COST, salt)?.to_string()))
}
