//! A set in one key. A client adds an element by reading the set and writing it back under a guard.

use super::requests::{format_numbers, get, modified_at, op_put, parse_numbers, put};
use super::{Counter, Work};
use crate::client::{Client, Failure, Outcome};
use mechi_checker::history::store::revision;
use mechi_checker::history::value::{Set, Value};
use mechi_proto::etcdserverpb as pb;
use std::time::Duration;
use tokio::time::Instant;

pub(super) const KEY: &str = "set";

/// The elements that a run adds in its planned time. Each write contains the whole set, so the set must stay small.
const ELEMENTS: u128 = 600;

pub(super) struct GrowingSet {
    elements: Counter,
    start: Instant,
    planned_length: Duration,
}

impl GrowingSet {
    pub(super) fn new(seconds: u64) -> Self {
        Self { elements: Counter::default(), start: Instant::now(), planned_length: Duration::from_secs(seconds) }
    }

    /// The next element, if it is due. The elements are spread evenly over the run, so that some are added during every
    /// fault.
    fn due_element(&self) -> Option<i64> {
        let planned_ms = self.planned_length.as_millis().max(1);
        let head_start_ms = planned_ms / 50;
        let due_count = ELEMENTS * (self.start.elapsed().as_millis() + head_start_ms) / planned_ms;
        self.elements.next_below(due_count as i64)
    }
}

impl Work for GrowingSet {
    async fn step(&self, client: &mut Client) -> bool {
        if client.rng().chance(60)
            && let Some(element) = self.due_element()
        {
            return add(client, KEY, element, Guard::Unchanged).await.is_ok();
        }
        read(client, KEY).await.is_ok()
    }
}

/// The condition for writing the set back.
#[derive(Clone, Debug)]
pub(super) enum Guard {
    /// No client has written the set since it was read.
    Unchanged,
    /// The client still holds a lock.
    Fence(pb::Compare),
    /// No condition. Elements that others have added since the read are lost.
    None,
}

/// Adds an element, and records that as one operation.
pub(super) async fn add(client: &mut Client, key: &'static str, element: i64, guard: Guard) -> Outcome<()> {
    let operation = Value::Set(Set::Add(element));
    client.begin(operation.clone());

    let outcome = read_and_write_back(client, key, element, guard).await;
    match &outcome {
        Ok(response) => client.succeed(operation, response.header.map(|header| header.revision)),
        Err(failure) => client.fail(operation, failure),
    }
    outcome.map(drop)
}

async fn read_and_write_back(
    client: &mut Client,
    key: &'static str,
    element: i64,
    guard: Guard,
) -> Outcome<pb::TxnResponse> {
    let unreadable = |failure: Failure| Failure::Definite(format!("it could not be read: {}", failure.reason()));
    let found = client.range(get(key)).await.map_err(unreadable)?;
    // A missing key counts as an empty set, last written at revision 0.
    let current = found.kvs.into_iter().next().unwrap_or_default();

    let mut elements = parse_numbers(&current.value).unwrap_or_default();
    elements.push(element);
    let compare = match guard {
        Guard::Unchanged => vec![modified_at(key, current.mod_revision)],
        Guard::Fence(fence) => vec![fence],
        Guard::None => vec![],
    };

    let response = client.txn(compare, vec![op_put(put(key, format_numbers(&elements)))], vec![]).await?;
    if !response.succeeded {
        return Err(Failure::Definite("the guard was false".into()));
    }
    Ok(response)
}

/// Reads the set, and records that as one operation.
pub(super) async fn read(client: &mut Client, key: &'static str) -> Outcome<()> {
    let operation = Value::Set(Set::Read(None));
    client.begin(operation.clone());

    let failure = match client.range(get(key)).await {
        Ok(response) => {
            let value = response.kvs.first().map_or(&[][..], |kv| &kv.value);
            if let Some(elements) = parse_numbers(value) {
                let result = Value::Set(Set::Read(Some(elements.into_iter().collect())));
                client.succeed(result, Some(revision(&response.header)));
                return Ok(());
            }
            Failure::unexpected_response()
        }
        Err(failure) => failure,
    };
    client.fail(operation, &failure);
    Err(failure)
}
