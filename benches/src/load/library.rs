//! Puts through `mechi-client`, which can do what the load generator cannot: TLS and logins.

use super::pool::on_this_thread;
use super::work::{VALUE_BYTES, key};
use anyhow::Result;
use mechi_client::{Client, Config};
use tokio::task::JoinSet;

/// Writes `count` keys over one connection, with `clients` requests at a time.
pub fn puts(config: Config, clients: u64, count: u64) -> Result<()> {
    on_this_thread(async {
        let client = Client::connect(config).await?;
        let mut writers = JoinSet::new();
        for first in 0..clients {
            let client = client.clone();
            writers.spawn(async move {
                for number in (first..count).step_by(clients as usize) {
                    client.put(key(number), vec![b'v'; VALUE_BYTES]).await?;
                }
                anyhow::Ok(())
            });
        }
        writers.join_all().await.into_iter().collect()
    })
}
