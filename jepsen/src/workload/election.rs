//! An election: clients lead one after the other and proclaim values, while the others observe the leader.

use super::ownership::{self, Ownership};
use super::requests::{op_put, put};
use super::{Counter, Work};
use crate::client::{Client, Failure, Outcome};
use mechi_checker::history::store::revision;
use mechi_checker::history::value::{Election, Value};
use mechi_proto::etcdserverpb as pb;

pub(super) const NAME: &str = "election";

#[derive(Default)]
pub(super) struct Candidates {
    values: Counter,
}

impl Work for Candidates {
    async fn step(&self, client: &mut Client) -> bool {
        if client.rng().chance(60) { observe(client).await.is_ok() } else { self.lead(client).await.is_ok() }
    }
}

impl Candidates {
    /// Campaigns, proclaims a few values, and resigns.
    async fn lead(&self, client: &mut Client) -> Outcome<()> {
        let campaign = |fence, until_ns| Value::Election(Election::Campaign { name: NAME.into(), fence, until_ns });
        let leadership = ownership::acquire(client, NAME, &self.next_value(), campaign).await?;

        for _ in 0..client.rng().below(4) {
            ownership::maybe_outsleep_lease(client, 1_000).await;
            // After a failure, return without resigning. Either another client leads now, or the outcome is unknown. In
            // the second case, the history treats this client as a new process that has never been the leader.
            self.proclaim(client, &leadership).await?;
        }

        let resign = Value::Election(Election::Resign { name: NAME.into(), fence: leadership.fence });
        ownership::release(client, &leadership, resign).await;
        Ok(())
    }

    /// Changes the leader's value, if the client still leads.
    async fn proclaim(&self, client: &mut Client, leadership: &Ownership) -> Outcome<()> {
        let value = self.next_value();
        let operation =
            Value::Election(Election::Proclaim { name: NAME.into(), fence: leadership.fence, value: value.clone() });
        client.begin(operation.clone());

        let update = op_put(pb::PutRequest { lease: leadership.lease, ..put(leadership.key.clone(), value) });
        let failure = match client.txn(vec![leadership.guard()], vec![update], vec![]).await {
            Ok(response) if response.succeeded => {
                client.succeed(operation, Some(revision(&response.header)));
                return Ok(());
            }
            Ok(_) => Failure::Definite("it no longer leads".into()),
            Err(failure) => failure,
        };
        client.fail(operation, &failure);
        Err(failure)
    }

    fn next_value(&self) -> String {
        format!("value {}", self.values.next())
    }
}

/// Reads which client leads, and its value.
async fn observe(client: &mut Client) -> Outcome<()> {
    let operation = |fence, value| Value::Election(Election::Observe { name: NAME.into(), fence, value });
    client.begin(operation(None, None));

    let outcome = ownership::read_owner(client, NAME).await;
    match &outcome {
        Ok(Some(leader)) => {
            let value = String::from_utf8_lossy(&leader.value).into_owned();
            client.succeed(operation(Some(leader.create_revision), Some(value)), None);
        }
        Ok(None) => client.succeed(operation(None, None), None),
        Err(failure) => client.fail(operation(None, None), failure),
    }
    outcome.map(drop)
}
