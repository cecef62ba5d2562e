//! Three members with default flags on small disks, which clients and another program fill again and again.
//!
//! No member ends, reads go on, and after a delete and a compaction every member takes puts without a further step.

use futures_util::future::join_all;
use mechi_harness::client::Client;
use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::process::Kind;
use mechi_harness::rng::Rng;
use mechi_harness::size;
use mechi_harness::small_disk::SmallDisk;
use mechi_harness::wait::until;
use mechi_harness::wire::metric;
use mechi_proto::etcdserverpb as pb;
use std::time::Instant;
use tonic::Code;

const MEMBERS: usize = 3;

/// One filling of the cluster, and the way out of it.
#[derive(Debug)]
struct Episode {
    value_bytes: usize,
    /// Clients of each member.
    writers: usize,
    /// Clients first rewrite a part of the data several times, and compact.
    rewrites: bool,
    /// A follower is killed before the cluster is filled, and starts again afterwards.
    loses_follower: bool,
    /// Another program takes the rest of all disks.
    is_rest_taken: bool,
}

impl Episode {
    fn draw(rng: &mut Rng) -> Self {
        Self {
            value_bytes: *rng.pick(&[4 << 10, 64 << 10, 1 << 20]),
            writers: *rng.pick(&[2, 4, 8]),
            rewrites: rng.chance(50),
            loses_follower: rng.chance(50),
            is_rest_taken: rng.chance(60),
        }
    }
}

struct Site {
    cluster: Cluster,
    /// With their sizes in MiB.
    disks: Vec<(SmallDisk, u64)>,
}

impl Site {
    fn start(sizes: [u64; MEMBERS]) -> Self {
        let mut cluster = Cluster::prepare(&Setup::new(Kind::Mechi, MEMBERS, &[])).expect("ports");
        let disks =
            cluster.members.iter_mut().zip(sizes).map(|(member, mib)| (member.on_small_disk(mib), mib)).collect();
        Self { cluster: cluster.started().expect("they serve"), disks }
    }

    fn smallest_mib(&self) -> u64 {
        self.disks.iter().map(|(_, mib)| *mib).min().expect("there are members")
    }

    async fn run(&self, episode: &Episode) {
        println!("{episode:?}");
        if episode.rewrites {
            self.rewrite(episode).await;
        }

        let leader = self.cluster.leader().await.expect("one leads");
        let lost = episode.loses_follower.then_some((leader + 1) % MEMBERS);
        if let Some(lost) = lost {
            self.cluster.kill(lost).expect("it ends");
        }
        self.fill(episode, lost).await;

        let mut behind = Vec::from_iter(lost);
        if episode.is_rest_taken {
            std::thread::scope(|scope| {
                for (disk, _) in &self.disks {
                    scope.spawn(|| disk.fill_at_rest());
                }
            });
            let leader = self.at_leader().await.status().await.expect("answers").raft_applied_index;
            for n in (0..MEMBERS).filter(|n| Some(*n) != lost) {
                let applied = async { anyhow::Ok(self.cluster.connect(n).await?.status().await?.raft_applied_index) };
                behind.extend((!applied.await.is_ok_and(|applied| applied >= leader)).then_some(n));
            }
        }
        if let Some(lost) = lost {
            self.cluster.spawn_only(lost).expect("it starts");
        }

        self.delete_and_compact().await;
        let compacted = Instant::now();
        // A larger disk needs more room for its WAL than the cluster's data has taken.
        for (disk, _) in self.disks.iter().filter(|(_, mib)| *mib > self.smallest_mib()) {
            disk.remove_filler();
        }
        // A member that is behind has no room to catch up.
        for n in behind {
            self.disks[n].0.remove_filler();
        }
        for n in 0..MEMBERS {
            until("every member takes puts again", async || self.put(n).await).await;
        }
        println!("  every member takes puts {:.1?} after the compaction", compacted.elapsed());

        for (disk, _) in &self.disks {
            disk.remove_filler();
        }
        self.cluster.wait_until_equal().await.expect("the members agree");
    }

    /// Writes as much as the smallest disk has to keys that take a fifth of it. Only a lack of pacing could fill it.
    async fn rewrite(&self, episode: &Episode) {
        let keys = (self.smallest_mib() << 20) as usize / 5 / episode.value_bytes;
        let writers = MEMBERS * episode.writers;
        let between_compactions = (keys / 16 / writers).max(1);
        let write = async |writer: usize| {
            let mut client = self.cluster.members[writer % MEMBERS].client().await;
            for (count, n) in (writer..5 * keys).step_by(writers).enumerate() {
                let value = Rng::new(n as u64).bytes(episode.value_bytes);
                let key = format!("rewritten/{}", n % keys);
                loop {
                    let put = client.put(key.clone(), value.clone()).await;
                    // A member with a smaller disk may stay behind until the data is deleted.
                    if put.is_err() || (count % between_compactions == 0 && compact(&mut client).await.is_err()) {
                        client = self.at_leader().await;
                        until("a compaction", async || compact(&mut client).await).await;
                    }
                    if put.is_ok() {
                        break;
                    }
                    until("growth returns", async || self.put(self.cluster.leader().await?).await).await;
                }
            }
        };
        join_all((0..writers).map(write)).await;
    }

    /// Adds keys through all members but the `lost` one, without a compaction, until each refuses.
    async fn fill(&self, episode: &Episode, lost: Option<usize>) {
        let largest_mib = self.disks.iter().map(|(_, mib)| *mib).max().expect("there are members");
        let write = async |writer: usize| {
            let mut client = self.cluster.members[writer % MEMBERS].client().await;
            let mut rng = Rng::new(writer as u64);
            // The others can take more data than fits on a smaller disk. Its member may then serve no client.
            let may_stay_behind = self.disks[writer % MEMBERS].1 < largest_mib;

            for n in 0..(largest_mib << 20) as usize / episode.value_bytes {
                let put = until("a put is acknowledged or refused", async || {
                    match client.put(format!("added/{writer}/{n}"), rng.bytes(episode.value_bytes)).await {
                        Err(status) if status.code() != Code::ResourceExhausted => {
                            if may_stay_behind {
                                client = self.at_leader().await;
                            }
                            Err(status)
                        }
                        answered => Ok(answered),
                    }
                });
                if put.await.is_err() {
                    return n;
                }
            }
            panic!("one client has written a whole disk");
        };

        let writers = (0..MEMBERS * episode.writers).filter(|writer| Some(writer % MEMBERS) != lost);
        let puts: usize = join_all(writers.map(write)).await.into_iter().sum();
        let live_mib = self.at_leader().await.status().await.expect("answers").db_size_in_use >> 20;
        println!("  refused after {puts} puts, with {live_mib} MiB of data");
        assert!(live_mib as u64 >= self.smallest_mib() / 6, "growth is refused with {live_mib} MiB of data");
    }

    async fn at_leader(&self) -> Client {
        self.assert_none_has_ended();
        self.cluster.members[self.cluster.leader().await.expect("one leads")].client().await
    }

    async fn delete_and_compact(&self) {
        until("a full cluster reads", async || self.at_leader().await.get("added/0/0").await).await;
        let delete = pb::DeleteRangeRequest { key: vec![0].into(), range_end: vec![0].into(), prev_kv: false };
        until("a full cluster deletes", async || self.at_leader().await.kv.delete_range(delete.clone()).await).await;
        until("a full cluster compacts", async || compact(&mut self.at_leader().await).await).await;
    }

    /// Whether member `n` takes a put.
    async fn put(&self, n: usize) -> anyhow::Result<()> {
        self.assert_none_has_ended();
        let mut client = self.cluster.connect(n).await?;
        client.put("again", "grown").await?;
        Ok(())
    }

    fn assert_none_has_ended(&self) {
        for (n, member) in self.cluster.members.iter().enumerate() {
            assert_eq!(self.cluster.ended(n), None, "{}", member.log_tail());
        }
    }
}

/// Compacts all history.
async fn compact(client: &mut Client) -> Result<(), tonic::Status> {
    let revision = client.get("none").await?.header.expect("a header").revision;
    match client.kv.compact(pb::CompactionRequest { revision, physical: false }).await {
        // Another client was faster.
        Err(status) if status.code() != Code::OutOfRange => Err(status),
        _ => Ok(()),
    }
}

/// Runs so many `episodes` on disks with some of these `sizes`, which are equal for an even `seed`.
async fn run(seed: u64, sizes: &[u64], episodes: usize) {
    let mut rng = Rng::new(seed);
    let mut drawn = [(); MEMBERS].map(|()| *rng.pick(sizes));
    if seed.is_multiple_of(2) {
        drawn = [drawn.into_iter().min().expect("there are members"); MEMBERS];
    }
    println!("seed {seed}: disks of {drawn:?} MiB");

    let site = Site::start(drawn);
    for _ in 0..episodes {
        site.run(&Episode::draw(&mut rng)).await;
    }
    site.assert_none_has_ended();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_on_small_disks_takes_puts_again_after_a_delete_and_a_compaction() {
    for seed in size::seeds(2, 6) {
        run(seed, &[100, 128, 200], 1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_starts_behind_on_too_small_a_disk_says_how_much_it_lacks_and_returns_with_that() {
    let site = Site::start([250, 250, 100]);
    site.cluster.kill(2).expect("it ends");
    let mut client = site.at_leader().await;
    for n in 0..40 {
        until("a put", async || client.put(format!("key/{n}"), Rng::new(n).bytes(1 << 20)).await).await;
    }

    site.cluster.spawn_only(2).expect("it starts");
    let small = &site.cluster.members[2];
    small.log_with("this member has stepped out");
    let lacking = metric(&small.endpoint(), r#"mechi_disk_lacking_bytes{cause="capacity"}"#).expect("it is exported");
    assert!((30e6..90e6).contains(&lacking), "{lacking}");

    site.disks[2].0.resize((100 << 20) + lacking as u64);
    until("it takes puts", async || site.put(2).await).await;
    site.cluster.wait_until_equal().await.expect("the members agree");
    assert_eq!(metric(&small.endpoint(), "mechi_disk_full"), Some(0.0));
}

mod long {
    use super::*;
    use std::time::Duration;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_cluster_on_disks_of_up_to_two_gibibytes_is_filled_and_freed_again_and_again() {
        for seed in size::seeds(4, 4) {
            run(seed, &[100, 200, 512, 2_048], 3).await;
        }
    }

    /// Each new leader gets the waiting puts of all clients at once, and they are several times its room.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn bursts_of_large_puts_after_changes_of_leader_leave_room_for_a_snapshot() {
        const HANDOVER_PAUSE: Duration = Duration::from_secs(2);

        let site = Site::start([100; MEMBERS]);
        let episode =
            Episode { value_bytes: 1 << 20, writers: 8, rewrites: true, loses_follower: false, is_rest_taken: false };

        let mut handovers = 0;
        let hand_over = async {
            for successor in (0..MEMBERS).cycle() {
                tokio::time::sleep(HANDOVER_PAUSE).await;
                // A member that lags cannot take over.
                if site.cluster.move_leader(successor).await.is_ok() {
                    handovers += 1;
                }
            }
        };
        tokio::select! {
            () = site.rewrite(&episode) => {}
            () = hand_over => unreachable!("the handovers have no end"),
        }
        assert!(handovers > 0, "the leader has never changed");

        // No key is deleted: the keys take only a fifth of each disk.
        until("a compaction", async || compact(&mut site.at_leader().await).await).await;
        for n in 0..MEMBERS {
            until("every member takes puts", async || site.put(n).await).await;
        }
        site.cluster.wait_until_equal().await.expect("the members agree");
    }
}
