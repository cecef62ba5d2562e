//! An etcd to import from, an import to look at, and the requests that several tests send.

use super::*;
use mechi_core::store::checkpoint::Checkpoint;
use mechi_harness::command::Ran;
use mechi_harness::process::{http_get, start_all};
use mechi_proto::mechipb::{Predecessor, StateMeta};
use mechi_server::storage::disk::RealDisk;
use mechi_server::storage::recovery::folder::STORE_DIR;
use mechi_server::storage::store::SledStore;
use std::collections::BTreeMap;

/// Describes a member of etcd 3.7.5.
fn new_etcd(flags: &[&str]) -> Server {
    Server::newest(Kind::Etcd, &[&["--bcrypt-cost=4"], flags].concat())
}

/// Starts a cluster of one member of etcd 3.7.5.
pub(super) async fn start_etcd(flags: &[&str]) -> Server {
    let etcd = new_etcd(flags);
    restart(&etcd).await;
    commit(&etcd);
    etcd
}

/// Starts a cluster of one member of etcd 3.5.1.
pub(super) fn start_etcd_3_5() -> Server {
    let etcd = Server::start(Kind::Etcd, &["--bcrypt-cost=4"]).expect("etcd starts");
    commit(&etcd);
    etcd
}

/// Starts a cluster of three, with one key.
pub(super) async fn three_etcds() -> Vec<Server> {
    let members = Server::group(3, |_| new_etcd(&[]));
    start_all(&members).expect("etcd serves");
    members[0].client().await.put("k", "v").await.expect("puts");
    for etcd in &members {
        etcd.client().await.get("k").await.expect("reads");
        commit(etcd);
    }
    members
}

/// Starts etcd, and waits until it has applied its WAL and its cluster has a version.
pub(super) async fn restart(etcd: &Server) {
    answering(etcd).await;
    let version = || http_get(&etcd.endpoint(), "/version").expect("a version").1;
    wait::blocking("the cluster has a version", || version().contains(r#""etcdcluster":"3.7"#));
}

/// Makes etcd commit its bbolt transaction, which it otherwise does every 100 ms. Until its first commit, a member
/// serves with a database that names no member.
fn commit(etcd: &Server) {
    fs::remove_file(save(etcd)).expect("removed");
}

/// The segments of etcd's WAL, oldest first.
pub(super) fn segments(etcd: &Server) -> Vec<PathBuf> {
    files::named(&etcd.data_dir().join("member/wal"), ".wal")
}

/// etcd's database, as a kill would leave it now.
pub(super) fn database(etcd: &Server) -> Vec<u8> {
    etcd.freeze().expect("it runs");
    let database = fs::read(etcd.data_dir().join("member/snap/db")).expect("a database");
    etcd.thaw().expect("it runs");
    database
}

/// Kills etcd as if it had last written its database when that was `old`: all later requests are only in its WAL.
pub(super) fn kill_with(etcd: &Server, old: &[u8]) {
    etcd.must_kill();
    fs::write(etcd.data_dir().join("member/snap/db"), old).expect("written");
}

/// Starts a server, and waits until it answers; its health says nothing while an alarm is raised.
async fn answering(server: &Server) -> Client {
    server.spawn_only().expect("it starts");
    let attempt = || async move {
        let mut client = Client::connect(&server.endpoint()).await?;
        client.auth.auth_status(pb::AuthStatusRequest {}).await?;
        anyhow::Ok(client)
    };
    wait::within(SOON, attempt).await.expect("it answers")
}

/// One run of `mechi import`.
pub(super) struct Import {
    pub(super) ran: Ran,
    server: Server,
}

impl Import {
    /// Imports a source. Unless `flags` say otherwise, all imports are for the same single member.
    pub(super) fn of(source: &Path, flags: &[&str]) -> Self {
        let (server, mut import) = (Server::mechi(&[]), Command::new(oracle::mechi()));
        import.arg("import").arg(source).arg("--data-dir").arg(server.data_dir()).args(flags);
        Self { ran: command::output(&mut import), server }
    }

    #[track_caller]
    pub(super) fn assert_refused(&self, reason: &str) -> &Self {
        self.ran.fails_with(reason);
        assert!(!self.server.data_dir().exists(), "a refusal left a data directory");
        self
    }

    #[track_caller]
    pub(super) fn assert_done(&self, note: &str) -> &Self {
        assert!(self.ran.is_done && self.ran.said.contains(note), "no import with {note:?}: {}", self.ran.said);
        self
    }

    /// The new cluster's id.
    #[track_caller]
    pub(super) fn cluster(&self) -> String {
        self.assert_done(") of cluster ");
        self.ran.said.split(") of cluster ").nth(1).and_then(|rest| rest.split(' ').next()).expect("an id").to_owned()
    }

    /// The state in the new data directory.
    #[track_caller]
    pub(super) fn state(&self) -> StateMeta {
        self.assert_done("imported");
        let store = SledStore::new(RealDisk::new(self.server.data_dir()), STORE_DIR);
        Checkpoint::load(&store).expect("reads").expect("a checkpoint").meta
    }

    /// The one cluster that the new one has replaced.
    #[track_caller]
    pub(super) fn predecessor(&self) -> Predecessor {
        let state = self.state();
        assert_eq!((state.begins_at, state.predecessors.len()), (state.applied_index, 1));
        assert!(state.predecessors[0].is_imported);
        state.predecessors[0].clone()
    }

    /// The paths and contents of the new data directory's files.
    pub(super) fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        files::walk(&self.server.data_dir(), files::content)
    }

    /// Starts a member on the new data directory.
    pub(super) async fn serve(&self) -> Client {
        self.assert_done("imported");
        answering(&self.server).await
    }
}

pub(super) fn text(path: &Path) -> &str {
    path.to_str().expect("text")
}

/// Saves a snapshot beside a server's data directory.
pub(super) fn save(server: &Server) -> PathBuf {
    let path = server.home.join("saved.db");
    server.mechictl(&format!("snapshot save {}", text(&path))).ok();
    path
}

/// A request by the user of a token, if there is one.
pub(super) fn by<T>(token: &Option<String>, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.parse().expect("a token is text"));
    }
    request
}

pub(super) async fn log_in(client: &mut Client, name: &str, password: &str) -> Option<String> {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    client.auth.authenticate(request).await.ok().map(|done| done.into_inner().token)
}

pub(super) fn new_user(name: &str, password: &str) -> pb::AuthUserAddRequest {
    pb::AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() }
}

pub(super) fn alarm(kind: pb::AlarmType, is_raised: bool) -> pb::AlarmRequest {
    use pb::alarm_request::AlarmAction::{Activate, Deactivate};
    pb::AlarmRequest { action: if is_raised { Activate } else { Deactivate }.into(), member_id: 7, alarm: kind.into() }
}

pub(super) async fn set_alarm(client: &mut Client, kind: pb::AlarmType, is_raised: bool) {
    client.maintenance.alarm(alarm(kind, is_raised)).await.expect("an alarm");
}

/// Puts a key if it was last changed at `revision`, and reads it if not.
pub(super) fn guarded(key: &'static str, revision: i64, value: &str) -> pb::TxnRequest {
    use pb::request_op::Request::{RequestPut, RequestRange};
    let compare = pb::Compare {
        key: key.into(),
        target: pb::compare::CompareTarget::Mod.into(),
        target_union: Some(pb::compare::TargetUnion::ModRevision(revision)),
        ..Default::default()
    };
    let put = RequestPut(pb::PutRequest { key: key.into(), value: value.to_owned().into(), ..Default::default() });
    let get = RequestRange(pb::RangeRequest { key: key.into(), ..Default::default() });
    let only = |request| vec![pb::RequestOp { request: Some(request) }];
    pb::TxnRequest { compare: vec![compare], success: only(put), failure: only(get) }
}
