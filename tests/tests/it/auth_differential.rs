//! Several users with random roles get the same answers from Mechi and from etcd 3.7.5. Older versions of etcd have
//! published ways around their permissions.

use bytes::Bytes;
use mechi_harness::client::Client;
use mechi_harness::process::{Kind, Server};
use mechi_harness::rng::Rng;
use mechi_harness::size;
use mechi_proto::authpb::Permission;
use mechi_proto::etcdserverpb as pb;
use pb::compare::TargetUnion;
use pb::request_op::Request as Op;
use std::collections::BTreeMap;
use tonic::Request;

const INVALID_TOKEN: &str = "etcdserver: invalid auth token";
const REQUESTS: usize = 1_500;
const USERS: [&str; 3] = ["ann", "bob", "cat"];
const ROLES: [&str; 3] = ["r1", "r2", "r3"];
const KEYS: [&str; 6] = ["a", "a1", "b", "b1", "c", "d"];
const ENDS: [&str; 6] = ["", "", "", "b", "c", "\0"];

/// etcd sorts a role's permissions by key alone, and Go's sort keeps the order of equal keys only up to this number.
const ROLE_PERMISSIONS_MAX: usize = 12;

/// One request of one user.
#[derive(Clone, Debug)]
enum Ask {
    Range(pb::RangeRequest),
    Put(pb::PutRequest),
    Delete(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Compact(pb::CompactionRequest),
    Grant(pb::LeaseGrantRequest),
    Revoke(pb::LeaseRevokeRequest),
    TimeToLive(pb::LeaseTimeToLiveRequest),
    Leases,
    UserGet(String),
    UserList,
    UserAdd(String),
    UserDelete(String),
    Password(String),
    GiveRole(String, String),
    TakeRole(String, String),
    RoleGet(String),
    RoleList,
    RoleAdd(String),
    RoleDelete(String),
    Permit(String, Permission),
    Forbid(String, Bytes, Bytes),
    LogIn(String),
}

fn text(rng: &mut Rng, choices: &[&'static str]) -> Bytes {
    Bytes::from_static(rng.pick(choices).as_bytes())
}

fn name(rng: &mut Rng, choices: &[&'static str]) -> String {
    (*rng.pick(choices)).to_owned()
}

fn range(rng: &mut Rng) -> pb::RangeRequest {
    let (key, range_end) = range_of(rng);
    pb::RangeRequest { key, range_end, count_only: rng.chance(20), ..Default::default() }
}

fn put(rng: &mut Rng) -> pb::PutRequest {
    let lease = if rng.chance(20) { rng.below(3) as i64 } else { 0 };
    pb::PutRequest {
        key: text(rng, &KEYS),
        value: text(rng, &KEYS),
        lease,
        prev_kv: rng.chance(30),
        ..Default::default()
    }
}

fn delete(rng: &mut Rng) -> pb::DeleteRangeRequest {
    let (key, range_end) = if rng.chance(70) { (text(rng, &KEYS), Bytes::new()) } else { range_of(rng) };
    pb::DeleteRangeRequest { key, range_end, prev_kv: rng.chance(30) }
}

fn txn(rng: &mut Rng, depth: u64) -> pb::TxnRequest {
    let op = |rng: &mut Rng| {
        let request = match rng.below(10) {
            0..=3 => Op::RequestRange(range(rng)),
            4..=6 => Op::RequestPut(put(rng)),
            7 if depth == 0 => Op::RequestTxn(txn(rng, 1)),
            _ => Op::RequestDeleteRange(delete(rng)),
        };
        pb::RequestOp { request: Some(request) }
    };
    let (success, failure) = (vec![op(rng), op(rng)], vec![op(rng)]);
    let union = TargetUnion::Value(text(rng, &KEYS));
    let compare = pb::Compare { target: 3, key: text(rng, &KEYS), target_union: Some(union), ..Default::default() };
    pb::TxnRequest { compare: if rng.chance(50) { vec![compare] } else { Vec::new() }, success, failure }
}

/// A request for the store, or one that only administrators may send.
fn ask(rng: &mut Rng, compacted: i64) -> Ask {
    let lease = 1 + rng.below(2) as i64;
    match rng.below(100) {
        0..=19 => Ask::Range(range(rng)),
        20..=39 => Ask::Put(put(rng)),
        40..=49 => Ask::Delete(delete(rng)),
        50..=69 => Ask::Txn(txn(rng, 0)),
        70 => Ask::Compact(pb::CompactionRequest { revision: compacted + 1, physical: false }),
        71..=73 => Ask::Grant(pb::LeaseGrantRequest { id: lease, ttl: 100_000 }),
        74 => Ask::Revoke(pb::LeaseRevokeRequest { id: lease }),
        75..=76 => Ask::TimeToLive(pb::LeaseTimeToLiveRequest { id: lease, keys: true }),
        77 => Ask::Leases,
        78..=80 => Ask::UserGet(name(rng, &USERS)),
        81 => Ask::UserList,
        82 => Ask::RoleList,
        83..=85 => Ask::RoleGet(name(rng, &ROLES)),
        _ => change(rng),
    }
}

fn change(rng: &mut Rng) -> Ask {
    match rng.below(40) {
        0 => Ask::UserDelete(name(rng, &USERS)),
        1..=4 => Ask::UserAdd(name(rng, &USERS)),
        5 => Ask::Password(name(rng, &USERS)),
        6..=12 => Ask::GiveRole(name(rng, &USERS), name(rng, &ROLES)),
        13..=15 => Ask::TakeRole(name(rng, &USERS), name(rng, &ROLES)),
        16..=18 => Ask::RoleAdd(name(rng, &ROLES)),
        19 => Ask::RoleDelete(name(rng, &ROLES)),
        20..=32 => {
            let (key, range_end) = range_of(rng);
            Ask::Permit(name(rng, &ROLES), Permission { perm_type: rng.below(3) as i32, key, range_end })
        }
        33..=36 => {
            let (key, end) = range_of(rng);
            Ask::Forbid(name(rng, &ROLES), key, end)
        }
        _ => Ask::LogIn(name(rng, &USERS)),
    }
}

/// A range that is not empty. For an empty one, etcd's answer depends on the order in which it stores permissions.
fn range_of(rng: &mut Rng) -> (Bytes, Bytes) {
    loop {
        let (key, end) = (text(rng, &KEYS), text(rng, &ENDS));
        if end.is_empty() || end == "\0" || key < end {
            return (key, end);
        }
    }
}

/// Whether a request has both an invalid token, which Mechi looks at first, and an invalid form, which etcd does.
fn is_refused_twice(ours: &Answer, theirs: &Answer) -> bool {
    matches!(ours, Err((_, text)) if text == INVALID_TOKEN) && matches!(theirs, Err((3, _)))
}

/// One server and the tokens of its users.
struct Side {
    kind: Kind,
    client: Client,
    tokens: BTreeMap<String, String>,
    _server: Server,
}

type Answer = Result<String, (i32, String)>;

macro_rules! call {
    ($client:expr, $method:ident, $request:expr) => {
        match $client.$method($request).await {
            Ok(answer) => {
                let mut answer = answer.into_inner();
                let revision = answer.header.map(|header| header.revision).unwrap_or_default();
                answer.header = Some(pb::ResponseHeader { revision, ..Default::default() });
                Ok(answer)
            }
            Err(status) => Err((status.code() as i32, status.message().to_owned())),
        }
    };
}

impl Side {
    async fn start(kind: Kind) -> Self {
        let (server, client) = Server::newest(kind, &["--bcrypt-cost=4"]).connected().await;
        let mut side = Self { kind, client, tokens: BTreeMap::new(), _server: server };
        for user in ["root"].iter().chain(&USERS) {
            side.ask("root", &Ask::UserAdd((*user).to_owned())).await.expect("adds");
        }
        for role in ROLES {
            side.ask("root", &Ask::RoleAdd(role.to_owned())).await.expect("adds");
        }
        side.ask("root", &Ask::GiveRole("root".into(), "root".into())).await.expect("grants");
        side.client.auth.auth_enable(pb::AuthEnableRequest {}).await.expect("enables");
        for user in ["root"].iter().chain(&USERS) {
            side.ask("", &Ask::LogIn((*user).to_owned())).await.expect("logs in");
        }
        side
    }

    fn request<T>(&self, user: &str, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = self.tokens.get(user) {
            request.metadata_mut().insert("token", token.parse().expect("a token is a header"));
        }
        request
    }

    async fn ask(&mut self, user: &str, ask: &Ask) -> Answer {
        let shown = |answer: &dyn std::fmt::Debug| format!("{answer:?}");
        macro_rules! send {
            ($service:ident.$method:ident, $message:expr) => {{
                let request = self.request(user, $message);
                call!(self.client.$service, $method, request).map(|answer| shown(&answer))
            }};
        }
        match ask.clone() {
            Ask::Range(request) => send!(kv.range, request),
            Ask::Put(request) => send!(kv.put, request),
            Ask::Delete(request) => send!(kv.delete_range, request),
            Ask::Txn(request) => send!(kv.txn, request),
            Ask::Compact(request) => send!(kv.compact, request),
            Ask::Grant(request) => send!(lease.lease_grant, request),
            Ask::Revoke(request) => send!(lease.lease_revoke, request),
            Ask::TimeToLive(request) => {
                let request = self.request(user, request);
                call!(self.client.lease, lease_time_to_live, request).map(|mut answer| {
                    answer.keys.sort();
                    shown(&(answer.granted_ttl, answer.keys))
                })
            }
            Ask::Leases => {
                let request = self.request(user, pb::LeaseLeasesRequest {});
                call!(self.client.lease, lease_leases, request).map(|mut answer| {
                    answer.leases.sort_by_key(|lease| lease.id);
                    shown(&answer)
                })
            }
            Ask::UserGet(name) => send!(auth.user_get, pb::AuthUserGetRequest { name }),
            Ask::UserList => send!(auth.user_list, pb::AuthUserListRequest {}),
            Ask::UserAdd(name) => {
                let password = name.clone();
                send!(auth.user_add, pb::AuthUserAddRequest { name, password, ..Default::default() })
            }
            Ask::UserDelete(name) => send!(auth.user_delete, pb::AuthUserDeleteRequest { name }),
            Ask::Password(name) => {
                let password = name.clone();
                send!(
                    auth.user_change_password,
                    pb::AuthUserChangePasswordRequest { name, password, ..Default::default() }
                )
            }
            Ask::GiveRole(user_name, role) => {
                send!(auth.user_grant_role, pb::AuthUserGrantRoleRequest { user: user_name, role })
            }
            Ask::TakeRole(name, role) => send!(auth.user_revoke_role, pb::AuthUserRevokeRoleRequest { name, role }),
            Ask::RoleGet(role) => send!(auth.role_get, pb::AuthRoleGetRequest { role }),
            Ask::RoleList => send!(auth.role_list, pb::AuthRoleListRequest {}),
            Ask::RoleAdd(name) => send!(auth.role_add, pb::AuthRoleAddRequest { name }),
            Ask::RoleDelete(role) => send!(auth.role_delete, pb::AuthRoleDeleteRequest { role }),
            Ask::Permit(name, perm) => {
                let grant = pb::AuthRoleGrantPermissionRequest { name: name.clone(), perm: Some(perm.clone()) };
                let granted = send!(auth.role_grant_permission, grant.clone())?;

                // etcd can keep the old permission for this range, and Mechi must not. Remove it by hand there.
                let get = self.request(user, pb::AuthRoleGetRequest { role: name.clone() });
                let mut held = call!(self.client.auth, role_get, get)?.perm;
                held.retain(|old| old.key == perm.key && old.range_end == perm.range_end && *old != perm);
                if let Some(Permission { key, range_end, .. }) = held.pop() {
                    assert_eq!(self.kind, Kind::Etcd, "a grant replaces the permission for its range");
                    send!(
                        auth.role_revoke_permission,
                        pb::AuthRoleRevokePermissionRequest { role: name, key, range_end }
                    )?;
                    send!(auth.role_grant_permission, grant)?;
                }
                Ok(granted)
            }
            Ask::Forbid(role, key, range_end) => {
                send!(auth.role_revoke_permission, pb::AuthRoleRevokePermissionRequest { role, key, range_end })
            }
            Ask::LogIn(name) => {
                let request = pb::AuthenticateRequest { name: name.clone(), password: name.clone() };
                call!(self.client.auth, authenticate, request).map(|answer| {
                    self.tokens.insert(name, answer.token);
                    "a token".to_owned()
                })
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn users_have_the_permissions_that_etcd_gives_them() {
    let (mut equal, mut denied) = (0, 0);
    for seed in size::seeds(2, 6) {
        let (mut mechi, mut etcd) = (Side::start(Kind::Mechi).await, Side::start(Kind::Etcd).await);
        let (mut rng, mut compacted) = (Rng::new(seed), 1);
        for n in 0..REQUESTS {
            let is_change = rng.chance(25);
            let user =
                if is_change { "root" } else { *rng.pick(&["root", "ann", "ann", "bob", "bob", "cat", "nobody"]) };
            let ask = if is_change { change(&mut rng) } else { ask(&mut rng, compacted) };
            if let Ask::Permit(role, _) = &ask
                && let Ok(role) = etcd.ask("root", &Ask::RoleGet(role.clone())).await
                && role.matches("perm_type").count() >= ROLE_PERMISSIONS_MAX
            {
                continue;
            }
            let ours = mechi.ask(user, &ask).await;
            let reasons = ["etcdserver: permission denied", "etcdserver: user name is empty", INVALID_TOKEN];
            let refused = matches!(&ours, Err((_, text)) if reasons.contains(&text.as_str()));
            let theirs = etcd.ask(user, &ask).await;
            if is_refused_twice(&ours, &theirs) {
                continue;
            }
            assert_eq!(ours, theirs, "seed {seed}, request {n} of {user} (left: mechi, right: etcd): {ask:?}");
            (equal, denied) = (equal + 1, denied + usize::from(refused));
            if matches!((&ask, &ours), (Ask::Compact(_), Ok(_))) {
                compacted += 1;
            }
        }
    }
    println!("{equal} equal answers, {denied} of them refusals");
    assert!(denied * 10 > equal && denied * 4 < equal * 3, "users may do a part of what they ask for");
}
