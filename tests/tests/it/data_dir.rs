//! Which data directories a member accepts. It refuses others with the reason and changes nothing in them.

use mechi_harness::client::Client;
use mechi_harness::cluster::Cluster;
use mechi_harness::process::{Kind, Server};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a refused start may take.
const REFUSED_MAX: Duration = Duration::from_secs(30);

/// Mode, owner and content of `dir` and everything in it.
fn contents(dir: &Path) -> BTreeMap<PathBuf, (u32, u32, Vec<u8>)> {
    let found = fs::metadata(dir).expect("it is there");
    let bytes = if found.is_dir() { Vec::new() } else { fs::read(dir).expect("readable") };
    let mut all = BTreeMap::from([(dir.to_owned(), (found.mode(), found.uid(), bytes))]);
    if found.is_dir() {
        for entry in fs::read_dir(dir).expect("readable") {
            all.extend(contents(&entry.expect("readable").path()));
        }
    }
    all
}

/// Starts `server`, which must refuse with `sentence` and leave its data directory unchanged.
fn assert_refused(server: &mut Server, sentence: &str) {
    let before = contents(&server.data_dir());
    server.spawn_only().expect("the program starts");
    let status = server.wait_exit(REFUSED_MAX).unwrap_or_else(|error| panic!("{error}; log:\n{}", server.log()));
    let log = server.log();
    assert!(!status.success(), "the start succeeded; log:\n{log}");
    assert!(log.contains(sentence), "{sentence:?} is not in the log:\n{log}");
    assert!(!log.contains("panicked"), "{log}");
    let after = contents(&server.data_dir());
    let changed: Vec<_> =
        before.keys().chain(after.keys()).filter(|path| before.get(*path) != after.get(*path)).collect();
    assert!(changed.is_empty(), "{sentence:?}: these changed: {changed:?}");
}

/// A server that has stored `key` = `value` and was stopped.
async fn stopped(kind: Kind) -> Server {
    let server = Server::start(kind, &[]).expect("it starts");
    Client::connect(&server.endpoint()).await.expect("answers").put("key", "value").await.expect("puts");
    assert!(server.stop().expect("stops").success() || kind == Kind::Etcd, "log:\n{}", server.log());
    server
}

/// Starts the server and reads what [`stopped`] stored.
async fn assert_serves(server: &mut Server) {
    server.spawn().expect("it starts");
    let found = Client::connect(&server.endpoint()).await.expect("answers").get("key").await.expect("reads");
    assert_eq!(found.kvs.first().map(|kv| &kv.value[..]), Some(&b"value"[..]));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directory_of_another_member_is_refused() {
    let mut cluster = Cluster::start(Kind::Mechi, 3, &[]).expect("they start");
    let mut client = Client::connect(&cluster.members[0].endpoint()).await.expect("answers");
    // More than one write: each entry tells a member that those before it are committed, including the members' names.
    for _ in 0..3 {
        client.put("key", "value").await.expect("puts");
    }
    (0..3).for_each(|n| assert!(cluster.kill(n).expect("ends")));
    // As if a volume were mounted at the wrong member, which would then vote in another member's name.
    let (first, second) = (cluster.members[0].data_dir(), cluster.members[1].data_dir());
    let aside = cluster.home().join("aside");
    fs::rename(&second, &aside).expect("moves");
    fs::rename(&first, &second).expect("moves");
    let peer_url = cluster.members[1].advertised_peer_url.clone().expect("it has a proxy");
    assert_refused(&mut cluster.members[1], &format!("--initial-advertise-peer-urls={peer_url} belongs to member"));
    fs::rename(&second, &first).expect("moves back");
    fs::rename(&aside, &second).expect("moves back");
    // Another name is enough; it is read from the log.
    cluster.members[0].name = "m2".into();
    cluster.members[0].spawn_only().expect("the program starts");
    let status = cluster.members[0].wait_exit(REFUSED_MAX).expect("it ends");
    let log = cluster.members[0].log();
    assert!(!status.success() && log.contains("--name=m2 belongs to member"), "{log}");
    cluster.members[0].name = "m1".into();
    (0..3).for_each(|n| cluster.spawn_only(n).expect("it starts"));
    for member in &mut cluster.members {
        member.wait_ready().expect("with its own data it serves");
        let found = Client::connect(&member.endpoint()).await.expect("answers").get("key").await.expect("reads");
        assert_eq!(found.kvs[0].value, "value");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_is_private_in_a_directory_of_any_mode_and_owner() {
    let mut server = stopped(Kind::Mechi).await;
    let data = server.data_dir();
    // A mounted volume contains files of its file system, and may belong to a group.
    fs::create_dir(data.join("lost+found")).expect("ours");
    for (of_data, of_member) in [(0o755, 0o755), (0o2775, 0o2770), (0o777, 0o777)] {
        fs::set_permissions(&data, fs::Permissions::from_mode(of_data)).expect("ours");
        fs::set_permissions(data.join("member"), fs::Permissions::from_mode(of_member)).expect("ours");
        assert_serves(&mut server).await;
        let mode = |path: &Path| fs::metadata(path).expect("there").mode();
        assert_eq!((mode(&data) & 0o7777, mode(&data.join("member")) & 0o777), (of_data, 0o700));
        server.kill().expect("runs");
    }
    if fs::metadata(&data).expect("there").uid() == 0 {
        // Only root can change the owner.
        std::os::unix::fs::chown(&data, Some(12_345), Some(12_345)).expect("root may");
        assert_serves(&mut server).await;
    }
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
    let mut server = Server::at(Kind::Mechi, home.path(), &[]);
    for (n, path) in paths.iter().enumerate() {
        server.flags = vec![format!("--data-dir={path}")];
        server.spawn().expect("it starts");
        let mut client = Client::connect(&server.endpoint()).await.expect("answers");
        assert_eq!(client.put("key", path.clone()).await.expect("puts"), n as i64 + 2, "{path} is the same directory");
        assert!(server.stop().expect("stops").success());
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
    let home = tempfile::tempdir().expect("a folder");
    let mut server = Server::at(Kind::Mechi, home.path(), &[]);
    let data = server.data_dir();
    let shown = format!("data directory {}: ", data.display());
    fs::create_dir(&data).expect("ours");
    for (mount, cause) in
        [(READ_ONLY, "Read-only file system"), ("mount -t tmpfs -o size=64k none \"$0\"", "No space left on device")]
    {
        server.wrapper = mounted(&data, mount);
        assert_refused(&mut server, cause);
        assert!(server.log().contains(&shown), "{}", server.log());
    }
    server.wrapper.clear();
    fs::set_permissions(&data, fs::Permissions::from_mode(0o500)).expect("ours");
    if fs::metadata(&data).expect("there").uid() == 0 {
        // Root ignores permissions, except without this capability.
        let right = "-dac_override,-dac_read_search";
        server.wrapper =
            ["setpriv", &format!("--bounding-set={right}"), &format!("--inh-caps={right}")].map(str::to_owned).into();
    }
    assert_refused(&mut server, "Permission denied");
    assert!(server.log().contains(&shown), "{}", server.log());

    // The same with data in it.
    fs::set_permissions(&data, fs::Permissions::from_mode(0o700)).expect("ours");
    server.wrapper.clear();
    server.spawn().expect("it starts");
    Client::connect(&server.endpoint()).await.expect("answers").put("key", "value").await.expect("puts");
    assert!(server.stop().expect("stops").success());
    server.wrapper = mounted(&data, READ_ONLY);
    assert_refused(&mut server, "Read-only file system");
    assert!(server.log().contains(&shown), "{}", server.log());
    server.wrapper.clear();
    assert_serves(&mut server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_process_on_the_same_data_is_refused() {
    let first = Server::start(Kind::Mechi, &[]).expect("it starts");
    let mut client = Client::connect(&first.endpoint()).await.expect("answers");
    client.put("key", "value").await.expect("puts");
    let home = tempfile::tempdir().expect("a folder");
    std::os::unix::fs::symlink(first.data_dir(), home.path().join("data")).expect("a link");
    let second = Server::at(Kind::Mechi, home.path(), &[]);
    second.spawn_only().expect("the program starts");
    assert!(!second.wait_exit(REFUSED_MAX).expect("it ends").success());
    assert!(second.log().contains("is in use by another process"), "{}", second.log());
    client.put("key", "again").await.expect("the first one still serves");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_incomplete_data_directory_is_refused() {
    let mut server = stopped(Kind::Mechi).await;
    let member = server.data_dir().join("member");
    for (part, sentence) in [("identity", "the file member/identity is missing"), ("wal", "is missing")] {
        let aside = server.home.join(part);
        fs::rename(member.join(part), &aside).expect("moves");
        assert_refused(&mut server, sentence);
        fs::rename(&aside, member.join(part)).expect("moves back");
    }
    // A member with a damaged identity must not take a new one.
    let mut identity = fs::read(member.join("identity")).expect("readable");
    identity[20] ^= 1;
    fs::write(member.join("identity"), &identity).expect("writable");
    assert_refused(&mut server, "damaged, or not an identity file");
    identity[20] ^= 1;
    fs::write(member.join("identity"), &identity).expect("writable");
    assert_serves(&mut server).await;
}

#[test]
fn a_file_as_data_directory_is_refused() {
    let home = tempfile::tempdir().expect("a folder");
    fs::write(home.path().join("data"), "not a directory").expect("writable");
    let mut server = Server::at(Kind::Mechi, home.path(), &[]);
    assert_refused(&mut server, "is not a directory");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_successor_of_a_first_member_at_its_url_starts_from_an_older_snapshot_and_restarts() {
    let cluster = Cluster::start(Kind::Mechi, 3, &["--snapshot-log-bytes=1MiB"]).expect("they start");
    mechi_harness::fill::churn(&cluster.members[0].endpoint(), 4, 1).await;
    cluster.kill(2).expect("ends");
    fs::remove_dir_all(cluster.data_dir(2)).expect("ours");
    cluster.replace(2).await.expect("the others accept it");
    cluster.spawn(2).expect("it joins");
    cluster.kill(2).expect("ends");
    cluster.spawn(2).expect("it starts again");
    let mut client = Client::connect(&cluster.members[2].endpoint()).await.expect("answers");
    assert_eq!(client.get("churn/00").await.expect("reads").count, 1);
}
