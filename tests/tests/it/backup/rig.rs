//! An etcd to import from, an import to look at, and the requests that several tests send.

use super::*;
use mechi_harness::oracle::etcd_3_7;
use mechi_proto::mechipb::{Predecessor, StateMeta};
use mechi_server::storage::disk::RealDisk;
use tempfile::TempDir;

/// How long a server may take until it answers, or until it ends.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(60);

/// A member of etcd 3.7.4.
pub(super) struct Etcd {
    pub(super) server: Server,
    _home: TempDir,
}

impl Etcd {
    /// Describes a member that does not run yet.
    pub(super) fn new(flags: &[&str]) -> Self {
        let home = tempfile::tempdir().expect("a folder");
        let mut server = Server::at(Kind::Etcd, home.path(), &[&["--bcrypt-cost=4"], flags].concat());
        server.program = Some(etcd_3_7("etcd"));
        Self { server, _home: home }
    }

    /// Starts a cluster of one.
    pub(super) async fn start(flags: &[&str]) -> Self {
        let etcd = Self::new(flags);
        etcd.restart().await;
        etcd.commit();
        etcd
    }

    /// Starts a cluster of one member of etcd 3.5.1.
    pub(super) fn start_3_5() -> Self {
        let mut etcd = Self::new(&[]);
        etcd.server.program = None;
        etcd.server.spawn().expect("etcd starts");
        etcd.commit();
        etcd
    }

    /// Starts a cluster of three, with one key.
    pub(super) async fn three() -> [Self; 3] {
        let mut members = [1, 2, 3].map(|number| {
            let mut etcd = Self::new(&[]);
            etcd.server.name = format!("m{number}");
            etcd
        });
        let cluster = initial_cluster(&members);
        for etcd in &mut members {
            etcd.server.initial_cluster = Some(cluster.clone());
            etcd.server.spawn_only().expect("etcd starts");
        }
        members.iter().for_each(|etcd| etcd.server.wait_ready().expect("etcd serves"));
        members[0].client().await.put("k", "v").await.expect("puts");
        for etcd in &members {
            etcd.client().await.get("k").await.expect("reads");
            etcd.commit();
        }
        members
    }

    /// Starts the process, and waits until it has applied its WAL and its cluster has a version.
    pub(super) async fn restart(&self) {
        self.server.spawn_only().expect("etcd starts");
        answering(&self.server).await;
        let deadline = Instant::now() + WAIT_MAX;
        let version = || mechi_harness::process::http_get(&self.server.endpoint(), "/version").expect("a version").1;
        while !version().contains(r#""etcdcluster":"3.7"#) {
            assert!(Instant::now() < deadline, "the cluster has no version:\n{}", self.server.log());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Makes it commit its bbolt transaction, which it otherwise does every 100 ms. Until its first commit, a member
    /// serves with a database that names no member.
    fn commit(&self) {
        fs::remove_file(save(&self.server)).expect("removed");
    }

    pub(super) async fn client(&self) -> Client {
        connect(&self.server).await
    }

    /// Runs etcdctl, which must succeed.
    pub(super) fn ctl(&self, words: &[&str]) -> String {
        ran(&etcd_3_7("etcdctl"), &[&["--endpoints", &self.server.endpoint()], words].concat())
    }

    pub(super) fn dir(&self) -> PathBuf {
        self.server.data_dir()
    }

    pub(super) fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.server.peer_port)
    }

    /// The segments of its WAL, oldest first.
    pub(super) fn segments(&self) -> Vec<PathBuf> {
        let files =
            fs::read_dir(self.dir().join("member/wal")).expect("a WAL").map(|file| file.expect("a file").path());
        let mut segments: Vec<_> = files.filter(|path| path.extension().is_some_and(|kind| kind == "wal")).collect();
        segments.sort();
        segments
    }

    /// Its database, as a kill would leave it now.
    pub(super) fn database(&self) -> Vec<u8> {
        self.server.freeze().expect("it runs");
        let database = fs::read(self.dir().join("member/snap/db")).expect("a database");
        self.server.thaw().expect("it runs");
        database
    }

    pub(super) fn kill(&self) {
        assert!(self.server.kill().expect("it ends"));
    }

    /// Kills it as if it had last written its database when that was `old`: all later requests are only in its WAL.
    pub(super) fn kill_with(&self, old: &[u8]) {
        self.kill();
        fs::write(self.dir().join("member/snap/db"), old).expect("written");
    }
}

pub(super) fn initial_cluster(members: &[Etcd]) -> String {
    members.iter().map(|etcd| format!("{}={}", etcd.server.name, etcd.peer_url())).collect::<Vec<_>>().join(",")
}

/// Waits until a server answers; its health says nothing while an alarm is raised.
async fn answering(server: &Server) -> Client {
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        if let Ok(mut client) = Client::connect(&server.endpoint()).await
            && client.auth.auth_status(pb::AuthStatusRequest {}).await.is_ok()
        {
            return client;
        }
        assert!(Instant::now() < deadline, "it does not answer:\n{}", server.log());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// One run of `mechi import`.
pub(super) struct Import {
    /// Its output and its errors.
    pub(super) said: String,
    is_done: bool,
    server: Server,
    _home: TempDir,
}

impl Import {
    /// Imports a source. Unless `flags` say otherwise, all imports are for the same single member.
    pub(super) fn of(source: &Path, flags: &[&str]) -> Self {
        let home = tempfile::tempdir().expect("a folder");
        let server = Server::at(Kind::Mechi, home.path(), &[]);
        let mut command = Command::new(oracle::mechi());
        let done = command.arg("import").arg(source).arg("--data-dir").arg(server.data_dir()).args(flags).output();
        let done = done.expect("it starts");
        let said = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
        Self { said, is_done: done.status.success(), server, _home: home }
    }

    #[track_caller]
    pub(super) fn assert_refused(&self, reason: &str) -> &Self {
        assert!(!self.is_done && self.said.contains(reason), "no refusal with {reason:?}: {}", self.said);
        assert!(!self.server.data_dir().exists(), "a refusal left a data directory");
        self
    }

    #[track_caller]
    pub(super) fn assert_done(&self, note: &str) -> &Self {
        assert!(self.is_done && self.said.contains(note), "no import with {note:?}: {}", self.said);
        self
    }

    /// The new cluster's id.
    #[track_caller]
    pub(super) fn cluster(&self) -> String {
        self.assert_done(") of cluster ");
        self.said.split(") of cluster ").nth(1).and_then(|rest| rest.split(' ').next()).expect("an id").to_owned()
    }

    /// The state in the new data directory.
    #[track_caller]
    pub(super) fn state(&self) -> StateMeta {
        self.assert_done("imported");
        let listed = mechi_core::snapshot::list(&RealDisk::new(self.server.data_dir()), "member/snap");
        listed.expect("snapshots").0.pop().expect("a snapshot").meta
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
    pub(super) fn files(&self) -> Vec<(PathBuf, Vec<u8>)> {
        files(&self.server.data_dir())
    }

    /// Starts a member on the new data directory.
    pub(super) async fn serve(&self) -> Client {
        self.assert_done("imported");
        self.server.spawn_only().expect("it starts");
        answering(&self.server).await
    }
}

/// The paths below a folder, with their contents.
pub(super) fn files(folder: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder") {
        let entry = entry.expect("an entry");
        let name = PathBuf::from(entry.file_name());
        match entry.path().is_dir() {
            true => found.extend(files(&entry.path()).into_iter().map(|(path, bytes)| (name.join(path), bytes))),
            false => found.push((name, fs::read(entry.path()).expect("a file"))),
        }
    }
    found.sort();
    found
}

pub(super) fn text(path: &Path) -> &str {
    path.to_str().expect("text")
}

/// Saves a snapshot beside a server's data directory.
pub(super) fn save(server: &Server) -> PathBuf {
    let path = server.home.join("saved.db");
    ran(&oracle::mechictl(), &["--endpoints", &server.endpoint(), "snapshot", "save", text(&path)]);
    path
}

/// The value of a key; `None` if it does not exist.
pub(super) async fn value(client: &mut Client, key: &'static str) -> Option<String> {
    let found = client.get(key).await.expect("reads").kvs.pop();
    found.map(|found| String::from_utf8_lossy(&found.value).into_owned())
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
