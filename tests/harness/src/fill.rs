//! Fills a store with incompressible data, through several clients at once.

use crate::client::Client;
use crate::rng::Rng;

const WRITERS: u64 = 16;

/// Bytes of a value of [`churn`].
const CHURN_BYTES: usize = 128 << 10;

/// Puts `count` random values of `bytes` bytes; `key` maps the number of a value to its key.
///
/// # Panics
///
/// Panics if a put fails.
pub async fn fill(endpoint: &str, seed: u64, count: u64, bytes: usize, key: fn(u64) -> String) {
    let mut writers = Vec::new();
    for first in 0..WRITERS {
        let endpoint = endpoint.to_owned();
        writers.push(tokio::spawn(async move {
            let mut client = Client::connect(&endpoint).await.expect("connects");
            for n in (first..count).step_by(WRITERS as usize) {
                let value = Rng::new((seed << 32) | n).bytes(bytes);
                client.put(key(n), value).await.expect("puts");
            }
        }));
    }

    for writer in writers {
        writer.await.expect("no writer panics");
    }
}

/// Overwrites 64 keys, `churn/00` and so on, with `mib` MiB in all.
///
/// # Panics
///
/// Panics if a put fails.
pub async fn churn(endpoint: &str, mib: u64, seed: u64) {
    let count = (mib << 20) / CHURN_BYTES as u64;
    fill(endpoint, seed, count, CHURN_BYTES, |n| format!("churn/{:02}", n % 64)).await;
}
