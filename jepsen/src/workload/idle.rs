//! Very few requests, only to see whether the cluster serves.

use super::requests::{get, put};
use super::{Counter, Work};
use crate::client::Client;
use std::time::Duration;

const KEY: &str = "idle";

/// The time between two requests of one client.
const PAUSE: Duration = Duration::from_millis(400);

#[derive(Default)]
pub(super) struct Idle {
    steps: Counter,
}

impl Work for Idle {
    async fn step(&self, client: &mut Client) -> bool {
        let step = self.steps.next();
        let succeeded = if step % 2 == 0 {
            client.put(put(KEY, step.to_string())).await.is_ok()
        } else {
            client.range(get(KEY)).await.is_ok()
        };

        tokio::time::sleep(PAUSE).await;
        succeeded
    }
}
