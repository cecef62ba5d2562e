//! `mechi prepare` beside a running etcd, and the switch from its result.

use super::*;
use mechi_harness::files;
use std::path::Path;

const USED: &str = "converts only the changes after the preparation";
const ANCHORED: &str = "reads only what has changed since the preparation";
const AUDITED: &str = "each record of the takeover equals that in etcd's database";
const SET_ASIDE: &str = "the preparation is set aside";
const REBUILT: &str = "the database is rebuilt";

fn save(member: &Server) -> PathBuf {
    let file = member.home.join("before.db");
    command::ctl(etcd_3_7("etcdctl"), &member.endpoint(), &format!("snapshot save {}", file.display())).ok();
    file
}

fn prepare(member: &Server, file: &Path) -> Ran {
    command::output(Command::new(oracle::mechi()).arg("prepare").arg(file).args(member.arguments()))
}

/// Deletes and rewrites keys, and compacts and defragments, so that etcd's files have no trace of their old versions.
async fn age(site: &Site, place: usize, deleted: &'static str) {
    let age = async |mut client: Client| {
        client.delete(deleted).await?;
        client.put("k2", deleted).await?;
        let revision = client.put("k", "compacted").await?;
        client.kv.compact(pb::CompactionRequest { revision, physical: true }).await?;
        client.maintenance.defragment(pb::DefragmentRequest {}).await
    };
    site.members[place].call(age).await;
    site.put(place, "later", deleted).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prepared_members_switch_without_a_rebuild_across_compactions_and_defragmentations() {
    for etcd in versions() {
        let mut site = Site::new(etcd, 3, &[]).found().await;
        fill(&site).await;
        let file = save(&site.members[0]);
        assert!(prepare(&site.members[0], &file).ok().contains("equals etcd's"));
        age(&site, 0, "k1").await;
        site.value(1, "k").await;
        assert!(prepare(&site.members[1], &file).ok().contains("writes would pause for about"));
        age(&site, 1, "k4").await;
        site.run_mechi(0);
        site.members[0].log_with(USED);
        site.members[0].log_with("a majority of the members runs etcd with equal keys");
        age(&site, 1, "k5").await;
        let before = site.facts(1).await;
        site.run_mechi(1);

        // If the third member overtook the second, the second would come late, and so use no preparation.
        site.members[1].log_with("took over from etcd");
        site.run_mechi(2);
        for place in 0..3 {
            assert_kept(site.facts(place).await, &before);
        }
        for member in &site.members[..2] {
            member.log_with(ANCHORED);
            [SET_ASIDE, REBUILT].into_iter().for_each(|text| member.never_logged(text));
        }
        site.members[0].stop().expect("it runs");
        site.run_mechi(0);
        assert_eq!(site.facts(0).await, site.facts(2).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_foreign_or_damaged_preparation_is_set_aside_and_all_data_is_converted() {
    let other = Site::new(etcd_3_7("etcd"), 1, &[]).found().await;
    other.put(0, "foreign", "key").await;
    let foreign = save(&other.members[0]);
    prepare(&other.members[0], &foreign).ok();
    for damaged in ["", ".chunk", "prepared", "checkpoint", "db"] {
        let mut site = Site::new(etcd_3_7("etcd"), 1, &[]).found().await;
        fill(&site).await;
        let (member, folder) = (&site.members[0], site.members[0].data_dir().join("unfinished-takeover"));
        if damaged.is_empty() {
            prepare(member, &foreign).fails_with("another cluster");
            fs::rename(other.members[0].data_dir().join("unfinished-takeover"), &folder).expect("moves");
        } else {
            prepare(member, &save(member)).ok();
            // One file of the checkpoint would be enough.
            let is_it = |path: &PathBuf| path.is_file() && files::name(path).replace("-copy", "").ends_with(damaged);
            for path in listing(&folder).into_keys().map(|path| folder.join(path)).filter(is_it) {
                fs::write(&path, Vec::from_iter(fs::read(&path).expect("reads").iter().map(|byte| byte ^ 1)))
                    .expect("writes");
            }
        }
        let before = site.facts(0).await;
        site.run_mechi(0);
        assert_eq!(site.facts(0).await, before, "{damaged}");
        site.members[0].log_with(SET_ASIDE);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rehearsal_fails_for_a_stopped_etcd_and_for_a_snapshot_of_a_member_with_other_keys() {
    let site = diverged::diverged(etcd_3_7("etcd")).await;
    let file = save(&site.members[0]);
    prepare(&site.members[1], &file).fails_with("mechi prepare: ");
    assert!(!site.members[1].data_dir().join("unfinished-takeover").exists());
    prepare(&site.members[2], &site.members[2].data_dir().join("member/snap/db")).fails_with("has no checksum");
    site.members[0].stop().expect("it runs");
    prepare(&site.members[0], &file).fails_with("it must run");
}

/// A sole member with many keys, which is prepared and has been written to since.
async fn prepared_with_many_keys() -> Site {
    let site = Site::new(etcd_3_7("etcd"), 1, &[]).found().await;
    let mut client = site.members[0].client().await;
    for count in 0..100 {
        client.put(format!("old{count}"), format!("value {count} of an old key")).await.expect("puts");
    }
    prepare(&site.members[0], &save(&site.members[0])).ok();
    site.put(0, "k", "later").await;
    site.members[0].must_stop();
    site
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switch_reads_no_old_record_and_compares_them_all_afterwards() {
    let (mut sound, mut damaged) = (prepared_with_many_keys().await, prepared_with_many_keys().await);
    // The start looks some records up, but not this one.
    let (path, value) = (damaged.members[0].data_dir().join("member/snap/db"), b"value 50 of an old key");
    let database = fs::read(&path).expect("reads");
    for (offset, _) in (0..).zip(database.windows(value.len())).filter(|(_, bytes)| bytes == value) {
        files::flip(&path, offset);
    }

    for site in [&mut sound, &mut damaged] {
        site.run_mechi(0);
        assert_eq!(site.value(0, "old50").await.as_deref(), Some("value 50 of an old key"));
        assert!(site.members[0].log_with(ANCHORED).contains(r#""later_records":1,"indexed_records":2,"#));
    }
    sound.members[0].log_with(AUDITED);
    damaged.members[0].log_with("etcd's database was damaged or replaced after the preparation");
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_restart_of_etcd_or_a_restore_with_the_same_ids_all_files_are_read() {
    let mut site = prepared_with_many_keys().await;
    site.run_etcd(0);
    site.put(0, "k", "restarted").await;
    let (folder, aside) = (site.members[0].data_dir().join("unfinished-takeover"), site.members[0].home.join("aside"));
    files::copy(&folder, &aside);
    site.run_mechi(0);
    assert_eq!(site.value(0, "k").await.as_deref(), Some("restarted"));
    site.members[0].log_with("etcd has restarted");

    site.members[0].must_stop();
    fs::remove_dir_all(site.members[0].data_dir()).expect("removed");
    let mut site = site.found().await;
    for _ in 0..110 {
        site.put(0, "k", "of another history").await;
    }
    let before = site.facts(0).await;
    site.members[0].must_stop();
    fs::rename(&aside, &folder).expect("moved");
    site.run_mechi(0);
    assert_eq!(site.facts(0).await, before);
    site.members[0].log_with("does not have the preparation's entry");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_start_refuses_is_refused_by_the_rehearsal_and_by_mechi_config_in_the_same_words() {
    let mut site = Site::new(etcd_3_7("etcd"), 1, &[]).found().await;
    let file = save(&site.members[0]);
    let client_port_again = format!("--listen-metrics-urls=http://{}", site.members[0].endpoint());
    let cases: [(&[&str], &str); 6] = [
        (&[&client_port_again], "they need the same port"),
        (&["--listen-metrics-urls=unix:///missing/socket"], "/missing is no folder"),
        (&["--auth-token=jwt,priv-key=/missing,sign-method=RS256"], "--auth-token"),
        (&["--enable-distributed-tracing", "--distributed-tracing-address=a^b:1"], "--distributed-tracing-address"),
        (&["--log-outputs=/missing/log"], "couldn't open sink"),
        (&["--listen-metrics-urls=http://192.0.2.1:1"], "does not have the address"),
    ];
    for (flags, reason) in cases {
        let member = &mut site.members[0];
        member.flags = flags.iter().map(ToString::to_string).collect();
        prepare(member, &file).fails_with(reason);
        command::output(Command::new(oracle::mechi()).arg("config").args(member.arguments())).fails_with(reason);
        command::output(Command::new(oracle::mechi()).args(member.arguments())).fails_with(reason);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rehearsal_compares_the_ports_of_its_flags_with_those_of_the_running_etcd() {
    let mut site = Site::new(etcd_3_7("etcd"), 2, &[]).found().await;
    let file = save(&site.members[0]);
    let taken = format!("--listen-metrics-urls=http://{}", site.members[1].endpoint());
    let member = &mut site.members[0];
    assert!(!prepare(member, &file).ok().contains("port"));

    member.flags = vec![taken];
    prepare(member, &file).fails_with("Address already in use");

    member.flags = vec!["--listen-peer-urls=http://127.0.0.1:0".into()];
    prepare(member, &file).fails_with("--listen-peer-urls lacks that port");

    member.flags = vec!["--listen-client-urls=http://127.0.0.1:0".into()];
    assert!(prepare(member, &file).ok().contains("warning: etcd listens on port"));

    // An operator who has skipped the rehearsal is warned by the start.
    member.flags = vec!["--listen-peer-urls=http://127.0.0.1:0".into()];
    site.run_mechi(0);
    site.waits(0, "waits for").await;
    site.members[0].log_with("does not reach itself at its peer URL");
}
