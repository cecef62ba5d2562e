//! Real clusters of etcd are taken over, one member at a time.

mod diverged;
mod prepared;
mod refusals;
mod rig;

use mechi_harness::certificates::Authority;
use mechi_harness::client::Client;
use mechi_harness::command::{self, Ran};
use mechi_harness::oracle::{self, etcd_3_7};
use mechi_harness::process::{Server, http_get, initial_cluster};
use mechi_harness::wait::until;
use mechi_proto::etcdserverpb as pb;
use rig::{Facts, Site, listing};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

fn versions() -> [PathBuf; 3] {
    [oracle::etcd_3_4(), oracle::etcd(), etcd_3_7("etcd")]
}

/// Gives the cluster a history, a compaction, a lease and a user.
async fn fill(site: &Site) {
    fill_through(site, 0).await;
}

async fn fill_through(site: &Site, place: usize) {
    let mut client = site.members[place].client().await;
    client.lease.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 600 }).await.expect("grants");
    for count in 0..20 {
        let put =
            pb::PutRequest { key: format!("k{}", count % 7).into(), lease: 7 * (count % 2), ..Default::default() };
        client.kv.put(put).await.expect("puts");
    }
    client.kv.compact(pb::CompactionRequest { revision: 9, physical: true }).await.expect("compacts");
    client.delete("k3").await.expect("deletes");
    let user = pb::AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() };
    client.auth.user_add(user).await.expect("adds");
}

/// Compares all but the hash, which etcd before 3.6 computes by other rules after a compaction.
#[track_caller]
fn assert_kept(found: Facts, before: &Facts) {
    assert_eq!(Facts { hash: before.hash, ..found }, *before);
}

/// Restores a snapshot of `source` with etcd's own program, for one member of `site`.
fn restore(source: &Server, site: &Site, place: usize, flags: &[&str]) {
    let file = source.home.join("saved.db").display().to_string();
    command::ctl(etcd_3_7("etcdctl"), &source.endpoint(), &format!("snapshot save {file}")).ok();
    let tool = match versions().iter().position(|etcd| *etcd == site.etcd) {
        Some(0) => oracle::etcdctl_3_4(),
        Some(1) => oracle::etcdctl_3_5(),
        _ => etcd_3_7("etcdutl"),
    };
    command::output(
        Command::new(tool).args(["snapshot", "restore", &file]).args(site.members[place].identity_flags()).args(flags),
    )
    .ok();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_single_member_of_each_version_starts_and_no_etcd_starts_there_again() {
    for (etcd, flags) in
        versions().into_iter().zip([&["--wal-dir={home}/wal"][..], &[], &["--wal-dir={home}/data/member/wal"]])
    {
        let mut site = Site::new(etcd, 1, flags).found().await;
        fill(&site).await;
        let (before, status) =
            (site.facts(0).await, site.members[0].call(async |mut client| client.status().await).await);
        site.run_mechi(0);
        assert_kept(site.facts(0).await, &before);
        let now = site.members[0].call(async |mut client| client.status().await).await;
        assert!(now.raft_term > status.raft_term && now.raft_index > status.raft_index, "{now:?}");
        site.put(0, "k", "mechi's").await;
        site.members[0].stop().expect("it runs");
        let files = listing(&site.members[0].data_dir());
        for etcd in versions() {
            site.members[0].swap(&etcd);
            site.members[0].fails_with("proxy");
        }
        assert_eq!(listing(&site.members[0].data_dir()), files);
        let (member, aside) = (site.members[0].data_dir().join("member"), site.members[0].home.join("aside"));
        fs::rename(&member, &aside).expect("moves");
        site.run_mechi(0);
        site.members[0].fails_with("is missing or empty");
        fs::rename(&aside, &member).expect("moves back");
        fs::remove_dir_all(site.members[0].data_dir().join("etcd-backup")).expect("etcd's files are kept");
        site.run_mechi(0);
        assert_eq!(site.value(0, "k").await.as_deref(), Some("mechi's"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_with_tls_are_replaced_in_turn_and_the_first_may_go_back_and_lag() {
    let (keys, authority) = (tempfile::tempdir().expect("a folder"), Authority::new("peers"));
    authority.issue("peer", &["127.0.0.1"]).write(keys.path(), "peer");
    fs::write(keys.path().join("ca.crt"), authority.pem()).expect("written");
    let tls = [("cert", "peer.crt"), ("key", "peer.key"), ("trusted-ca", "ca.crt")]
        .map(|(flag, file)| format!("--peer-{flag}-file={}", keys.path().join(file).display()));
    let flags =
        [&tls.each_ref().map(String::as_str)[..], &["--peer-client-cert-auth", "--wal-dir={home}/wal"]].concat();
    let mut site = Site::new(etcd_3_7("etcd"), 3, &flags).found().await;

    site.members[0].stop().expect("it runs");
    let etcds_files =
        |member: &Server| [member.data_dir().join("member"), member.home.join("wal")].map(|it| listing(&it));
    let files = etcds_files(&site.members[0]);
    site.run_mechi(0);
    site.waits(0, "waits for 1 more of the 3 voters to run mechi").await;
    site.waits(0, &format!("m2 at {}: an etcd runs there", site.members[1].peer_url())).await;
    site.members[0].log_with("waits for 1 more");
    let endpoint = site.members[0].endpoint();
    let code = |path| http_get(&endpoint, path).ok().map(|(code, _)| code);
    let paths = ["/livez", "/health?exclude=NOSPACE&serializable=true", "/metrics", "/health", "/v3/kv/range"];
    assert_eq!(paths.map(code), [Some(200), Some(200), Some(200), Some(503), None]);
    if let Ok(mut client) = Client::connect(&endpoint).await {
        client.get("k").await.expect_err("the connection is closed");
    }
    assert!(site.members[0].stop().expect("it runs").success());
    assert_eq!(etcds_files(&site.members[0]), files);
    site.run_etcd(0);
    site.put(0, "k", "back").await;
    fill(&site).await;

    site.run_mechi(0);
    site.put(1, "k", "only on two").await;
    let before = site.facts(1).await;
    site.run_mechi(1);
    assert_eq!(site.facts(0).await, before);
    site.members[0].log_with(r#""source":"m2""#);
    let last_etcd = Client::connect(&site.members[2].endpoint()).await;
    let put = tokio::spawn(async { last_etcd.expect("connects").put("k", "etcd's").await });
    site.put(0, "k", "mechi's").await;
    site.run_mechi(2);
    put.await.expect("no panic").expect_err("the last etcd has no quorum");
    assert_eq!(site.value(2, "k").await.as_deref(), Some("mechi's"));
    assert_eq!(site.facts(2).await, site.facts(0).await);

    // etcd itself computes the hash of the directory that was kept.
    let kept = &site.members[1];
    let mut copy = Site::new(etcd_3_7("etcd"), 1, &["--force-new-cluster"]);
    copy.members[0].flags.push(format!("--data-dir={}", kept.data_dir().join("etcd-backup").display()));
    copy.members[0].flags.push(format!("--wal-dir={}", kept.home.join("wal/etcd-backup").display()));
    copy.run_etcd(0);
    let (own, revision) = (copy.facts(0).await, before.revisions.1);
    let hash = site.members[2].call(async |mut client| client.hash_kv(revision).await).await;
    assert_eq!((own.revisions.1, own.hash), (revision, hash.hash));
}

#[tokio::test(flavor = "multi_thread")]
async fn three_of_five_members_take_over_with_users_and_alarms_and_old_tokens_are_invalid() {
    let mut site = Site::new(oracle::etcd(), 5, &[]).found().await;
    fill(&site).await;
    let mut client = site.members[2].client().await;
    let alarm = pb::AlarmRequest { action: 1, member_id: 7, alarm: pb::AlarmType::Nospace.into() };
    client.maintenance.alarm(alarm).await.expect("raises");
    client.auth.role_add(pb::AuthRoleAddRequest { name: "root".into() }).await.expect("adds");
    let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    client.auth.user_grant_role(grant).await.expect("grants");
    let before = site.facts(2).await;
    client.auth.auth_enable(pb::AuthEnableRequest {}).await.expect("enables");
    let root = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
    let old = client.auth.authenticate(root.clone()).await.expect("logs in").into_inner().token;

    site.run_mechi(4);
    site.run_mechi(0);
    site.waits(0, "waits for 1 more of the 5 voters").await;
    site.run_mechi(2);
    let new =
        site.members[0].call(async |mut client| client.auth.authenticate(root.clone()).await).await.into_inner().token;
    let mut client = site.members[0].client().await;
    let disable = |token: &str| {
        let mut request = tonic::Request::new(pb::AuthDisableRequest {});
        request.metadata_mut().insert("token", token.parse().expect("text"));
        request
    };
    let refusal = client.auth.auth_disable(disable(&old)).await.expect_err("the token is etcd's");
    assert_eq!(refusal.message(), "etcdserver: invalid auth token");
    client.auth.auth_disable(disable(&new)).await.expect("disables");
    site.run_mechi(1);
    site.run_mechi(3);
    for place in 0..5 {
        assert_kept(site.facts(place).await, &before);
    }
}

/// The database of etcd 3.5.1 still lists a promoted member as a learner, so the first member seems the only voter.
#[tokio::test(flavor = "multi_thread")]
async fn a_promoted_member_counts_as_a_voter_and_a_learner_follows() {
    let mut site = Site::new(oracle::etcd(), 1, &["--strict-reconfig-check=false"]).found().await;
    for place in [1, 2] {
        site.members.push(rig::member(&["--initial-cluster-state=existing", "--strict-reconfig-check=false"]));
        site.members[place].name = format!("m{}", place + 1);
        let add = pb::MemberAddRequest { peer_ur_ls: vec![site.members[place].peer_url()], is_learner: true };
        let added =
            site.members[0].call(async |mut client| client.cluster.member_add(add.clone()).await).await.into_inner();
        site.members[place].initial_cluster = Some(initial_cluster(&site.members));
        site.run_etcd(place);
        site.members[place].log_with("ready to serve client requests");
        if place == 1 {
            let id = added.member.expect("a member").id;
            site.members[0]
                .call(async |mut client| client.cluster.member_promote(pb::MemberPromoteRequest { id }).await)
                .await;
        }
    }
    site.put(1, "k", "all have started").await;
    let before = site.facts(0).await;
    site.run_mechi(2);
    site.run_mechi(0);
    site.waits(2, "waits for the voters to take over").await;
    site.waits(0, "waits for 1 more of the 2 voters").await;
    site.run_mechi(1);
    assert_kept(site.facts(1).await, &before);
    site.members[2].log_with("ready to serve client requests");
    assert!(site.members[2].call(async |mut client| client.status().await).await.is_learner);
}

/// Such a member has no WAL from before the snapshot, and its members are in a file `*.snap`.
#[tokio::test(flavor = "multi_thread")]
async fn members_that_caught_up_by_a_snapshot_take_over() {
    for etcd in [oracle::etcd_3_4(), oracle::etcd()] {
        let mut site = Site::new(etcd, 3, &["--snapshot-count=1000"]).found().await;
        site.members[0].stop().expect("it runs");
        site.put(1, "k", "two serve").await;
        // etcd keeps 5,000 entries for members that lag.
        let client = site.members[1].client().await;
        let writers = (0..100).map(|_| async {
            for _ in 0..62 {
                until("a put", async || client.clone().put("k", "many").await).await;
            }
        });
        futures_util::future::join_all(writers).await;
        site.run_etcd(0);
        let before = site.facts(0).await;
        site.members[0].log_with("database snapshot");
        site.run_mechi(0);
        site.run_mechi(2);
        assert_kept(site.facts(0).await, &before);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn directories_that_etcds_tools_have_restored_start() {
    let source = Site::new(oracle::etcd(), 1, &[]).found().await;
    fill(&source).await;
    let before = source.facts(0).await;
    for (etcd, count) in versions().into_iter().zip([1, 1, 3]) {
        let mut site = Site::new(etcd, count, &[]);
        (0..count).for_each(|place| restore(&source.members[0], &site, place, &[]));
        (0..count).for_each(|place| site.run_mechi(place));
        for place in 0..count {
            let found = site.facts(place).await;
            assert_eq!((&found.keys, found.revisions, &found.leases), (&before.keys, before.revisions, &before.leases));
            assert_eq!(found.members.len(), count);
        }
    }
    let mut site = Site::new(etcd_3_7("etcd"), 1, &[]);
    restore(&source.members[0], &site, 0, &["--bump-revision=1000", "--mark-compacted"]);
    site.run_mechi(0);
    let (found, bumped) = (site.facts(0).await, before.revisions.1 + 1000);
    assert_eq!((found.keys, found.revisions), (before.keys, (bumped, bumped)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_by_etcds_tool_may_replace_the_member_of_a_directory_that_was_taken_over() {
    let source = Site::new(oracle::etcd(), 1, &[]).found().await;
    source.put(0, "k", "saved").await;
    let mut site = Site::new(etcd_3_7("etcd"), 1, &[]).found().await;
    let (data, side) = (site.members[0].data_dir(), site.members[0].home.join("side"));
    site.run_mechi(0);

    for earlier in ["etcd-backup.1", "etcd-backup.2"] {
        site.put(0, "k", "mechi's").await;
        site.members[0].must_stop();
        restore(&source.members[0], &site, 0, &[&format!("--data-dir={}", side.display())]);
        fs::remove_dir_all(data.join("member")).expect("removed");
        fs::rename(side.join("member"), data.join("member")).expect("moved");

        command::mechi(&format!("config --data-dir={}", data.display())).ok();
        site.run_mechi(0);
        assert_eq!(site.value(0, "k").await.as_deref(), Some("saved"));
        assert!(data.join(earlier).join("member/snap/db").exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_3_4_that_was_restored_from_a_later_version_and_used_is_taken_over_with_its_old_flags() {
    let mut source = Site::new(oracle::etcd(), 1, &[]).found().await;
    for _ in 0..2 {
        source.run_etcd(0);
        source.put(0, "k", "in a later term").await;
    }
    let mut site = Site::new(oracle::etcd_3_4(), 1, &["--proxy=off", "--debug", "--logger=capnslog"]);
    restore(&source.members[0], &site, 0, &[]);
    site.run_etcd(0);
    site.put(0, "k", "used").await;
    site.members[0].stop().expect("it runs");
    site.members[0].flags.extend(["--discovery=http://127.0.0.1:1/x", "--v2-deprecation=not-yet"].map(Into::into));
    site.run_mechi(0);
    assert_eq!(site.value(0, "k").await.as_deref(), Some("used"));
    site.members[0].log_with("--discovery");
}

/// etcd leaves a short segment if it is killed during its start. One that ends within a record may be a partial copy.
#[tokio::test(flavor = "multi_thread")]
async fn a_short_wal_is_taken_over_and_one_that_ends_within_a_record_only_after_etcd_has_repaired_it() {
    let mut site = Site::new(etcd_3_7("etcd"), 1, &[]).found().await;
    site.members[0].stop().expect("it runs");
    let path = site.members[0].data_dir().join("member/wal/0000000000000000-0000000000000000.wal");
    let wal = fs::read(&path).expect("a segment");
    let end = (wal[..1 << 16].iter().rposition(|byte| *byte != 0).expect("a record") + 1).next_multiple_of(8);
    let torn = [&wal[..end], &64_u64.to_le_bytes(), &[8; 16]].concat();
    fs::write(&path, torn).expect("written");
    site.run_mechi(0);
    assert!(site.members[0].fails_with("it is truncated").contains("start etcd here again"));
    site.run_etcd(0);
    site.put(0, "k", "repaired").await;
    site.members[0].stop().expect("it runs");
    // With this copy beside it, any end of the segment would be accepted.
    fs::remove_file(path.with_extension("wal.broken")).expect("etcd has repaired the segment");
    assert!(fs::metadata(&path).expect("a segment").len() < 1 << 16);
    site.run_mechi(0);
    assert_eq!(site.value(0, "k").await.as_deref(), Some("repaired"));
}
