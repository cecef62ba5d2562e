//! Members of etcd whose keys, users or leases differ without an alarm, and members that cannot tell.

use super::*;

/// Three members, of which the second was restored from an older snapshot and lacks `lost`.
pub(super) async fn diverged(etcd: PathBuf) -> Site {
    let (source, site) = (Site::new(oracle::etcd(), 1, &[]).found().await, Site::new(etcd, 3, &[]));
    restore(&source.members[0], &site, 1, &[]);
    source.put(0, "lost", "on one").await;
    [0, 2].into_iter().for_each(|place| restore(&source.members[0], &site, place, &[]));
    site.found().await
}

async fn compact(site: &Site, place: usize) {
    site.put(place, "k", "before the compaction").await;
    let compact = async |mut client: Client| {
        let revision = client.put("k", "compacted").await?;
        client.kv.compact(pb::CompactionRequest { revision: revision - 1, physical: true }).await
    };
    site.members[place].call(compact).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_diverged_member_fails_the_check_and_never_becomes_the_source_although_its_log_is_the_longest() {
    for (etcd, compacts) in [(oracle::etcd(), true), (etcd_3_7("etcd"), false)] {
        let mut site = diverged(etcd).await;
        site.members[0].mechictl("migrate check").fails_with("HashKV differs");
        site.run_mechi(0);
        site.put(1, "k", "only on two").await;
        if compacts {
            compact(&site, 1).await;
        }
        site.run_mechi(1);
        site.waits(1, if compacts { "its keys are not compared" } else { "it has had other keys" }).await;
        assert!(site.members.iter().all(|member| !member.data_dir().join("proxy").exists()));
        // After a compaction, the two sound members cannot confirm each other either.
        site.members[2].flags.extend(compacts.then(|| "--takeover-trust-data".to_owned()));
        site.run_mechi(2);
        for place in 0..3 {
            assert_eq!(site.value(place, "lost").await.as_deref(), Some("on one"));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_sound_members_take_over_although_etcd_has_compacted_while_the_first_waited() {
    for etcd in versions() {
        let mut site = Site::new(etcd, 3, &[]).found().await;
        assert!(site.members[0].mechictl("migrate check").ok().contains("the voters have the same keys"));
        site.run_mechi(0);
        site.members[0].log_with("a majority of the members runs etcd with equal keys");
        compact(&site, 1).await;
        site.run_mechi(1);
        assert_eq!(site.value(0, "k").await.as_deref(), Some("compacted"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_member_may_restart_after_a_compaction_while_the_second_is_replaced() {
    let mut site = Site::new(etcd_3_7("etcd"), 3, &[]).found().await;
    site.run_mechi(0);
    site.waits(0, "waits for 1 more").await;
    compact(&site, 1).await;
    // Neither this lease nor this user is a difference.
    fill_through(&site, 1).await;

    site.members[1].must_kill();
    site.run_mechi(0);
    site.run_mechi(1);
    assert_eq!(site.facts(0).await.leases, [7]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_other_users_and_leases_fails_the_check_and_never_becomes_the_source() {
    let (source, site) = (Site::new(oracle::etcd(), 1, &[]).found().await, Site::new(etcd_3_7("etcd"), 3, &[]));
    source.members[0].mechictl("user add fired:secret").ok();
    restore(&source.members[0], &site, 1, &[]);
    source.members[0].mechictl("user delete fired").ok();
    source.members[0].mechictl("lease grant 900").ok();
    for place in [0, 2] {
        restore(&source.members[0], &site, place, &[]);
    }
    let mut site = site.found().await;
    let before = site.facts(0).await;
    site.members[0].mechictl("migrate check").fails_with("the user fired differs");

    site.run_mechi(0);
    site.waits(0, "waits for 1 more").await;
    site.put(1, "k", "only on two").await;
    site.run_mechi(1);
    site.waits(1, "it has had other users").await;
    site.run_mechi(2);
    for place in 0..3 {
        let found = site.facts(place).await;
        assert_eq!((&found.users, &found.leases), (&before.users, &before.leases));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_is_compacted_to_its_newest_revision_passes_the_check_after_a_restart() {
    for etcd in [oracle::etcd_3_4(), etcd_3_7("etcd")] {
        let mut site = Site::new(etcd, 2, &[]).found().await;
        site.put(0, "k", "rewritten").await;
        let revision = site.facts(0).await.revisions.1;
        site.members[0].mechictl(&format!("compaction --physical {revision}")).ok();
        site.run_etcd(1);
        site.value(1, "k").await;
        assert!(site.members[0].mechictl("migrate check").ok().contains("the voters have the same keys"));
    }
}
