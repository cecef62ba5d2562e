//! Increments a counter concurrently with other processes: `cargo run -p mechi-client --example guarded_update --
//! ENDPOINT`.
//!
//! A failed compare is retried. An unknown outcome is not: reading and incrementing again could count twice.

use mechi_client::{Client, Compare, Config, Error, Put, Txn};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let endpoint = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:2379".to_owned());
    let client = Client::connect(Config::new([endpoint])).await?;
    for attempt in 1..=10 {
        let found = client.get("counter").await?;
        let (count, revision) = match &found {
            Some(found) => (std::str::from_utf8(&found.value)?.parse::<u64>()?, found.mod_revision),
            None => (0, 0),
        };
        let update = Txn::new()
            .when(Compare::mod_revision("counter").equal(revision))
            .and_then(Put::new("counter", (count + 1).to_string()));
        match client.txn(update).await {
            Ok(answer) if answer.succeeded => {
                println!("{} at attempt {attempt}", count + 1);
                return Ok(());
            }
            Ok(_) => println!("another process changed the counter; retrying"),
            Err(Error::OutcomeUnknown { cause }) => anyhow::bail!("the counter may have been incremented: {cause}"),
            Err(error) => return Err(error.into()),
        }
    }
    anyhow::bail!("too many conflicts")
}
