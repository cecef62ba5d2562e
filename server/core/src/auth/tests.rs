//! Tests of etcd's rules for users and roles, and of its published authorization bypasses.

use super::*;
use crate::apply::state::State;
use crate::apply::{AnswerTo, Outcomes, apply};
use crate::command::encode;
use crate::mvcc::Mvcc;
use crate::outcome::Response;
use crate::store::AllInMemory;
use crate::types::entry::Entry;
use crate::types::{KeyRange, LeaseId};
use crate::watch::{Config, Header, Input, Out, StreamId, WatchHub};
use mechi_proto::authpb::{Permission, UserAddOptions, permission::Type};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::{Batch, TokenGrant, command::Request};
use mechi_proto::mvccpb::Event;
use pb::request_op::Request as Op;
use pb::watch_request::RequestUnion;
use prost::Message;

/// A member whose state follows from the commands of its clients.
#[derive(Default)]
struct Member {
    state: State,
    events: Vec<TokenEvent>,
}

impl Member {
    /// A member with authentication enabled, the administrator root, and the user ann, who may read `r*`, write `w*`,
    /// and do both with `b*`.
    fn with_ann() -> Self {
        let mut member = Self::without_keys();
        for key in ["b1", "r1", "w1", "x1"] {
            member.root(put(key)).unwrap();
        }
        member
    }

    fn without_keys() -> Self {
        let mut member = Self::default();
        for (role, kind, key) in [("r", Type::Read, "r"), ("w", Type::Write, "w"), ("b", Type::Readwrite, "b")] {
            member.root(add_role(role)).unwrap();
            member.root(grant(role, kind, key, &next(key))).unwrap();
        }
        member.root(add_user("root")).unwrap();
        member.root(add_user("ann")).unwrap();
        member.root(give("root", "root")).unwrap();
        for role in ["r", "w", "b"] {
            member.root(give("ann", role)).unwrap();
        }
        member.root(Request::AuthEnable(pb::AuthEnableRequest {})).unwrap();
        member
    }

    fn ask(&mut self, caller: &Caller, request: Request) -> Result<Response, Error> {
        let index = self.state.applied_index + 1;
        let mut command = Command { id: index, request: Some(request), ..Command::default() };
        caller.sign(&mut command);
        let batch = Batch { member: 1, boot: 1, number: index, wall_ms: 0, commands: vec![command] };
        let entry = Entry { index, term: 1, data: encode(&batch), ..Entry::default() };
        let mut out = Outcomes::default();
        apply(&mut self.state, &entry, AnswerTo { member: 1, boot: 1 }, &AllInMemory, &mut out).unwrap();
        self.events.append(&mut out.token_events);
        out.answers.pop().unwrap().1
    }

    fn user(&self, name: &str) -> Caller {
        Caller::User { name: name.into(), revision: self.state.auth.revision() }
    }

    fn root(&mut self, request: Request) -> Result<Response, Error> {
        self.ask(&self.user("root"), request)
    }

    fn ann(&mut self, request: Request) -> Result<Response, Error> {
        self.ask(&self.user("ann"), request)
    }

    /// Whether ann may send a request that does not go through the log.
    fn may(&self, request: &impl Accesses) -> Result<(), Error> {
        self.state.permit(&self.user("ann"), request)
    }
}

fn next(key: &str) -> String {
    let mut next = key.as_bytes().to_vec();
    *next.last_mut().unwrap() += 1;
    String::from_utf8(next).unwrap()
}

fn add_user(name: &str) -> Request {
    Request::UserAdd(pb::AuthUserAddRequest { name: name.into(), hashed_password: "hash".into(), ..Default::default() })
}

fn delete_user(name: &str) -> Request {
    Request::UserDelete(pb::AuthUserDeleteRequest { name: name.into() })
}

fn change_password(name: &str) -> Request {
    let (name, hashed_password) = (name.into(), "new".into());
    Request::UserChangePassword(pb::AuthUserChangePasswordRequest { name, hashed_password, ..Default::default() })
}

fn give(user: &str, role: &str) -> Request {
    Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
}

fn take(name: &str, role: &str) -> Request {
    Request::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name: name.into(), role: role.into() })
}

fn add_role(name: &str) -> Request {
    Request::RoleAdd(pb::AuthRoleAddRequest { name: name.into() })
}

fn delete_role(role: &str) -> Request {
    Request::RoleDelete(pb::AuthRoleDeleteRequest { role: role.into() })
}

fn grant(role: &str, kind: Type, key: &str, end: &str) -> Request {
    let perm = Permission { perm_type: kind.into(), key: key.to_owned().into(), range_end: end.to_owned().into() };
    Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(perm) })
}

fn revoke(role: &str, key: &str, end: &str) -> Request {
    let (role, key, range_end) = (role.into(), key.to_owned().into(), end.to_owned().into());
    Request::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest { role, key, range_end })
}

fn put_of(key: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: "secret".into(), ..Default::default() }
}

fn put(key: &str) -> Request {
    Request::Put(put_of(key))
}

fn range(key: &str, end: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), range_end: end.to_owned().into(), ..Default::default() }
}

fn txn(ops: Vec<Op>) -> pb::TxnRequest {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

fn lease(member: &mut Member, id: i64, key: &str) {
    member.root(Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 })).unwrap();
    member.root(Request::Put(pb::PutRequest { lease: id, ..put_of(key) })).unwrap();
}

const DENIED: Error = Error::PermissionDenied;

#[test]
fn users_and_roles_change_by_etcds_rules() {
    let mut member = Member::default();
    let enable = || Request::AuthEnable(pb::AuthEnableRequest {});
    let disable = || Request::AuthDisable(pb::AuthDisableRequest {});
    // Each request, its error, and the auth revision behind it.
    let rows = [
        (enable(), Some(Error::RootUserNotFound), 1),
        (disable(), None, 1),
        (add_user(""), Some(Error::UserEmpty), 1),
        (add_user("root"), None, 2),
        (add_user("root"), Some(Error::UserExists), 2),
        (enable(), Some(Error::RootRoleNotGranted), 2),
        (give("nobody", "root"), Some(Error::UserNotFound), 2),
        (give("root", "none"), Some(Error::RoleNotFound), 2),
        (give("root", "root"), None, 3),
        (give("root", "root"), None, 3),
        (add_role(""), Some(Error::RoleEmpty), 3),
        (add_role("a"), None, 4),
        (add_role("a"), Some(Error::RoleExists), 4),
        (grant("none", Type::Read, "k", ""), Some(Error::RoleNotFound), 4),
        (grant("a", Type::Read, "", ""), Some(Error::InvalidAuthManagement), 4),
        (grant("a", Type::Read, "k", "a"), Some(Error::InvalidAuthManagement), 4),
        (
            Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: "a".into(), perm: None }),
            Some(Error::PermissionNotGiven),
            4,
        ),
        (grant("a", Type::Read, "k", ""), None, 5),
        (grant("a", Type::Write, "k", ""), None, 6),
        (grant("a", Type::Read, "k", "\0"), None, 7),
        (revoke("none", "k", ""), Some(Error::RoleNotFound), 7),
        (revoke("a", "k", "l"), Some(Error::PermissionNotGranted), 7),
        (revoke("a", "k", ""), None, 8),
        (give("root", "a"), None, 9),
        (take("root", "none"), Some(Error::RoleNotGranted), 9),
        (take("nobody", "a"), Some(Error::UserNotFound), 9),
        (change_password("nobody"), Some(Error::UserNotFound), 9),
        (change_password("root"), None, 10),
        (enable(), None, 10),
        (enable(), None, 10),
        (take("root", "root"), Some(Error::InvalidAuthManagement), 10),
        (delete_user("root"), Some(Error::InvalidAuthManagement), 10),
        (delete_role("root"), Some(Error::InvalidAuthManagement), 10),
        (delete_role("a"), None, 11),
        (delete_role("a"), Some(Error::RoleNotFound), 11),
        (delete_user("nobody"), Some(Error::UserNotFound), 11),
        (disable(), None, 12),
        (take("root", "root"), None, 13),
        (delete_user("root"), None, 14),
    ];
    for (number, (request, error, revision)) in rows.into_iter().enumerate() {
        let text = format!("row {number}: {request:?}");
        let before = member.state.auth.sum();
        assert_eq!(member.root(request).err(), error, "{text}");
        assert_eq!(member.state.auth.revision(), revision, "{text}");
        assert!(revision == 1 || error.is_none() || member.state.auth.sum() == before, "{text}");
        let restored = Auth::from_meta(member.state.auth.to_meta()).unwrap();
        assert_eq!(restored, member.state.auth, "{text}");
    }
    assert!(member.state.auth.roles().is_empty() && member.state.auth.users().is_empty());
}

#[test]
fn a_state_without_users_stores_no_auth_data_and_has_sum_0() {
    let auth = Auth::default();
    assert_eq!((auth.to_meta(), auth.sum(), auth.enforced_revision()), (None, 0, 0));
}

#[test]
fn reg_14571_snapshot_has_users() {
    let mut member = Member::without_keys();
    let state = State::from_meta(member.state.to_meta(), Mvcc::new()).unwrap();
    let mut restored = Member { state, events: Vec::new() };
    for member in [&mut member, &mut restored] {
        assert!(member.ann(put("w1")).is_ok());
        assert!(matches!(member.ann(put("x1")), Err(Error::PermissionDenied)));
    }
    assert_eq!(restored.state.chain_digest, member.state.chain_digest);
}

#[test]
fn the_role_root_shows_one_permission_for_everything() {
    let mut member = Member::default();
    assert_eq!(member.state.auth.permissions(ROOT), Err(Error::RoleNotFound));
    member.root(add_role(ROOT)).unwrap();
    let all = Permission { perm_type: Type::Readwrite.into(), key: "".into(), range_end: "\0".into() };
    assert_eq!(member.state.auth.permissions(ROOT), Ok(vec![all]));
}

#[test]
fn without_authentication_everything_is_permitted() {
    let mut member = Member::default();
    assert!(member.ask(&Caller::Anonymous, put("a")).is_ok());
    assert_eq!(member.state.permit(&Caller::Anonymous, &pb::SnapshotRequest {}), Ok(()));
}

#[test]
fn a_client_without_credentials_is_refused_with_etcds_error() {
    let mut member = Member::with_ann();
    let anonymous = &Caller::Anonymous;
    assert_eq!(member.ask(anonymous, put("r1")), Err(Error::UserEmpty));
    assert_eq!(member.ask(anonymous, add_user("eve")), Err(Error::UserEmpty));
    assert_eq!(member.ann(add_user("eve")), Err(DENIED));
    let old = Caller::User { name: "ann".into(), revision: 3 };
    assert_eq!(member.ask(&old, put("b1")), Err(Error::AuthOldRevision));
    let gone = member.user("gone");
    assert_eq!(member.ask(&gone, put("b1")), Err(DENIED));
    assert_eq!(member.ask(&gone, add_user("eve")), Err(Error::UserNotFound));
    assert!(
        member
            .ask(&Caller::Member, Request::Compaction(pb::CompactionRequest { revision: 2, physical: false }))
            .is_ok()
    );
}

#[test]
fn ranges_of_several_roles_are_merged() {
    let mut member = Member::with_ann();
    assert_eq!(member.may(&range("b", "s")), Err(DENIED));
    member.root(add_role("gap")).unwrap();
    member.root(grant("gap", Type::Read, "c", "r")).unwrap();
    member.root(give("ann", "gap")).unwrap();
    assert_eq!(member.may(&range("b", "s")), Ok(()));
    assert_eq!(member.may(&range("b", "s\0")), Err(DENIED));
    member.root(delete_role("gap")).unwrap();
    assert_eq!(member.may(&range("b", "s")), Err(DENIED));
}

#[test]
fn a_user_sees_itself_and_its_roles() {
    let member = Member::with_ann();
    let user = |name: &str| pb::AuthUserGetRequest { name: name.into() };
    let role = |role: &str| pb::AuthRoleGetRequest { role: role.into() };
    assert_eq!((member.may(&user("ann")), member.may(&user("root"))), (Ok(()), Err(DENIED)));
    assert_eq!((member.may(&role("r")), member.may(&role("root"))), (Ok(()), Err(DENIED)));
    assert_eq!(member.may(&pb::AuthUserListRequest {}), Err(DENIED));
}

#[test]
fn credentials_from_before_a_password_change_are_refused() {
    let mut member = Member::with_ann();
    member.root(give("ann", "root")).unwrap();
    let stolen = member.user("ann");
    // As in etcd, a signed token outlives changes of other users and roles for requests that access no keys.
    member.root(add_role("later")).unwrap();
    assert!(member.ask(&stolen, add_role("more")).is_ok());
    member.root(change_password("ann")).unwrap();
    assert_eq!(member.ask(&stolen, add_role("evil")), Err(Error::AuthOldRevision));
    assert_eq!(member.state.permit(&stolen, &pb::MemberListRequest::default()), Err(Error::AuthOldRevision));
    member.root(delete_user("ann")).unwrap();
    member.root(add_user("ann")).unwrap();
    member.root(give("ann", "root")).unwrap();
    assert_eq!(member.ask(&stolen, add_role("evil")), Err(Error::AuthOldRevision), "another user of this name");
}

#[test]
fn a_token_is_granted_only_for_the_current_password() {
    let mut member = Member::with_ann();
    member.events.clear();
    let login = |user: &str, auth_revision| {
        Request::TokenGrant(TokenGrant { user: user.into(), hash: "hash".into(), auth_revision })
    };
    let checked = member.state.auth.revision();
    let ask = |member: &mut Member, request| member.ask(&Caller::Anonymous, request);
    assert_eq!(ask(&mut member, login("eve", checked)), Err(Error::AuthFailed));
    member.root(add_role("other")).unwrap();
    let index = member.state.applied_index + 1;
    assert_eq!(ask(&mut member, login("ann", checked)), Ok(Response::TokenGranted(index)));
    assert_eq!(member.events, [TokenEvent::Granted { hash: "hash".into(), user: "ann".into() }]);
    member.root(change_password("ann")).unwrap();
    assert_eq!(ask(&mut member, login("ann", checked)), Err(Error::AuthOldRevision));
    assert_eq!(member.events[1..], [TokenEvent::Voided { user: "ann".into() }]);
    let (name, options) = ("cert".into(), Some(UserAddOptions { no_password: true }));
    member.root(Request::UserAdd(pb::AuthUserAddRequest { name, options, ..Default::default() })).unwrap();
    let now = member.state.auth.revision();
    assert_eq!(ask(&mut member, login("cert", now)), Err(Error::AuthFailed));
    member.root(Request::AuthDisable(pb::AuthDisableRequest {})).unwrap();
    assert_eq!(member.events.last(), Some(&TokenEvent::AllVoided));
    assert_eq!(ask(&mut member, login("ann", now)), Err(Error::AuthNotEnabled));
}

#[test]
fn users_and_roles_have_a_bound() {
    let mut member = Member::default();
    let large = "r".repeat(crate::limits::AUTH_NAME_BYTES_MAX - 8);
    let all = (0..).take_while(|number| member.root(add_role(&format!("{large}{number}"))).is_ok()).count();
    assert!((4_000..4_200).contains(&all), "{all}");
    assert_eq!(member.root(add_role(&format!("{large}x"))), Err(Error::NoSpace));
    member.root(delete_role(&format!("{large}7"))).unwrap();
    assert!(member.root(add_role(&format!("{large}x"))).is_ok());
}

/// CVE-2026-33413: `MemberList`, `Alarm`, the lease calls and others answered without a user.
#[test]
fn every_call_except_login_requires_a_user() {
    let mut member = Member::with_ann();
    let anonymous = Caller::Anonymous;
    let refused = Err(Error::UserEmpty);
    let state = &member.state;
    assert_eq!(state.permit(&anonymous, &pb::MemberListRequest::default()), refused);
    assert_eq!(state.permit(&anonymous, &pb::MemberAddRequest::default()), refused);
    assert_eq!(state.permit(&anonymous, &pb::AlarmRequest::default()), refused);
    assert_eq!(state.permit(&anonymous, &pb::StatusRequest {}), refused);
    assert_eq!(state.permit(&anonymous, &pb::HashKvRequest::default()), refused);
    assert_eq!(state.permit(&anonymous, &pb::MoveLeaderRequest::default()), refused);
    assert_eq!(state.permit(&anonymous, &pb::LeaseLeasesRequest {}), refused);
    assert_eq!(state.permit(&anonymous, &pb::LeaseKeepAliveRequest { id: 7 }), refused);
    assert_eq!(state.permit(&anonymous, &pb::LeaseTimeToLiveRequest { id: 7, keys: false }), refused);
    for request in [
        Request::LeaseGrant(pb::LeaseGrantRequest { id: 7, ttl: 60 }),
        Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 7 }),
        Request::Compaction(pb::CompactionRequest { revision: 2, physical: false }),
        Request::Alarm(pb::AlarmRequest { action: 1, alarm: 1, member_id: 1 }),
    ] {
        assert_eq!(member.ask(&anonymous, request.clone()).err(), Some(Error::UserEmpty), "{request:?}");
    }
    let compaction = Request::Compaction(pb::CompactionRequest { revision: 2, physical: false });
    assert_eq!(member.ann(compaction), Err(DENIED), "an administrator's call");
    assert_eq!(member.may(&pb::AlarmRequest::default()), Ok(()), "the list of alarms");
    assert_eq!(member.may(&pb::AlarmRequest { action: 2, ..Default::default() }), Err(DENIED));
}

/// CVE-2026-33343: the keys of nested transactions were not checked.
#[test]
fn the_keys_of_a_nested_txn_are_checked() {
    let mut member = Member::with_ann();
    for op in [Op::RequestRange(range("x1", "")), Op::RequestPut(put_of("x1")), Op::RequestRange(range("w1", ""))] {
        let nested = txn(vec![Op::RequestTxn(txn(vec![op.clone()]))]);
        assert_eq!(member.ann(Request::Txn(nested)), Err(DENIED), "{op:?}");
    }
    let allowed = txn(vec![Op::RequestTxn(txn(vec![Op::RequestRange(range("r1", ""))]))]);
    assert!(member.ann(Request::Txn(allowed)).is_ok());
}

/// CVE-2026-44283: within a transaction, `prev_kv` and the lease of a put were not checked.
#[test]
fn a_put_in_a_txn_needs_the_same_permissions_as_a_single_put() {
    let mut member = Member::with_ann();
    lease(&mut member, 7, "x1");
    for put in [pb::PutRequest { prev_kv: true, ..put_of("w1") }, pb::PutRequest { lease: 7, ..put_of("b1") }] {
        assert_eq!(member.ann(Request::Put(put.clone())), Err(DENIED));
        assert_eq!(member.ann(Request::Txn(txn(vec![Op::RequestPut(put)]))), Err(DENIED));
    }
}

/// CVE-2023-32082: `LeaseTimeToLive` showed the names of keys.
#[test]
fn a_lease_shows_its_keys_only_to_their_readers() {
    let mut member = Member::with_ann();
    lease(&mut member, 7, "x1");
    lease(&mut member, 8, "r1");
    let look = |id, keys| pb::LeaseTimeToLiveRequest { id, keys };
    assert_eq!((member.may(&look(7, true)), member.may(&look(7, false))), (Err(DENIED), Ok(())));
    assert_eq!(member.may(&look(8, true)), Ok(()));
    assert_eq!(member.may(&pb::LeaseLeasesRequest {}), Err(DENIED));
    assert_eq!(member.may(&pb::LeaseKeepAliveRequest { id: 8 }), Err(DENIED), "r1 would end with it");
    assert_eq!(member.ann(Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 8 })), Err(DENIED));
    member.root(Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 7 })).unwrap();
    assert_eq!(member.may(&pb::LeaseLeasesRequest {}), Ok(()));
}

/// A watch stream of one user.
struct Watching {
    hub: WatchHub,
}

impl Watching {
    fn new(member: &Member, caller: Caller) -> Self {
        let mut hub = WatchHub::new(Config::default(), Header::default(), member.state.mvcc.revision());
        hub.feed(Input::Open(StreamId(1)));
        hub.feed(Input::Caller(StreamId(1), caller));
        Self { hub }
    }

    fn create(&mut self, member: &Member, key: &str, end: &str) -> Vec<pb::WatchResponse> {
        let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
        let create = pb::WatchCreateRequest { key, range_end, start_revision: 1, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.hub.feed(Input::Request(StreamId(1), request));
        self.settle(member)
    }

    fn settle(&mut self, member: &Member) -> Vec<pb::WatchResponse> {
        self.hub.feed(Input::Advance(member.state.mvcc.revision()));
        let mut out = Out::new();
        while self.hub.settle(&member.state.mvcc, &member.state.auth, &mut out).unwrap() {}
        out.iter().map(|(_, message)| pb::WatchResponse::decode(&message.pieces.concat()[..]).unwrap()).collect()
    }
}

fn keys(responses: &[pb::WatchResponse]) -> Vec<String> {
    let key = |event: &Event| String::from_utf8(event.kv.as_ref().unwrap().key.to_vec()).unwrap();
    responses.iter().flat_map(|response| &response.events).map(key).collect()
}

const REFUSED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

/// CVE-2026-73499: a user with read access to one key could watch all keys after it, since the range was widened after
/// the check.
#[test]
fn a_watch_is_permitted_for_the_range_that_it_watches() {
    let mut member = Member::with_ann();
    member.root(add_role("one")).unwrap();
    member.root(grant("one", Type::Read, "x1", "")).unwrap();
    member.root(give("ann", "one")).unwrap();
    member.root(put("x2")).unwrap();
    let mut watching = Watching::new(&member, member.user("ann"));
    for (key, end) in [("x1", "\0"), ("x1", "x3"), ("", ""), ("", "\0"), ("x2", "")] {
        let refused = watching.create(&member, key, end);
        assert_eq!((refused.len(), refused[0].watch_id), (1, -1), "{key:?} {end:?}");
        assert!(refused[0].created && refused[0].canceled && refused[0].cancel_reason == REFUSED, "{refused:?}");
    }
    assert_eq!(keys(&watching.create(&member, "x1", "")), ["x1"]);
}

#[test]
fn a_watch_ends_with_its_permission_and_before_the_next_event() {
    let mut member = Member::with_ann();
    let mut watching = Watching::new(&member, member.user("ann"));
    assert_eq!(keys(&watching.create(&member, "r", "s")), ["r1"]);
    assert_eq!(keys(&watching.create(&member, "b", "c")), ["b1"]);
    // A change that does not affect the watch.
    member.root(add_role("other")).unwrap();
    member.root(put("r2")).unwrap();
    assert_eq!(keys(&watching.settle(&member)), ["r2"]);
    member.root(revoke("r", "r", "s")).unwrap();
    member.root(put("r3")).unwrap();
    member.root(put("b2")).unwrap();
    let responses = watching.settle(&member);
    assert_eq!(keys(&responses), ["b2"], "r3 is not sent");
    assert!(responses[0].canceled && responses[0].watch_id == 0 && responses[0].cancel_reason == REFUSED);
    member.root(delete_user("ann")).unwrap();
    assert!(watching.settle(&member)[0].canceled);
    assert_eq!(watching.hub.counters().watchers, 0);
}

#[test]
fn anonymous_watches_end_when_authentication_is_enabled() {
    let mut member = Member::with_ann();
    member.root(Request::AuthDisable(pb::AuthDisableRequest {})).unwrap();
    let mut watching = Watching::new(&member, Caller::Anonymous);
    assert_eq!(keys(&watching.create(&member, "x1", "")), ["x1"]);
    member.root(Request::AuthEnable(pb::AuthEnableRequest {})).unwrap();
    let ended = &watching.settle(&member)[0];
    assert_eq!(ended.cancel_reason, "rpc error: code = InvalidArgument desc = etcdserver: user name is empty");
}

#[test]
fn the_keys_of_a_lease_are_checked_by_ranges() {
    let mut member = Member::with_ann();
    lease(&mut member, 7, "b1");
    for number in 0..100 {
        member.root(Request::Put(pb::PutRequest { lease: 7, ..put_of(&format!("w{number}")) })).unwrap();
    }
    assert_eq!(member.state.leases.get(LeaseId(7)).unwrap().keys().len(), 101);
    assert_eq!(member.may(&pb::LeaseKeepAliveRequest { id: 7 }), Ok(()));
    member.root(Request::Put(pb::PutRequest { lease: 7, ..put_of("c") })).unwrap();
    assert_eq!(member.may(&pb::LeaseKeepAliveRequest { id: 7 }), Err(DENIED));
    assert_eq!(member.may(&KeyRange::new(&"b".into(), &"c".into())), Ok(()));
}
