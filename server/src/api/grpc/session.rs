//! The context of one call: the server, the client's connection, and the user for whom the handler acts.

use crate::admission::fair_queue::{Class, Queues};
use crate::api::grpc::origin::Origin;
use crate::api::grpc::response_header;
use crate::api::grpc::server::Server;
use crate::api::grpc::status::Status;
use crate::auth::Credentials;
use crate::limits::SEAT_BYTES;
use crate::traffic::{Cost, Folders};
use crate::watch::WatchStream;
use mechi_core::auth::Caller;
use mechi_core::auth::access::Checked;
use mechi_core::command;
use mechi_core::outcome::{Error, Response};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;
use std::sync::Arc;

/// The context of one call, for a handler that acts for a user.
#[derive(Clone)]
pub struct Session {
    /// The server.
    pub server: Arc<Server>,
    /// The client's user at the start of the call.
    pub caller: Caller,
    /// The call's token or certificate; `None` if the call needed no permission check.
    pub(super) credentials: Option<Arc<Credentials>>,
    pub(super) origin: Arc<Origin>,
    /// The size of the request message; 0 in a stream.
    pub(super) request_bytes: usize,
}

impl Session {
    /// Checks a request as etcd's API layer does, proposes it, and waits until it is applied.
    pub async fn propose(&self, mut request: Request) -> Result<Response, Status> {
        use Request::{DeleteRange, LeaseGrant, LeaseRevoke, Put, Txn};

        command::check(&request, &self.server.options.request_limits())?;

        let _memory = self.origin.outbox.hold_write(self.request_bytes).ok_or(Error::TooManyRequests)?;

        // Writes of keys and leases wait for their turn in the fair queues. A larger write takes more *seats*, the
        // permits that bound how much of a client's work runs at once.
        let queues = self.queues();
        let _seats = match request {
            Put(_) | DeleteRange(_) | Txn(_) | LeaseGrant(_) | LeaseRevoke(_) => {
                Some(queues.admit(Class::Write, 1 + self.request_bytes / SEAT_BYTES).await?)
            }
            _ => None,
        };

        // If a quota rule refuses one branch of a txn, the txn may be proposed without that branch. It then fails only
        // if its comparisons choose the removed branch.
        let member = &self.server.member;
        let removed = member.remove_refused_branch(&self.caller, &mut request);
        let response = member.propose(self.origin.author(&self.caller), request).await?;
        match removed {
            Some(removed) if removed.was_chosen(&response) => Err(member.refuse_by_rule(removed.refusal).into()),
            _ => Ok(response),
        }
    }

    /// Identifies the client's user again, because a stream can outlive its token.
    ///
    /// # Errors
    ///
    /// `InvalidAuthToken`. For a client on another machine also `LocalClientsOnly` and `UserEmpty`.
    pub async fn identify(&self) -> Result<Caller, Error> {
        let member = &self.server.member;
        let caller = member.identify(self.credentials.as_deref().unwrap_or(&Credentials::default())).await?;
        self.server.admit(self.origin.address, caller, Checked::WithData)
    }

    /// Like [`Session::identify`], but also accepts a token that this member has issued only for backups.
    pub(super) async fn identify_for_backup(&self) -> Result<Caller, Error> {
        match self.credentials.as_ref().and_then(|credentials| self.server.member.backup_user(credentials)) {
            Some(caller) => self.server.admit(self.origin.address, caller, Checked::WithData),
            None => self.identify().await,
        }
    }

    /// Updates `caller` after a long wait, in which users or roles may have changed.
    ///
    /// If the token has expired meanwhile, `caller` stays as it is, and is accepted until users or roles change.
    pub(super) async fn refresh_caller(&mut self) {
        if let Ok(caller) = self.identify().await {
            self.caller = caller;
        }
    }

    /// The fair queues in which this call waits.
    pub(super) fn queues(&self) -> Arc<Queues> {
        self.origin.queues(&self.caller)
    }

    /// Opens a watch stream, whose events count against this call's connection.
    pub(super) fn open_watch_stream(&self) -> WatchStream {
        self.server.member.watch(self.origin.traffic_address.clone(), self.origin.outbox.clone())
    }

    /// Adds the cost of a stream's message to the traffic statistics. Unary handlers need not call this, because `Call`
    /// records their cost.
    pub(super) fn record_traffic(&self, caller: &Caller, folders: &Folders, cost: Cost) {
        self.server.member.traffic().record(&self.origin.traffic_address, caller, folders, cost);
    }

    /// Completes the header of a response.
    pub fn fill_header(&self, header: &mut Option<pb::ResponseHeader>) {
        response_header::fill(&self.server.member, header);
    }
}

/// Lets a handler that needs no user take only the server.
impl From<Session> for Arc<Server> {
    fn from(session: Session) -> Self {
        session.server
    }
}
