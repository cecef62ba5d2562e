//! Users, roles and tokens on real members.

mod remote;

use mechi_client::{Client, Config, Error, Kind as Why, Tls, WatchOptions};
use mechi_harness::certificates::Authority;
use mechi_harness::cluster::{Cluster, NO_ELECTIONS};
use mechi_harness::files;
use mechi_harness::fixtures::CALL_MAX;
use mechi_harness::process::{Kind, Server, start_all};
use mechi_harness::wait::until;
use mechi_proto::authpb::Permission;
use mechi_proto::authpb::permission::Type;
use mechi_proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};

const ROOT: &str = "a long secret of root";
const ANN: &str = "a long secret of ann";

fn config(endpoints: impl IntoIterator<Item = String>) -> Config {
    Config::new(endpoints.into_iter().collect::<Vec<_>>()).request_timeout(CALL_MAX)
}

async fn connect(endpoints: &[String], user: &str, password: &str) -> Client {
    let config = config(endpoints.iter().cloned()).credentials(user, password);
    Client::connect(config).await.expect("the password is right")
}

/// Enables authentication, and connects as root.
async fn set_up(endpoints: &[String]) -> Client {
    let client = Client::connect(config(endpoints.iter().cloned())).await.expect("it answers");
    add_users(&client).await;
    connect(endpoints, "root", ROOT).await
}

/// Adds root and ann, lets ann read and write `ann/*`, and enables authentication.
async fn add_users(client: &Client) {
    client.user_add("root".into(), Some(ROOT.into())).await.expect("adds");
    client.user_grant_role("root".into(), "root".into()).await.expect("grants");
    client.user_add("ann".into(), Some(ANN.into())).await.expect("adds");
    client.role_add("ann".into()).await.expect("adds");
    client.role_grant_permission("ann".into(), permission("ann/", "ann0")).await.expect("grants");
    client.user_grant_role("ann".into(), "ann".into()).await.expect("grants");
    client.auth_enable().await.expect("enables");
}

fn permission(key: &str, end: &str) -> Permission {
    let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
    Permission { perm_type: Type::Readwrite.into(), key, range_end }
}

async fn channel(endpoint: &str) -> Channel {
    Endpoint::from_shared(format!("http://{endpoint}")).expect("a URL").connect().await.expect("it answers")
}

async fn token(endpoint: &str, name: &str, password: &str) -> Result<String, tonic::Status> {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    Ok(AuthClient::new(channel(endpoint).await).authenticate(request).await?.into_inner().token)
}

/// Puts a key of ann's with a token.
async fn put(endpoint: &str, header: &'static str, token: &str) -> Result<(), tonic::Status> {
    let mut request = Request::new(pb::PutRequest { key: "ann/k".into(), ..Default::default() });
    request.metadata_mut().insert(header, token.parse().expect("a token is a header"));
    KvClient::new(channel(endpoint).await).put(request).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_is_valid_at_every_member_and_users_survive_restarts() {
    let cluster = Cluster::start(Kind::Mechi, 3, &NO_ELECTIONS).expect("three members start");
    let endpoints: Vec<String> = cluster.members.iter().map(Server::endpoint).collect();
    let root = set_up(&endpoints).await;
    // Without a pause: the other members may not have applied the grant yet.
    for round in 0..10 {
        let token = token(&endpoints[round % 3], "ann", ANN).await.expect("logs in");
        for endpoint in &endpoints {
            put(endpoint, "token", &token).await.expect("every member knows it");
        }
    }
    cluster.stop_all().expect("they stop");
    start_all(&cluster.members).expect("they serve");
    let ann = connect(&endpoints, "ann", ANN).await;
    ann.put("ann/k", "v").await.expect("her key");
    assert_eq!(ann.put("other", "v").await.expect_err("not hers").kind(), Why::PermissionDenied);
    let plain = Client::connect(config(endpoints.clone())).await.expect("it answers");
    assert_eq!(plain.get("ann/k").await.expect_err("nobody").kind(), Why::UserEmpty);
    let status = root.auth_status().await.expect("answers");
    assert!(status.enabled && status.auth_revision > 1, "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_with_an_unknown_token_ends_at_its_deadline_without_a_quorum() {
    let cluster = Cluster::start(Kind::Mechi, 2, &NO_ELECTIONS).expect("two members start");
    let endpoint = cluster.members[0].endpoint();
    set_up(std::slice::from_ref(&endpoint)).await;
    cluster.members[1].must_kill();
    // tonic's client would end the call by itself.
    let socket = tokio::net::TcpStream::connect(&endpoint).await.expect("connects");
    let (mut client, connection) = h2::client::handshake(socket).await.expect("speaks HTTP/2");
    tokio::spawn(connection);
    let request = http::Request::post("http://localhost/etcdserverpb.KV/Range")
        .header("content-type", "application/grpc")
        .header("grpc-timeout", "500m")
        .header("token", "abcdefghijklmnop.999999999");
    let (response, mut body) = client.send_request(request.body(()).expect("a request"), false).expect("sends");
    body.send_data(vec![0; 5].into(), true).expect("sends an empty message");
    let status = tonic::Status::from_header_map(response.await.expect("answers").headers()).expect("a status");
    assert_eq!(status.code(), Code::DeadlineExceeded, "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_ends_with_its_password_and_with_its_time() {
    let mut server = Server::mechi(&[]).started();
    let endpoint = server.endpoint();
    let root = set_up(std::slice::from_ref(&endpoint)).await;
    let first = token(&endpoint, "ann", ANN).await.expect("logs in");
    for header in ["token", "authorization"] {
        put(&endpoint, header, &first).await.expect("knows it");
    }
    put(&endpoint, "authorization", &format!("Bearer {first}")).await.expect("knows it");
    root.user_change_password("ann".into(), "new".into()).await.expect("changes");
    let refused = put(&endpoint, "token", &first).await.expect_err("is void");
    assert_eq!((refused.code(), refused.message()), (Code::Unauthenticated, "etcdserver: invalid auth token"));
    let refused = token(&endpoint, "ann", ANN).await.expect_err("the old password");
    let wrong = "etcdserver: authentication failed, invalid user ID or password";
    assert_eq!((refused.code(), refused.message()), (Code::InvalidArgument, wrong));

    // The steps above could outlast a short TTL on a busy machine.
    server.flags.push("--auth-token-ttl=2".into());
    server.restart();
    let second = until("a token that is used in time", async || {
        let second = token(&endpoint, "ann", "new").await.expect("logs in");
        put(&endpoint, "token", &second).await.map(|_| second)
    })
    .await;
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    assert_eq!(put(&endpoint, "token", &second).await.expect_err("has expired").code(), Code::Unauthenticated);
    // A random part that was never granted, at an index that does not exist yet.
    let invented = put(&endpoint, "token", "abcdefghijklmnop.999999999").await.expect_err("invented");
    assert_eq!(invented.code(), Code::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_when_its_permission_is_revoked() {
    let server = Server::mechi(&NO_ELECTIONS).started();
    let endpoints = [server.endpoint()];
    let root = set_up(&endpoints).await;
    let ann = connect(&endpoints, "ann", ANN).await;
    let mut watch = ann.watch(WatchOptions::prefix("ann/")).await.expect("her keys");
    root.put("ann/1", "v").await.expect("writes");
    assert_eq!(watch.next().await.expect("goes on").expect("no error").events().len(), 1);
    root.user_revoke_role("ann".into(), "ann".into()).await.expect("revokes");
    root.put("ann/2", "v").await.expect("writes");
    let ended = watch.next().await.expect("tells why");
    assert!(
        matches!(&ended, Err(Error::WatchCanceled { reason }) if reason.contains("permission denied")),
        "{ended:?}"
    );
}

/// A key for tests, in the server's sources.
fn key(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../server/src/auth/jwt/keys").join(name)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signed_token_is_valid_until_permissions_change() {
    let flag = format!(
        "--auth-token=jwt,sign-method=RS256,pub-key={},priv-key={}",
        key("rsa.pub").display(),
        key("rsa.key").display()
    );
    let server = Server::mechi(&[&flag]).started();
    let endpoint = server.endpoint();
    let root = set_up(std::slice::from_ref(&endpoint)).await;
    let signed = token(&endpoint, "ann", ANN).await.expect("logs in");
    assert_eq!(signed.split('.').count(), 3, "header, claims and signature");
    put(&endpoint, "token", &signed).await.expect("verifies");
    put(&endpoint, "token", &signed).await.expect("knows it");
    // It needs no table, so a restart changes nothing.
    server.stop().expect("stops");
    server.spawn().expect("starts");
    put(&endpoint, "token", &signed).await.expect("verifies");
    root.role_add("another".into()).await.expect("the client renews its token");
    let old = put(&endpoint, "token", &signed).await.expect_err("is old");
    assert_eq!(old.message(), "etcdserver: revision of auth store is old");
    let (message, _) = signed.rsplit_once('.').expect("it has three parts");
    let forged = put(&endpoint, "token", &format!("{message}.AAAA")).await.expect_err("is not signed");
    assert_eq!(forged.code(), Code::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signed_token_from_before_a_new_password_cannot_read_its_own_user() {
    let flag = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key("ed25519.key").display());
    let server = Server::mechi(&[&flag, "--bcrypt-cost=4"]).started();
    let endpoint = server.endpoint();
    let root = set_up(std::slice::from_ref(&endpoint)).await;
    let read = async |token: &str| {
        let mut request = Request::new(pb::AuthUserGetRequest { name: "ann".into() });
        request.metadata_mut().insert("token", token.parse().expect("a token is a header"));
        let answer = AuthClient::new(channel(&endpoint).await).user_get(request).await;
        answer.map(drop).map_err(|status| status.message().to_owned())
    };
    let old = Err("etcdserver: revision of auth store is old".to_owned());
    let first = token(&endpoint, "ann", ANN).await.expect("logs in");
    assert_eq!(read(&first).await, Ok(()));
    root.user_change_password("ann".into(), "new".into()).await.expect("changes");
    assert_eq!(read(&first).await, old);
    let second = token(&endpoint, "ann", "new").await.expect("logs in");
    assert_eq!(read(&second).await, Ok(()));
    root.user_delete("ann".into()).await.expect("deletes");
    root.user_add("ann".into(), Some("another".into())).await.expect("adds");
    assert_eq!(read(&second).await, old, "another user of this name");
}

/// CVE-2021-28235 and the credentials in plain text that an audit found in etcd's log.
#[tokio::test(flavor = "multi_thread")]
async fn neither_files_nor_log_lines_hold_a_password_or_a_token() {
    let flags = ["--log-level=debug", "--warning-unary-request-duration=1ns"];
    let server = Server::mechi(&flags).started();
    let endpoint = server.endpoint();
    let root = set_up(std::slice::from_ref(&endpoint)).await;
    let token = token(&endpoint, "ann", ANN).await.expect("logs in");
    put(&endpoint, "authorization", &format!("Bearer {token}")).await.expect("knows it");
    let refused = self::token(&endpoint, "nobody", "a wrong secret").await.expect_err("no such user");
    assert_eq!(refused.code(), Code::InvalidArgument);
    root.user_change_password("ann".into(), "a third secret".into()).await.expect("changes");
    server.log_with("UserChangePassword");
    server.stop().expect("stops");
    let (random, _) = token.split_once('.').expect("its random part");
    let secrets = [ROOT, ANN, "a third secret", "a wrong secret", random];
    // The log is beside the data directory.
    let all = files::walk(&server.home, files::content);
    assert!(all.len() > 8, "{:?}", all.keys());
    for (file, bytes) in &all {
        let text = String::from_utf8_lossy(bytes);
        assert_eq!(secrets.iter().find(|secret| text.contains(**secret)), None, "{}", file.display());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_refusal_at_the_bound_of_users_and_roles_names_that_bound() {
    let server = Server::mechi(&[]).started();
    let mut auth = AuthClient::new(channel(&server.endpoint()).await);
    let role = pb::AuthRoleAddRequest { name: "large".into() };
    until("the role is added", async || auth.role_add(role.clone()).await).await;

    let mut refusals = Vec::new();
    for byte in 1..=20 {
        let perm = Some(Permission { key: vec![byte; 1 << 20].into(), ..Permission::default() });
        let granted = auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name: "large".into(), perm });
        refusals.extend(granted.await.err());
    }
    let refusal = refusals.first().expect("20 MiB do not fit");
    assert_eq!(refusal.code(), Code::ResourceExhausted);
    assert!(refusal.message().starts_with("users and roles would exceed their limit of 16 MiB"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hundred_logins_at_once_are_all_served() {
    let server = Server::mechi(&["--bcrypt-cost=8"]).started();
    set_up(&[server.endpoint()]).await;
    let mut logins = JoinSet::new();
    for endpoint in std::iter::repeat_n(server.endpoint(), 100) {
        logins.spawn(async move { token(&endpoint, "ann", ANN).await });
    }
    let refused: Vec<_> = logins.join_all().await.into_iter().filter_map(Result::err).collect();
    assert!(refused.is_empty(), "{} are refused: {}", refused.len(), refused[0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_and_a_write_overtake_a_crowd_of_wrong_logins() {
    const CROWD: usize = 300;
    let server = Server::mechi(&NO_ELECTIONS).started();
    let endpoint = server.endpoint();
    let root = set_up(std::slice::from_ref(&endpoint)).await;
    let shared = channel(&endpoint).await;
    for (name, has_one_connection) in [("root", true), ("root", false), ("ann", false)] {
        let mut crowd = JoinSet::new();
        for _ in 0..CROWD {
            let mut client =
                AuthClient::new(if has_one_connection { shared.clone() } else { channel(&endpoint).await });
            let request = pb::AuthenticateRequest { name: name.into(), password: "wrong".into() };
            crowd.spawn(async move { client.authenticate(request).await.expect_err("is wrong") });
        }
        let mut answers = vec![crowd.join_next().await.expect("one is answered")];
        token(&endpoint, "root", ROOT).await.expect("logs in");
        root.put("k", "v").await.expect("writes");
        answers.extend(std::iter::from_fn(|| crowd.try_join_next()));
        assert!(answers.len() < CROWD * 2 / 3, "root has waited for {} logins of {name}", answers.len());
        for answer in answers {
            assert_eq!(
                answer.expect("ends").message(),
                "etcdserver: authentication failed, invalid user ID or password"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_names_its_user() {
    let (authority, mut server) = (Authority::new("ca"), Server::mechi(&["--client-cert-auth"]));
    server.certify(&authority, &["127.0.0.1"]);
    server.spawn().expect("it serves");
    let connect = async |name: &str| {
        let me = authority.issue(name, &[]);
        let tls = Tls::ca(authority.pem()).identity(me.certificate.clone(), me.key.clone());
        Client::connect(config([server.client_url()]).tls(tls)).await.expect("its certificate is valid")
    };
    let root = connect("root").await;
    add_users(&root).await;
    root.put("other", "v").await.expect("root may write everything");
    let ann = connect("ann").await;
    ann.put("ann/k", "v").await.expect("her key");
    assert_eq!(ann.get("other").await.expect_err("not hers").kind(), Why::PermissionDenied);
    assert_eq!(connect("eve").await.get("ann/k").await.expect_err("no user").kind(), Why::PermissionDenied);
}
