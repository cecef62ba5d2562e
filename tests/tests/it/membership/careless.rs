//! Helpers for the tests of single slips.

use mechi_proto::etcdserverpb as pb;
use mechi_tests::careless::site::Site;

/// Names the first four machines as lost. A recovery heeds that only for those that do not answer.
pub(super) const LOST: &str = "--assume-lost=m0,m1,m2,m3";

/// Five machines, with a cluster on the first `members`.
pub(super) fn site(members: usize) -> Site {
    Site::founded(5, members, false).expect("the cluster starts")
}

/// Writes a key through machine `n`; returns the id of its cluster.
pub(super) fn put(site: &Site, n: usize, key: &'static str) -> u64 {
    let request = pb::PutRequest { key: key.into(), ..Default::default() };
    let put = site.must(n, async |mut client, _| client.kv.put(request.clone()).await).expect("it accepts a write");
    put.into_inner().header.expect("a header").cluster_id
}

/// Whether machine `n`'s cluster has the key.
pub(super) fn has(site: &Site, n: usize, key: &'static str) -> bool {
    site.must(n, async |mut client, _| client.get(key).await).expect("it serves").count == 1
}

/// The machines of the members that machine `n` lists.
pub(super) fn listed(site: &Site, n: usize) -> Vec<usize> {
    site.members(n).expect("it serves").into_iter().map(|(machine, _)| machine).collect()
}

pub(super) fn start(site: &mut Site, machines: &[usize]) {
    machines.iter().for_each(|n| site.start(*n).expect("the program starts"));
}

pub(super) fn kill(site: &Site, machines: &[usize]) {
    machines.iter().for_each(|n| site.kill(*n).expect("it ends"));
}

pub(super) fn freeze(site: &Site, machines: &[usize]) {
    machines.iter().for_each(|n| site.machines[*n].server.freeze().expect("it runs"));
}

pub(super) fn thaw(site: &Site, machines: &[usize]) {
    machines.iter().for_each(|n| site.machines[*n].server.thaw().expect("it runs"));
}

/// Checks that machine `n`'s process ends, with this text in its log.
#[track_caller]
pub(super) fn ends_with(site: &Site, n: usize, text: &str) {
    let log = site.must_end(n).expect("it ends");
    assert!(log.contains(text), "{text:?} is not in:\n{log}");
}

/// Starts machine `n`, and checks that it ends with this text in its log.
#[track_caller]
pub(super) fn is_refused(site: &mut Site, n: usize, text: &str) {
    start(site, &[n]);
    ends_with(site, n, text);
}
