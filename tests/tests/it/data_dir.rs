//! Which data directories a member accepts. It refuses others with the reason and changes nothing in them.

use mechi_harness::cluster::Cluster;
use mechi_harness::process::{Kind, Server, start_all};
use mechi_harness::wait::until;
use mechi_harness::{files, oracle};
use std::fs::{self, Metadata};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// Starts `server`, which must refuse with `sentence` and leave its data directory unchanged.
fn assert_refused(server: &Server, sentence: &str) {
    let describe = |path: &Path, found: &Metadata| (found.mode(), found.uid(), files::content(path, found));
    let contents = |data: &Path| {
        let mut all = files::walk(data, describe);
        all.insert(".".into(), describe(data, &fs::metadata(data).expect("it is there")));
        all
    };
    let before = contents(&server.data_dir());
    server.refuses(sentence);
    let after = contents(&server.data_dir());
    let changed: Vec<_> =
        before.keys().chain(after.keys()).filter(|path| before.get(*path) != after.get(*path)).collect();
    assert!(changed.is_empty(), "{sentence:?}: these changed: {changed:?}");
}

/// A server that has stored `key` = `value` and was stopped.
async fn stopped() -> Server {
    let (server, mut client) = Server::mechi(&[]).connected().await;
    client.put("key", "value").await.expect("puts");
    server.must_stop();
    server
}

/// Starts the server and reads what [`stopped`] stored.
async fn assert_serves(server: &Server) {
    server.spawn().expect("it starts");
    assert_eq!(server.client().await.value("key").await.as_deref(), Some("value"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directory_of_another_member_is_refused() {
    let mut cluster = Cluster::start(Kind::Mechi, 3, &[]).expect("they start");
    let mut client = cluster.members[0].client().await;
    // More than one write: each entry tells a member that those before it are committed, including the members' names.
    for _ in 0..3 {
        until("a put", async || client.put("key", "value").await).await;
    }
    cluster.members.iter().for_each(Server::must_kill);
    // As if a volume were mounted at the wrong member, which would then vote in another member's name.
    let (first, second) = (cluster.members[0].data_dir(), cluster.members[1].data_dir());
    let aside = cluster.home().join("aside");
    fs::rename(&second, &aside).expect("moves");
    fs::rename(&first, &second).expect("moves");
    let peer_url = cluster.members[1].peer_url();
    assert_refused(&cluster.members[1], &format!("--initial-advertise-peer-urls={peer_url} belongs to member"));
    fs::rename(&second, &first).expect("moves back");
    fs::rename(&aside, &second).expect("moves back");
    // Another name is enough; it is read from the log.
    cluster.members[0].name = "m2".into();
    cluster.members[0].refuses("--name=m2 belongs to member");
    cluster.members[0].name = "m1".into();
    start_all(&cluster.members).expect("with their own data they serve");
    for member in &cluster.members {
        assert_eq!(member.client().await.value("key").await.as_deref(), Some("value"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_is_private_in_a_directory_of_any_mode_and_owner() {
    let server = stopped().await;
    let data = server.data_dir();
    // A mounted volume contains files of its file system, and may belong to a group.
    fs::create_dir(data.join("lost+found")).expect("ours");
    for (of_data, of_member) in [(0o755, 0o755), (0o2775, 0o2770), (0o777, 0o777)] {
        fs::set_permissions(&data, fs::Permissions::from_mode(of_data)).expect("ours");
        fs::set_permissions(data.join("member"), fs::Permissions::from_mode(of_member)).expect("ours");
        assert_serves(&server).await;
        let mode = |path: &Path| fs::metadata(path).expect("there").mode();
        assert_eq!((mode(&data) & 0o7777, mode(&data.join("member")) & 0o777), (of_data, 0o700));
        server.must_kill();
    }
    if fs::metadata(&data).expect("there").uid() != 0 {
        return oracle::skip("only root can change the owner of a directory");
    }
    std::os::unix::fs::chown(&data, Some(12_345), Some(12_345)).expect("root may");
    assert_serves(&server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_may_be_a_link_or_relative_and_is_created() {
    let home = tempfile::tempdir().expect("a folder");
    let deep = home.path().join("not/there/yet");
    std::os::unix::fs::symlink(home.path().join("not"), home.path().join("link")).expect("a link");
    let here = std::env::current_dir().expect("a folder");
    let up = "../".repeat(here.components().count() - 1);
    let relative = format!("{up}{}", deep.strip_prefix("/").expect("absolute").display());
    let paths = [
        deep.display().to_string(),
        format!("{}//", deep.display()),
        home.path().join("link/there/yet").display().to_string(),
        relative,
    ];
    let mut server = Server::mechi(&[]);
    for (n, path) in paths.iter().enumerate() {
        server.flags = vec![format!("--data-dir={path}")];
        server.spawn().expect("it starts");
        let mut client = server.client().await;
        assert_eq!(client.put("key", path.clone()).await.expect("puts"), n as i64 + 2, "{path} is the same directory");
        server.must_stop();
    }
    assert_eq!(fs::metadata(home.path().join("not")).expect("there").mode() & 0o777, 0o700);
}

/// A shell command that runs the server in its own mount namespace after `mount`, which gets the data directory as
/// `$0`.
fn mounted(data: &Path, mount: &str) -> Vec<String> {
    let script = format!("{mount} && exec \"$@\"");
    let data = data.display().to_string();
    ["unshare", "--map-root-user", "--mount", "sh", "-c", &script, &data].map(str::to_owned).into()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unwritable_directory_ends_the_start_with_the_cause() {
    const READ_ONLY: &str = "mount --bind \"$0\" \"$0\" && mount -o remount,bind,ro \"$0\"";
    let mut server = Server::mechi(&[]);
    let data = server.data_dir();
    let shown = format!("data directory {}: ", data.display());
    fs::create_dir(&data).expect("ours");
    for (mount, cause) in
        [(READ_ONLY, "Read-only file system"), ("mount -t tmpfs -o size=64k none \"$0\"", "No space left on device")]
    {
        server.wrapper = mounted(&data, mount);
        assert_refused(&server, cause);
        assert!(server.log().contains(&shown));
    }
    server.wrapper.clear();
    fs::set_permissions(&data, fs::Permissions::from_mode(0o500)).expect("ours");
    if fs::metadata(&data).expect("there").uid() == 0 {
        // Root ignores permissions, except without this capability.
        let right = "-dac_override,-dac_read_search";
        server.wrapper =
            ["setpriv", &format!("--bounding-set={right}"), &format!("--inh-caps={right}")].map(str::to_owned).into();
    }
    assert_refused(&server, "Permission denied");
    assert!(server.log().contains(&shown));

    // The same with data in it.
    fs::set_permissions(&data, fs::Permissions::from_mode(0o700)).expect("ours");
    server.wrapper.clear();
    server.spawn().expect("it starts");
    server.client().await.put("key", "value").await.expect("puts");
    server.must_stop();
    server.wrapper = mounted(&data, READ_ONLY);
    assert_refused(&server, "Read-only file system");
    assert!(server.log().contains(&shown));
    server.wrapper.clear();
    assert_serves(&server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_process_on_the_same_data_is_refused() {
    let (first, mut client) = Server::mechi(&[]).connected().await;
    client.put("key", "value").await.expect("puts");
    let second = Server::mechi(&[]);
    std::os::unix::fs::symlink(first.data_dir(), second.data_dir()).expect("a link");
    second.refuses("is in use by another process");
    client.put("key", "again").await.expect("the first one still serves");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_incomplete_data_directory_is_refused() {
    let server = stopped().await;
    let member = server.data_dir().join("member");
    for (part, sentence) in [("identity", "the file member/identity is missing"), ("wal", "is missing")] {
        let aside = server.home.join(part);
        fs::rename(member.join(part), &aside).expect("moves");
        assert_refused(&server, sentence);
        fs::rename(&aside, member.join(part)).expect("moves back");
    }
    // A member with a damaged identity must not take a new one.
    files::flip(&member.join("identity"), 20);
    assert_refused(&server, "damaged, or not an identity file");
    files::flip(&member.join("identity"), 20);
    assert_serves(&server).await;
}

#[test]
fn a_file_as_data_directory_is_refused() {
    let server = Server::mechi(&[]);
    fs::write(server.data_dir(), "not a directory").expect("writable");
    assert_refused(&server, "is not a directory");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_successor_of_a_first_member_at_its_url_starts_from_an_older_snapshot_and_restarts() {
    let cluster = Cluster::start(Kind::Mechi, 3, &["--snapshot-log-bytes=1MiB"]).expect("they start");
    mechi_harness::fill::churn(&cluster.members[0].endpoint(), 4, 1).await;
    cluster.members[2].must_kill();
    fs::remove_dir_all(cluster.data_dir(2)).expect("ours");
    cluster.replace(2).await.expect("the others accept it");
    cluster.spawn(2).expect("it joins");
    cluster.members[2].restart();
    let mut client = cluster.members[2].client().await;
    assert_eq!(client.get("churn/00").await.expect("reads").count, 1);
}
