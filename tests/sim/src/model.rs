//! The reference model of the store, with the core's types.
//!
//! `mechi-checker` shares no code with the server, so its responses and errors need this conversion before a test can
//! compare the two. The core's own tests include this file, too.

use super::tested_core::outcome::{Error, Response};
use mechi_checker::model::{self, Outcome};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;
use std::ops::Deref;

/// The whole store at every revision that is not compacted.
#[derive(Clone, Debug, Default)]
pub struct Model(model::Model);

impl Deref for Model {
    type Target = model::Model;

    fn deref(&self) -> &model::Model {
        &self.0
    }
}

impl Model {
    /// Runs a request; headers contain only the revision.
    pub fn apply(&mut self, request: &Request) -> Result<Response, Error> {
        use mechi_checker::history::store::Response as Store;

        match self.0.apply(request).map_err(to_core_error)? {
            Outcome::Internal => Ok(Response::Internal),
            Outcome::Alarm(response) => Ok(Response::Alarm(response)),
            Outcome::Store(response) => Ok(match response {
                Store::Put(response) => Response::Put(response),
                Store::DeleteRange(response) => Response::DeleteRange(response),
                Store::Txn(response) => Response::Txn(response),
                Store::Compaction(response) => Response::Compaction(response),
                Store::LeaseGrant(response) => Response::LeaseGrant(response),
                Store::LeaseRevoke(response) => Response::LeaseRevoke(response),
                Store::Range(_) | Store::LeaseKeepAlive(_) | Store::LeaseTimeToLive(_) => {
                    unreachable!("no command of the log is answered by {response:?}")
                }
            }),
        }
    }

    /// Reads a range as `KV.Range` does.
    pub fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.0.range(request).map_err(to_core_error)
    }
}

/// Removes the details of a `QuotaExceeded` error, since the model does not report which quota was exceeded.
pub fn without_details(outcome: Result<Response, Error>) -> Result<Response, Error> {
    outcome.map_err(|error| match error {
        Error::QuotaExceeded(_) => Error::QuotaExceeded(Box::default()),
        error => error,
    })
}

fn to_core_error(error: model::Error) -> Error {
    match error {
        model::Error::KeyNotFound => Error::KeyNotFound,
        model::Error::Compacted => Error::Compacted,
        model::Error::FutureRevision => Error::FutureRevision,
        model::Error::LeaseTtlTooLarge => Error::LeaseTtlTooLarge,
        model::Error::LeaseNotFound => Error::LeaseNotFound,
        model::Error::LeaseExists => Error::LeaseExists,
        model::Error::Corrupt => Error::Corrupt,
        model::Error::QuotaExceeded => Error::QuotaExceeded(Box::default()),
        model::Error::QuotaRuleNotFound => Error::QuotaRuleNotFound,
    }
}
