//! Kills at each step of a takeover from etcd.

#[allow(dead_code)]
#[path = "../it/takeover/rig.rs"]
mod rig;

use super::{SITES, program};
use mechi_harness::oracle::etcd_3_7;
use rig::Site;

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_killed_at_each_step_goes_on_and_etcd_starts_only_before_the_fence() {
    let mut site = Site::new(etcd_3_7("etcd"), 3, &["--wal-dir={home}/wal"]).found().await;
    site.members[0].swap(&program());
    site.put(1, "k", "only on two").await;
    // Only a member that has run before may have this variable, and it has no `member/` at some of the steps.
    let discovery = ("ETCD_DISCOVERY".to_owned(), "http://127.0.0.1:1/unused".to_owned());
    for name in SITES.iter().filter(|name| name.starts_with("takeover_")) {
        site.members[1].env = vec![discovery.clone(), ("FAILPOINTS".into(), format!("{name}=panic"))];
        site.members[1].swap(&program());
        assert!(!site.members[1].ends_with(name).success(), "{name}");
        site.run_etcd(1);
        match *name {
            "takeover_after_convert" => site.put(1, "k", "after a return").await,
            _ => drop(site.members[1].fails_with("proxy")),
        }
    }
    site.members[1].env = vec![discovery];
    site.members[1..].iter_mut().for_each(|member| member.swap(&program()));
    for place in 0..3 {
        assert_eq!(site.value(place, "k").await.as_deref(), Some("after a return"));
    }
}
