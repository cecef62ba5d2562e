//! `make-mirror`.

use mechi_harness::client::Client;
use mechi_harness::oracle;
use mechi_harness::process::Server;
use mechi_harness::wait::{SOON, until};
use mechi_harness::wire::{put_all, span};
use mechi_proto::etcdserverpb as pb;

/// Starts `make-mirror` with these flags; its home is in that of the source.
fn mirror(source: &Server, destination: &Server, flags: &str) -> Server {
    let mut mirror = Server::at(source.kind, &source.home.join(format!("mirror{}", flags.len())), &[]);
    std::fs::create_dir_all(&mirror.home).expect("a folder");
    let line = format!("--endpoints={} make-mirror {} {flags}", source.endpoint(), destination.endpoint());
    (mirror.program, mirror.command_line) = (Some(oracle::mechictl()), Some(line.split(' ').map(Into::into).collect()));
    mirror.spawn_only().expect("it starts");
    mirror
}

/// Waits until the destination has the source's keys below `a/`, and no others, below `b/`.
async fn until_equal(source: &mut Client, destination: &Server) {
    let kvs = source.all().await.expect("reads").kvs.into_iter();
    let wanted: Vec<_> = kvs.filter_map(|kv| Some(([b"b/", kv.key.strip_prefix(b"a/")?].concat(), kv.value))).collect();
    let mut client = destination.client().await;
    let is_equal = async || {
        let kvs = client.all().await.expect("reads").kvs.into_iter();
        kvs.map(|kv| (kv.key.to_vec(), kv.value)).eq(wanted.iter().cloned())
    };
    until("the mirror has the keys", is_equal).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_follows_a_compacted_source_and_continues_where_its_error_says() {
    let [source, destination] = [(); 2].map(|()| Server::mechi(&[]).started());
    let mut client = source.client().await;
    put_all(&mut client, (0..1_200).map(|n| (format!("a/{n}"), "v".into()))).await.expect("puts");
    for n in 0..3 {
        client.put(format!("a/large{n}"), vec![b'v'; 1 << 20]).await.expect("puts");
    }
    let revision = client.put("other", "").await.expect("puts");
    client.kv.compact(pb::CompactionRequest { revision, physical: false }).await.expect("compacts");
    let flags = "--prefix=a/ --dest-prefix=b/";
    let running = mirror(&source, &destination, &format!("{flags} --command-timeout=15s"));
    until_equal(&mut client, &destination).await;
    // One revision with more changes than a transaction may have, and a restart of the source.
    let (key, range_end) = span("a/1");
    client.kv.delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: false }).await.expect("deletes");
    source.must_stop();
    source.spawn().expect("it starts");
    let mut client = source.client().await;
    client.put("a/2", "new").await.expect("puts");
    until_equal(&mut client, &destination).await;

    destination.must_stop();
    let missed = client.put("a/3", "missed").await.expect("puts");
    assert!(!running.wait_exit(SOON).expect("it ends").success());
    // The response to the last write may have been lost in the stop.
    let log = running.log();
    let advice = log.lines().find_map(|line| line.split_once("continue with --rev=")).expect(&log);
    let next: i64 = advice.1.parse().expect(&log);
    assert!(log.lines().any(|line| line.starts_with("Cause: ") && line.contains(&destination.endpoint())), "{log}");
    assert!((missed - 1..=missed).contains(&next), "{log}");
    destination.spawn().expect("it starts");
    let _running = mirror(&source, &destination, &format!("{flags} --rev={next}"));
    until_equal(&mut client, &destination).await;

    let line = format!("make-mirror {} {flags} --rev=2", destination.endpoint());
    source.mechictl(&line).fails_with("the source no longer has revision 2");
    source.mechictl(&format!("{line}000")).fails_with("--rev=2000 is in the future");
    for flag in ["--dest-prefix=a/", "--dest-prefix=a/b/", "--dest-prefix=a", "--no-dest-prefix"] {
        let line = format!("make-mirror {} --prefix=a/ {flag}", source.endpoint());
        source.mechictl(&line).fails_with("source and destination are one cluster");
    }
}
