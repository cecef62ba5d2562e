//! Times each operation of the API once, on data that was written in random order and that nobody has read yet.
//!
//! A steady load shows only the paths that it keeps warm. These figures show the others. Each operation checks its
//! response, and has keys of its own as far as possible, so that it does not find values that another one has loaded.

mod data;
mod stopwatch;
mod reads;
mod interfaces;
mod copies;
mod writes;
pub mod table;

pub use data::Size;

use crate::load::pool::on_this_thread;
use crate::servers::{Programs, Servers};
use anyhow::Result;
use data::Data;
use mechi_harness::client::Client;
use mechi_harness::process::Kind;
use std::time::Duration;
use stopwatch::Stopwatch;
pub use stopwatch::Timing;

/// The calls that one figure of a short operation adds up.
const CALLS: usize = 200;

/// A server with its data, and the figures so far.
struct Bench<'a> {
    programs: &'a Programs,
    kind: Kind,
    servers: &'a Servers,
    client: Client,
    data: Data,
    watch: Stopwatch,
    /// The revision after the first of the two writes of every key.
    old_revision: i64,
}

/// Fills a fresh server, leaves it alone for `rest`, and times all operations. `seed` chooses the keys and values.
pub fn measure(programs: &Programs, kind: Kind, size: Size, seed: u64, rest: Duration) -> Result<Vec<Timing>> {
    let servers = Servers::start(programs, kind, 1, &[])?;
    let watch = Stopwatch::new(servers.leader_pid()?, !rest.is_zero());

    on_this_thread(async {
        let mut client = Client::connect(&servers.leader()[0]).await?;
        let mut data = Data::new(size, seed);
        let old_revision = data.write_all(&mut client).await?;
        data.write_all(&mut client).await?;
        tokio::time::sleep(rest).await;

        let mut bench = Bench { programs, kind, servers: &servers, client, data, watch, old_revision };
        bench.read_index().await?;
        // This comes before the many small writes: a new member of etcd may hang if it is 5,000 entries behind.
        bench.copy().await?;
        bench.read_some().await?;
        bench.use_gateway().await?;
        bench.use_mechictl().await?;
        bench.write_some().await?;
        bench.read_history().await?;
        bench.read_all().await?;
        bench.shrink().await?;
        bench.use_leases().await?;
        bench.use_users().await?;
        Ok(bench.watch.timings)
    })
}

impl Bench<'_> {
    fn endpoint(&self) -> String {
        self.servers.leader().remove(0)
    }
}
