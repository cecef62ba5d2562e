//! Reads, writes and compare-and-sets on registers.
//!
//! Knossos searches for a linearization, which takes exponential time. So each register is retired after a few hundred
//! operations, and a new one takes its place.

use super::Work;
use super::requests::{get, has_value, op_put, parse_number, put};
use crate::client::{Client, Failure, Outcome};
use mechi_checker::history::store::revision;
use mechi_checker::history::value::{Register, RegisterCall, RegisterState, Value};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::KeyValue;
use pb::response_op::Response as TxnOpResponse;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

/// A register's key is this prefix and its number.
pub(crate) const PREFIX: &str = "r/";

/// The registers that are in use at once.
const SLOTS: usize = 3;

const OPERATIONS_PER_REGISTER: u32 = 200;

/// The error of a compare-and-set whose comparison was false.
const COMPARISON_FAILED: &str = "it has another value";

#[derive(Default)]
pub(super) struct Registers {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    slots: [Slot; SLOTS],
    next_register: i64,
    last_value: i64,
    /// The last value that a client saw in each register, so that some compare-and-sets succeed.
    seen_values: BTreeMap<i64, i64>,
}

#[derive(Default)]
struct Slot {
    register: i64,
    operations_left: u32,
}

impl Registers {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic while locked")
    }
}

impl State {
    /// Returns the slot's register, and counts one operation on it. A used-up register is first replaced by a new one.
    fn use_slot(&mut self, position: usize) -> i64 {
        let slot = &mut self.slots[position];
        if slot.operations_left == 0 {
            *slot = Slot { register: self.next_register, operations_left: OPERATIONS_PER_REGISTER };
            self.next_register += 1;
        }
        slot.operations_left -= 1;
        slot.register
    }

    /// Chooses a call, given a random `roll` below 10. No value is written twice.
    fn choose_call(&mut self, register: i64, roll: u64) -> RegisterCall {
        self.last_value += 1;
        match (roll, self.seen_values.get(&register)) {
            (0..4, _) => RegisterCall::Read,
            (4..7, _) | (_, None) => RegisterCall::Write(self.last_value),
            (_, Some(seen)) => RegisterCall::Cas { from: *seen, to: self.last_value },
        }
    }
}

impl Work for Registers {
    async fn step(&self, client: &mut Client) -> bool {
        let slot = client.rng().below(SLOTS as u64) as usize;
        let roll = client.rng().below(10);
        let register = self.state().use_slot(slot);
        let call = self.state().choose_call(register, roll);

        match run_call(client, register, call).await {
            Ok(seen) => {
                if let Some(value) = seen.value {
                    self.state().seen_values.insert(register, value);
                }
                true
            }
            // A false comparison shows that the member serves, so there is no reason to back off.
            Err(failure) => failure.is_refusal_with(COMPARISON_FAILED),
        }
    }
}

/// Runs one call on a register, and records it as one operation.
pub(super) async fn run_call(client: &mut Client, register: i64, call: RegisterCall) -> Outcome<RegisterState> {
    let operation = |seen| Value::Register(Register { key: register, call, seen });
    client.begin(operation(None));

    let key = format!("{PREFIX}{register}");
    let outcome = match call {
        RegisterCall::Read => read(client, key).await,
        RegisterCall::Write(value) => write(client, key, value).await,
        RegisterCall::Cas { from, to } => compare_and_set(client, key, from, to).await,
    };

    match &outcome {
        Ok(seen) => client.succeed(operation(Some(*seen)), seen.mod_revision),
        Err(failure) => client.fail(operation(None), failure),
    }
    outcome
}

async fn read(client: &mut Client, key: String) -> Outcome<RegisterState> {
    let response = client.range(get(key)).await?;
    let Some(kv) = response.kvs.first() else {
        return Ok(RegisterState { value: None, version: None, mod_revision: None });
    };

    let value = parse_number(&kv.value).ok_or_else(Failure::unexpected_response)?;
    Ok(RegisterState { value: Some(value), version: Some(kv.version), mod_revision: Some(kv.mod_revision) })
}

async fn write(client: &mut Client, key: String, value: i64) -> Outcome<RegisterState> {
    let response = client.put(put_with_previous(key, value)).await?;
    Ok(state_after_write(value, response.prev_kv.as_ref(), revision(&response.header)))
}

async fn compare_and_set(client: &mut Client, key: String, from: i64, to: i64) -> Outcome<RegisterState> {
    let guard = has_value(key.clone(), from.to_string());
    let response = client.txn(vec![guard], vec![op_put(put_with_previous(key, to))], vec![]).await?;
    if !response.succeeded {
        return Err(Failure::Definite(COMPARISON_FAILED.into()));
    }

    match response.responses.first().and_then(|op| op.response.as_ref()) {
        Some(TxnOpResponse::ResponsePut(put)) => {
            Ok(state_after_write(to, put.prev_kv.as_ref(), revision(&response.header)))
        }
        _ => Err(Failure::unexpected_response()),
    }
}

/// A put that returns the key's previous state, so that the client can compute the new version number.
fn put_with_previous(key: String, value: i64) -> pb::PutRequest {
    pb::PutRequest { prev_kv: true, ..put(key, value.to_string()) }
}

fn state_after_write(value: i64, previous: Option<&KeyValue>, revision: i64) -> RegisterState {
    let version = previous.map_or(0, |previous| previous.version) + 1;
    RegisterState { value: Some(value), version: Some(version), mod_revision: Some(revision) }
}
