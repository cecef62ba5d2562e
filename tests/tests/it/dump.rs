//! `mechi dump` prints the content of a stopped member's files, also of damaged ones, and changes nothing.

use mechi_client::{Compare, Put, Txn};
use mechi_harness::command::{self, Ran};
use mechi_harness::files;
use mechi_harness::fixtures::{client, served};
use mechi_harness::process::{Kind, Server};
use serde_json::Value;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

fn dump(server: &Server, flags: &str) -> Ran {
    command::mechi(&format!("dump --data-dir={} {flags}", server.data_dir().display()))
}

/// The records of one kind in a JSON dump.
fn facts(dumped: &Ran, kind: &str) -> Vec<Value> {
    let all = dumped.out.lines().map(|line| serde_json::from_str::<Value>(line).expect("each line is an object"));
    all.filter(|fact| fact["kind"] == kind).collect()
}

/// Content and modification times of every file in a directory.
fn state(folder: &Path) -> BTreeMap<PathBuf, (Vec<u8>, SystemTime, u64)> {
    files::walk(folder, |path, about| (files::content(path, about), about.modified().expect("is known"), about.ino()))
}

/// A running member with entries of many kinds in its log.
async fn filled() -> Server {
    let (server, client) = served(Kind::Mechi).await;
    client.lease_grant(600, 0xabc).await.expect("grants");
    client.put_with(Put::new("a\n", "with a lease").lease(0xabc)).await.expect("writes");
    client.put("large", vec![b'x'; 100_000]).await.expect("writes");
    client.put("b", "1").await.expect("writes");
    client.put("b", "2").await.expect("writes");
    let txn = Txn::new().when(Compare::version("b").equal(2)).and_then(Put::new("c", "1")).or_else(Put::new("d", "1"));
    client.txn(txn).await.expect("runs");
    client.put("gone", "1").await.expect("writes");
    client.delete("gone").await.expect("deletes");
    client.compact(3).await.expect("compacts");
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_shows_a_member_without_changing_it() {
    let server = filled().await;
    server.must_stop();
    let before = state(&server.data_dir());
    let shown = dump(&server, "--values -w json --keys");
    assert_eq!((shown.code, shown.err.as_str()), (Some(0), ""), "{}", shown.out);
    assert!(state(&server.data_dir()) == before, "a dump changes nothing");

    let log = facts(&shown, "log").remove(0);
    assert_eq!((&log["verdict"], &log["boots"]), (&"whole".into(), &1.into()), "{log}");
    assert!(log["closed_cleanly_at"].is_u64(), "{log}");
    let does: Vec<_> =
        facts(&shown, "command").iter().map(|fact| fact["does"].as_str().expect("text").to_owned()).collect();
    let wanted = [
        "grant lease 0000000000000abc for 600 s",
        r#"put "a\n" = "with a lease" lease 0000000000000abc"#,
        &format!("put \"large\" = \"{}\"… (100000 bytes)", "x".repeat(64)),
        r#"put "b" = "1""#,
        r#"put "b" = "2""#,
        r#"txn if [version of "b" = 2] then [put "c" = "1"] else [put "d" = "1"]"#,
        r#"put "gone" = "1""#,
        r#"delete "gone""#,
        "compact to 3",
    ];
    let first = does.iter().position(|does| does.starts_with("grant")).expect("the first of them");
    assert!(does[..first].iter().any(|does| does.starts_with("cluster ")), "{does:?}");
    assert_eq!(does[first..first + wanted.len()], wanted);
    // The message has the whole value that the line cuts off.
    let large = &facts(&shown, "command")[first + 2];
    assert!(large["message"].as_str().expect("text").contains(&"78".repeat(100_000)), "{}", large["does"]);
    let indexes: Vec<u64> =
        facts(&shown, "entry").iter().map(|fact| fact["index"].as_u64().expect("a number")).collect();
    assert_eq!(indexes, (1..=indexes.len() as u64).collect::<Vec<_>>());

    // The store was flushed when the member stopped, so it has all keys.
    let keys: Vec<_> = facts(&shown, "key").iter().map(|fact| fact["key"].as_str().expect("text").to_owned()).collect();
    assert_eq!(keys, [r#""a\n""#, r#""b""#, r#""c""#, r#""large""#]);
    assert_eq!(facts(&shown, "found")[0]["sum"], "right");

    let some = dump(&server, "--values --wal -w json --from-index 4 --limit 2");
    assert_eq!(facts(&some, "entry").iter().map(|fact| fact["index"].as_u64()).collect::<Vec<_>>(), [Some(4), Some(5)]);
    assert!(facts(&some, "store").is_empty() && facts(&some, "snapshot").iter().all(|fact| fact.get("file").is_none()));
    let lines = dump(&server, "--values --wal");
    assert!(
        lines.out.contains(r#"    command  index "#) && lines.out.contains(r#"does put "b" = "1""#),
        "{}",
        lines.out
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_refuses_a_running_member() {
    let server = Server::mechi(&[]).started();
    let refused = dump(&server, "");
    assert_eq!((refused.code, refused.out.as_str()), (Some(1), ""));
    let pid = server.pid().expect("runs");
    assert!(refused.err.contains(&format!("a member runs on {}", server.data_dir().display())), "{}", refused.err);
    assert!(refused.err.contains(&format!("process {pid} holds its lock")), "{}", refused.err);
    client(&server).await.put("k", "v").await.expect("still writes");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_names_the_place_of_damage() {
    let server = filled().await;
    // After a stop, the checkpoint would cover the damage.
    server.must_kill();
    let wal = server.data_dir().join("member/wal");
    let segment = |name: &str| wal.join(Path::new(name).file_name().expect("a file"));
    // Damages the batch with `large`, in the middle of the committed entries.
    let whole = dump(&server, "--values --wal -w json");
    assert_eq!(whole.code, Some(0), "{}", whole.out);
    let file = facts(&whole, "segment")[0]["file"].as_str().expect("text").to_owned();
    let batches = facts(&whole, "batch");
    let large = batches.iter().find(|fact| fact["bytes"].as_u64() > Some(100_000)).expect("is there");
    let offset = large["offset"].as_u64().expect("a number");
    files::flip(&segment(&file), offset + 5_000);
    let before = state(&server.data_dir());

    let shown = dump(&server, "--values --wal -w json");
    assert_eq!(shown.code, Some(1));
    let told: Vec<_> =
        facts(&shown, "damage").iter().map(|fact| (fact["file"].clone(), fact["offset"].clone())).collect();
    assert!(!told.is_empty() && told.iter().all(|told| *told == (file.as_str().into(), offset.into())), "{told:?}");
    assert!(
        facts(&shown, "command").len() >= facts(&whole, "command").len() - 2,
        "what is whole is shown, before and behind"
    );
    assert_eq!(facts(&shown, "log")[0]["verdict"], "damaged, a member would not start on it");

    // Damages its header, too: its length is then unknown, and the dump continues at the next intact batch.
    files::flip(&segment(&file), offset + 8);
    let shown = dump(&server, "--values --wal -w json");
    let next = offset + large["bytes"].as_u64().expect("a number");
    let what = format!("no intact batch header up to byte {next}");
    let gap = facts(&shown, "damage").into_iter().find(|fact| fact["what"] == what.as_str());
    assert_eq!(gap.unwrap_or_else(|| panic!("{}", shown.out))["offset"], offset);
    assert!(state(&server.data_dir()).len() == before.len(), "nothing came and nothing went");
    assert_eq!(dump(&server, "--store").code, Some(0), "the store is whole");
}

#[test]
fn a_dump_shows_each_chunk_of_an_older_versions_snapshot() {
    let server = mechi_tests::released::v0_4_0::AGED.member(&[]);
    let shown = dump(&server, "--snapshots --keys -w json");
    assert_eq!((shown.code, shown.err.as_str()), (Some(0), ""), "{}", shown.out);
    let chunks = facts(&shown, "chunk");
    assert!(!chunks.is_empty() && chunks.iter().all(|chunk| chunk["sum"] == "right"), "{}", shown.out);
    assert!(!facts(&shown, "key").is_empty(), "{}", shown.out);
    assert!(facts(&shown, "state")[0]["revision"].as_i64() > Some(1));

    let file = chunks.last().expect("is not empty")["file"].as_str().expect("text").to_owned();
    files::flip(&server.data_dir().join("member").join(&file), 40);
    let shown = dump(&server, "--snapshots -w json");
    assert_eq!(shown.code, Some(1));
    let told = facts(&shown, "damage");
    assert!(!told.is_empty() && told.iter().all(|told| told["file"] == file.as_str()), "{}", shown.out);
    assert!(facts(&shown, "chunk").iter().any(|chunk| chunk["file"] == file.as_str() && chunk["sum"] == "WRONG"));
}

#[test]
fn a_dump_of_another_directory_is_refused() {
    let folder = tempfile::tempdir().expect("a folder");
    let ran = command::mechi(&format!("dump --data-dir {}", folder.path().display()));
    assert!(ran.code == Some(1) && ran.err.contains("is not a data directory of a member"), "{ran:?}");
}
