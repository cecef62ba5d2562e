//! What a takeover refuses, before it changes anything.

use super::*;

/// Starts Mechi on a member, where it must fail with `reason` and change nothing.
fn assert_refused(site: &mut Site, place: usize, reason: &str) {
    // It may have ended before.
    site.members[place].kill().expect("it ends");
    let files = listing(&site.members[place].data_dir());
    site.run_mechi(place);
    site.members[place].fails_with(reason);
    assert_eq!(listing(&site.members[place].data_dir()), files);
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_flags_and_a_running_etcd_are_refused_and_mechi_config_tells_beforehand() {
    let mut site = Site::new(etcd_3_7("etcd"), 3, &["--wal-dir={home}/wal"]).found().await;
    let (first, flags) = (&site.members[0], site.members[0].flags.clone());
    let (wal, too_deep) = (flags[1].as_str(), format!("--data-dir={}/member", first.data_dir().display()));
    for (given, is_right, said) in [
        (&[wal][..], true, "is etcd's: a start takes this member over"),
        (&[], false, "give the --wal-dir that etcd has"),
        (&[wal, "--force-new-cluster"], false, "--force-new-cluster does not act"),
        (&[too_deep.as_str()], false, "give the directory above it"),
    ] {
        let Ran { is_done, err, .. } =
            command::mechi(&format!("config --data-dir {} {}", first.data_dir().display(), given.join(" ")));
        assert!(is_done == is_right && err.contains(said), "{given:?}: {err}");
    }
    Server::mechi(&[wal, &format!("--data-dir={}", first.data_dir().display())])
        .refuses("an etcd runs on data directory");

    let foreign = format!("--initial-advertise-peer-urls={}", site.members[1].peer_url());
    for (given, reason) in [
        (&[][..], "holds no WAL of etcd"),
        (&[wal, "--force-new-cluster"], "start without it"),
        (&[wal, &foreign], "belongs to member"),
    ] {
        site.members[0].flags = given.iter().map(ToString::to_string).collect();
        assert_refused(&mut site, 0, reason);
    }
    site.members[0].flags = flags;
    site.run_etcd(0);
    assert_eq!(site.value(0, "k").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_member_and_an_old_copy_of_etcds_directory_are_refused() {
    let mut site = Site::new(oracle::etcd(), 3, &[]).found().await;
    site.run_mechi(0);
    site.waits(0, "waits for 1 more").await;
    site.members[1..].iter().for_each(Server::must_kill);
    let (data, aside) = (site.members[1].data_dir(), site.members[1].home.join("aside"));
    fs::rename(&data, &aside).expect("moved");
    fs::create_dir(&data).expect("made");
    assert_refused(&mut site, 1, "replace the program on each member in turn");
    fs::rename(&aside, &data).expect("moved");

    site.run_mechi(1);
    site.put(1, "k", "mechi's").await;
    site.put(0, "k", "mechi's").await;
    site.members[1].must_kill();
    fs::rename(data.join("member"), &aside).expect("moved");
    fs::rename(data.join("etcd-backup/member"), data.join("member")).expect("moved");
    assert_refused(&mut site, 1, "etcd's files were put back");
    fs::remove_file(data.join("proxy")).expect("removed");
    fs::remove_dir(data.join("etcd-backup")).expect("removed");
    assert_refused(&mut site, 1, "has already run as mechi");
}

#[tokio::test(flavor = "multi_thread")]
async fn members_from_different_snapshots_wait_and_only_one_with_older_data_follows_the_majority() {
    let (source, mut site) = (Site::new(oracle::etcd(), 1, &[]).found().await, Site::new(etcd_3_7("etcd"), 3, &[]));
    restore(&source.members[0], &site, 0, &[]);
    source.put(0, "k", "the majority's").await;
    [1, 2].into_iter().for_each(|place| restore(&source.members[0], &site, place, &[]));
    [0, 1].into_iter().for_each(|place| site.run_mechi(place));
    site.waits(0, "it has other data at the same log position").await;
    assert!(site.members[..2].iter().all(|member| !member.data_dir().join("proxy").exists()));

    site.members[0].must_kill();
    site.run_mechi(2);
    site.put(1, "other", "two serve").await;
    let (data, older) = (site.members[0].data_dir(), site.members[0].home.join("older"));
    fs::rename(&data, &older).expect("moved");
    source.put(0, "k", "newer").await;
    restore(&source.members[0], &site, 0, &[]);
    assert_refused(&mut site, 0, "they were restored from an older snapshot");

    fs::remove_dir_all(&data).expect("removed");
    fs::rename(&older, &data).expect("moved back");
    site.run_mechi(0);
    site.members[0].log_with("data differs from the others' at the same log position");
    assert_eq!(site.value(0, "k").await.as_deref(), Some("the majority's"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_at_other_addresses_is_refused_whether_or_not_its_original_runs() {
    let (site, mut copy) = (Site::new(etcd_3_7("etcd"), 3, &[]).found().await, Site::new(etcd_3_7("etcd"), 3, &[]));
    site.members[0].stop().expect("it runs");
    mechi_harness::files::copy(&site.members[0].data_dir(), &copy.members[0].data_dir());
    assert_refused(&mut copy, 0, "which does not lead here");
    site.members[0].spawn().expect("it starts");
    assert_refused(&mut copy, 0, "another process runs at");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wal_behind_a_link_is_refused_and_the_advice_works() {
    let mut site = Site::new(etcd_3_7("etcd"), 1, &[]).found().await;
    site.members[0].stop().expect("it runs");
    let (link, disk) = (site.members[0].data_dir().join("member/wal"), site.members[0].home.join("disk"));
    fs::rename(&link, &disk).and_then(|()| std::os::unix::fs::symlink(&disk, &link)).expect("ours");
    assert_refused(&mut site, 0, "member/wal is a link or a mount point");
    site.members[0].flags.push(format!("--wal-dir={}", disk.display()));
    assert_refused(&mut site, 0, "member/wal is a link or a mount point");
    fs::remove_file(link).expect("ours");
    site.run_mechi(0);
    assert_eq!(site.value(0, "k").await.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_of_the_v2_api_are_lost_only_with_a_flag() {
    for flag in ["--snapshot-count=100000", "--snapshot-count=2"] {
        let mut site = Site::new(oracle::etcd(), 1, &["--enable-v2", flag]).found().await;
        let request = "PUT /v2/keys/old?value=1 HTTP/1.0\r\nContent-Length: 0\r\n\r\n";
        assert_eq!(mechi_harness::process::http(&site.members[0].endpoint(), request).expect("it responds").0, 201);
        fill(&site).await;
        assert_refused(&mut site, 0, "--takeover-drop-v2");
        site.members[0].flags.push("--takeover-drop-v2".into());
        site.run_mechi(0);
        assert_eq!(site.value(0, "k").await.as_deref(), Some("v"));
    }
}

/// A cluster whose first member is stopped, with the key `k` in its database and not in its WAL.
async fn with_database_ahead_of_wal(etcd: PathBuf, members: usize) -> Site {
    let mut site = Site::new(etcd, members, &[]).found().await;
    site.members[0].stop().expect("it runs");
    let path = site.members[0].data_dir().join("member/wal/0000000000000000-0000000000000000.wal");
    let old = fs::read(&path).expect("a segment");
    site.run_etcd(0);
    site.put(0, "k", "applied").await;
    site.members[0].stop().expect("it runs");
    fs::write(path, old).expect("written");
    site
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_wal_ends_before_its_database_does_not_count_and_follows_the_others() {
    for etcd in [oracle::etcd(), etcd_3_7("etcd")] {
        let mut site = with_database_ahead_of_wal(etcd, 3).await;
        site.put(1, "later", "only on two").await;
        site.run_mechi(0);
        site.waits(0, "does not count, since its WAL ends at entry").await;
        site.run_mechi(1);
        site.waits(1, "it waits, and does not count").await;
        site.run_mechi(2);
        assert_eq!(site.value(0, "k").await.as_deref(), Some("applied"));
        assert_eq!(site.value(0, "later").await.as_deref(), Some("only on two"));
        assert_eq!(site.facts(0).await, site.facts(1).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_wal_ended_before_its_database_counts_once_etcd_has_run_there() {
    for etcd in [oracle::etcd(), etcd_3_7("etcd")] {
        let mut site = with_database_ahead_of_wal(etcd, 3).await;
        // A follower does not acknowledge what it has not logged. This one has, so the leader must forget it.
        site.run_etcd(1);
        site.run_etcd(2);
        site.run_mechi(0);
        site.waits(0, "start etcd here until it is healthy").await;
        site.run_etcd(0);
        site.put(0, "later", "healthy").await;
        site.members[2].stop().expect("it runs");
        site.run_mechi(0);
        site.run_mechi(1);
        assert_eq!(site.value(0, "k").await.as_deref(), Some("applied"));
        assert_eq!(site.value(0, "later").await.as_deref(), Some("healthy"));
        assert_eq!(site.facts(0).await, site.facts(1).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sole_voter_whose_wal_ends_before_its_database_is_refused() {
    let mut site = with_database_ahead_of_wal(etcd_3_7("etcd"), 1).await;
    assert_refused(&mut site, 0, "before the database's entry");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_files_of_an_etcd_that_is_not_known_are_refused() {
    let mut site = Site::new(etcd_3_7("etcd"), 1, &[]).found().await;
    let member = &site.members[0];
    mechi_harness::wait::blocking("etcd has a version", || member.log().contains("updated storage version"));
    member.must_stop();

    let database = member.data_dir().join("member/snap/db");
    let mut content = fs::read(&database).expect("reads");
    for start in 0..content.len() {
        if content[start..].starts_with(b"Version3.7.0") {
            content[start..][..10].copy_from_slice(b"Version4.0");
        }
    }
    fs::write(database, content).expect("writes");

    let import = format!("import {} --data-dir={}/imported", member.data_dir().display(), member.home.display());
    command::mechi(&import).fails_with("it is of etcd 4.0.0");
    assert_refused(&mut site, 0, "it is of etcd 4.0.0");
}
