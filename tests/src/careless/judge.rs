//! Writes through every running member, and checks that one cluster accepts the writes and keeps them.

use super::load::Load;
use super::site::{MUST_MAX, Site};
use anyhow::{Result, bail, ensure};
use mechi_proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// How long two clusters may both accept writes after they can reach each other.
const FENCE_MAX: Duration = Duration::from_secs(10);

/// A set of keys.
pub type Keys = BTreeSet<String>;

/// What clients were promised.
#[derive(Debug, Default)]
pub struct Judge {
    /// The clients that write all the time.
    pub(super) load: Option<Load>,
    /// Whether a cluster must not accept any write after its successor has.
    is_strict: bool,
    rounds: u64,
    /// The keys that each cluster must have, by its id.
    owed: BTreeMap<u64, Keys>,
    /// The keys that each machine's data directory is known to hold.
    held: BTreeMap<usize, Keys>,
    /// The keys that a new cluster must have, by the machine on which a command has announced it.
    announced: BTreeMap<usize, Keys>,
    /// The cluster that has accepted writes last.
    newest: u64,
    /// The number of acknowledged writes.
    writes: u64,
    /// The reads that were checked for lost writes, and those that failed or timed out.
    checked: u64,
    skipped: u64,
}

impl Judge {
    /// A judge for sequences without overrides, in which no old cluster may serve until it is fenced.
    pub(super) fn strict() -> Self {
        Self { is_strict: true, ..Self::default() }
    }

    /// Whether a second cluster has accepted writes.
    pub(super) fn has_seen_successor(&self) -> bool {
        self.owed.len() > 1
    }

    /// All keys that the cluster which served last has acknowledged or taken over.
    pub fn acknowledged(&self) -> Keys {
        let written = self.load.iter().flat_map(|load| load.keys(self.newest));
        self.owed.get(&self.newest).into_iter().flatten().cloned().chain(written).collect()
    }

    /// The cluster that served last has acknowledged a write of `key`.
    pub(super) fn owe(&mut self, key: &str) {
        self.owed.entry(self.newest).or_default().insert(key.to_owned());
    }

    /// A command has said that a new cluster begins on machine `n` with only these keys.
    pub fn announce(&mut self, n: usize, keys: Keys) {
        self.held.insert(n, keys.clone());
        self.announced.insert(n, keys);
    }

    /// A command has said that a new cluster begins with the data of machine `n`.
    pub fn announce_recovery(&mut self, n: usize) {
        self.announce(n, self.held.get(&n).cloned().unwrap_or_default());
    }

    /// Machine `n` has lost its data directory, or got another one.
    pub fn forget(&mut self, n: usize) {
        self.held.remove(&n);
        self.announced.remove(&n);
    }

    /// Checks the running members; returns those that accept writes.
    ///
    /// - Errors: a violation.
    pub fn check(&mut self, site: &Site) -> Result<Vec<usize>> {
        let deadline = Instant::now() + FENCE_MAX;
        loop {
            let mut clusters = self.round(site)?;
            if clusters.len() <= 1 {
                return Ok(clusters.pop_first().map(|(_, machines)| machines).unwrap_or_default());
            }
            ensure!(Instant::now() < deadline, "O1: two clusters accept writes: {clusters:x?}");
        }
    }

    /// Checks the running members until some accept writes, and one has served the check for lost writes; returns them.
    ///
    /// - Errors: a violation; one is that none does in time.
    pub fn check_quorum(&mut self, site: &Site) -> Result<Vec<usize>> {
        let deadline = Instant::now() + MUST_MAX;
        loop {
            let (checked, serving) = (self.checked, self.check(site)?);
            if !serving.is_empty() && self.checked > checked {
                return Ok(serving);
            }
            if Instant::now() >= deadline {
                ensure!(serving.is_empty(), "no verdict: machines {serving:?} accept writes, and serve no read");
                bail!("O4: the quorum is lost");
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Writes a key through each running member, then reads all keys through each. Returns the members that have
    /// accepted the write, by their clusters.
    fn round(&mut self, site: &Site) -> Result<BTreeMap<u64, Vec<usize>>> {
        self.rounds += 1;
        let key = |n: usize| format!("{}/{n}", self.rounds);
        let running: Vec<usize> = (0..site.machines.len()).filter(|n| site.runs(*n)).collect();
        let put = site.ask(&running, async |mut client, n| {
            let request = PutRequest { key: key(n).into(), ..Default::default() };
            Ok((client.kv.put(request).await?.into_inner().header.unwrap_or_default().cluster_id, key(n)))
        });
        let mut clusters = BTreeMap::<u64, Vec<usize>>::new();
        put.iter().for_each(|(n, (cluster, _))| clusters.entry(*cluster).or_default().push(*n));
        for (cluster, machines) in &clusters {
            let is_replaced = *cluster != self.newest && self.owed.contains_key(cluster);
            ensure!(!(self.is_strict && is_replaced), "O1: two clusters have accepted writes; now {clusters:x?}");
            if !self.owed.contains_key(cluster) {
                let announced = machines.iter().find_map(|n| self.announced.get(n));
                let Some(keys) = announced.cloned().or_else(|| self.owed.is_empty().then(Keys::new)) else {
                    bail!("O2: machines {machines:?} serve a new cluster {cluster:x}, which no command has announced");
                };
                self.owed.insert(*cluster, keys);
            }
            machines.iter().for_each(|n| drop(self.announced.remove(n)));
            self.newest = *cluster;
        }
        let writers: Vec<usize> = put.iter().map(|(n, _)| *n).collect();
        for (_, (cluster, key)) in put {
            self.owed.entry(cluster).or_default().insert(key);
            self.writes += 1;
        }
        for (cluster, owed) in &mut self.owed {
            owed.extend(self.load.iter().flat_map(|load| load.keys(*cluster)));
        }
        let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), keys_only: true, ..Default::default() };
        let read = site.ask(&writers, async |mut client, _| Ok(client.kv.range(all.clone()).await?.into_inner()));
        self.compare(writers.len(), read)?;
        self.load.iter().try_for_each(Load::check)?;
        site.note(format!("round {}: writes are accepted by {clusters:x?}", self.rounds));
        Ok(clusters)
    }

    /// Compares the responses to so many `reads` of all keys with what was acknowledged.
    fn compare(&mut self, reads: usize, responses: Vec<(usize, RangeResponse)>) -> Result<()> {
        self.skipped += (reads - responses.len()) as u64;
        for (n, found) in responses {
            let cluster = found.header.unwrap_or_default().cluster_id;
            let keys: Keys = found.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect();
            let Some(owed) = self.owed.get(&cluster) else { bail!("O2: machine {n} serves a new cluster {cluster:x}") };
            let lost: Vec<&String> = owed.difference(&keys).collect();
            ensure!(lost.is_empty(), "O3: writes are lost: machine {n} of cluster {cluster:x} lacks {lost:?}");
            // Scripts delete other keys, and leases expire.
            self.held.insert(n, owed.clone());
            self.checked += 1;
        }
        Ok(())
    }

    /// Ends a sequence; returns the number of acknowledged writes.
    ///
    /// - Errors: more than a quarter of the checks for lost writes were skipped.
    pub fn finish(&self) -> Result<u64> {
        let Self { checked, skipped, .. } = self;
        ensure!(*checked > 0 && skipped * 3 <= *checked, "no verdict: {skipped} reads failed, {checked} were checked");
        Ok(self.writes + self.load.as_ref().map_or(0, Load::writes) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sequence_fails_if_a_write_is_lost_or_too_many_reads_time_out() {
        let verdict = |acknowledged: &[&str], reads: usize, responses: usize| {
            let owed = [(0, acknowledged.iter().map(ToString::to_string).collect())].into();
            let mut judge = Judge { owed, ..Judge::default() };
            let judged = judge.compare(reads, vec![Default::default(); responses]).and_then(|()| judge.finish());
            judged.map_err(|why| why.to_string().split(':').next().unwrap().to_owned())
        };
        assert_eq!(verdict(&[], 4, 3), Ok(0));
        assert_eq!(verdict(&["k"], 1, 1), Err("O3".into()));
        for (reads, responses) in [(0, 0), (4, 0), (4, 2)] {
            assert_eq!(verdict(&[], reads, responses), Err("no verdict".into()));
        }
    }
}
