//! What operators do besides procedures: they leave files in a member's folders, and change its flags at restarts.

use super::operator::Operator;
use super::site::{MUST_MAX, Site};
use crate::litter::Litter;
use anyhow::{Context, Result};
use mechi_harness::wait;
use mechi_proto::etcdserverpb as pb;

/// The largest `--max-request-bytes` of a start.
const RAISED_REQUEST_BYTES: usize = 10 << 20;

/// The size of a request that only such a member admits. Under the default flag, no message of raft is as large.
const LARGE_REQUEST_BYTES: usize = 7 << 20;

impl Site {
    /// Draws the limits of machine `n`'s next start. They are variables, which its unit's flags do not contradict.
    pub(super) fn vary_limits(&mut self, n: usize) {
        let Some(rng) = &mut self.limits else { return };
        let limits = [
            ("ETCD_MAX_REQUEST_BYTES", *rng.pick(&[3 << 19, RAISED_REQUEST_BYTES])),
            ("ETCD_MAX_TXN_OPS", *rng.pick(&[128, 1_000])),
        ];

        let env = &mut self.machines[n].server.env;
        env.retain(|(name, _)| limits.iter().all(|(varied, _)| name != varied));
        env.extend(limits.map(|(name, value)| (name.to_owned(), value.to_string())));
    }

    fn admits_large_requests(&self, n: usize) -> bool {
        self.machines[n].server.env.contains(&("ETCD_MAX_REQUEST_BYTES".into(), RAISED_REQUEST_BYTES.to_string()))
    }
}

impl Operator {
    /// Sends a request that only some members would admit, and that all must replicate. It stores nothing.
    pub(super) fn send_large_request(&mut self) -> Result<()> {
        let Some(via) = self.machines().into_iter().find(|n| self.site.admits_large_requests(*n)) else {
            return Ok(());
        };
        self.site.note(format!("send a large request through machine {via}"));
        let request = pb::DeleteRangeRequest { key: vec![b'x'; LARGE_REQUEST_BYTES].into(), ..Default::default() };
        // Whether it is acknowledged in time depends on the machine's speed; once it is in a log, it must not hold up
        // others.
        self.site.ask(&[via], async |mut client, _| client.kv.delete_range(request.clone()).await);

        for n in self.machines() {
            let served = self.site.must(n, async |mut client, _| client.put("/after-large", "").await);
            served.context("O9: a large request has stopped a member")?;
        }
        Ok(())
    }

    /// Leaves files in every folder of each member.
    pub(super) fn scatter_litter(&mut self) {
        for n in self.machines() {
            let mut roots = vec![self.site.seen(&self.site.data_dir(n))];
            roots.extend(self.site.machines[n].wal_dir.iter().map(|folder| self.site.seen(folder)));
            self.litter.push(Litter::scatter(&roots, &self.litter.len().to_string()));
        }
    }

    /// Checks the litter in all folders that the operator has not wiped or replaced.
    pub(super) fn check_litter(&mut self) -> Result<()> {
        for litter in &mut self.litter {
            litter.forget_replaced();
            // A member that sets its database aside moves the files with it for a moment.
            wait::blocking_within(MUST_MAX, || litter.check()).context("O13: a member has touched foreign files")?;
        }
        Ok(())
    }
}
