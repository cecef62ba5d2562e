//! Leader election, so that one replica of a component acts at a time.
//!
//! A paused or partitioned leader cannot know that it was replaced, and its requests may arrive at any later time. So
//! the store decides. The leader owns one key under a lease, and that key's creation revision is its *fencing token*.
//! Every transaction of the leader compares the token, so the store refuses the writes of a former leader. A leader
//! that could not renew its lease in time also stops by itself, but that only avoids useless work.
//!
//! The elector does no I/O. [`Elector::next_request`] returns a request, the caller sends it, and passes the response
//! to the method that is named after the request.
//!
//! A new leader should wait until its cache has reached its token. All writes of its predecessor are older.

use crate::keys;
use crate::kv::{Error, Guard, KeyValue, LeaseId, Outcome, Revision, Txn};

/// The lease's default TTL, which is Kubernetes'; etcd's minimum is 2 s.
pub const TTL_MS: u64 = 15_000;

/// The wait before a failed request is repeated.
const RETRY_MS: u64 = 200;

/// A request to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Grant a lease with a TTL of this many milliseconds.
    Grant(u64),
    /// Renew the lease.
    KeepAlive(LeaseId),
    /// Write this transaction, which gains the leadership if no replica has it.
    Campaign(Txn),
}

/// A replica that takes part in an election.
///
/// # Examples
///
/// ```
/// # use mechi_runtime as mechi_controller;
/// use mechi_controller::elect::{Elector, Request, TTL_MS};
/// use mechi_controller::kv::{Outcome, Txn, memory::Memory};
///
/// let now_ms = 0;
/// let mut store = Memory::new(1);
/// let mut elector = Elector::new("backup", "replica-a", TTL_MS);
/// let key = mechi_controller::keys::election("backup");
/// while let Some(request) = elector.next_request(store.get(key.as_bytes()), store.revision(), now_ms) {
///     match request {
///         Request::Grant(ttl_ms) => elector.granted(Ok(store.grant(ttl_ms, now_ms)), now_ms, now_ms),
///         Request::KeepAlive(lease) => elector.kept_alive(store.keep_alive(lease, now_ms), now_ms, now_ms),
///         Request::Campaign(txn) => elector.campaigned(store.txn(&txn), now_ms),
///     }
/// }
/// let write = Txn::new().fenced("backup", elector.active(now_ms).unwrap()).put("last-backup", "today");
/// assert!(matches!(store.txn(&write)?, Outcome::Committed(_)));
///
/// // After the lease has expired, the store refuses the former leader's writes.
/// store.expire(now_ms + 2 * TTL_MS);
/// assert!(matches!(store.txn(&write)?, Outcome::Refused { .. }));
/// # anyhow::Ok(())
/// ```
#[derive(Clone, Debug)]
pub struct Elector {
    component: String,
    key: String,
    identity: String,
    ttl_ms: u64,
    /// The time between two renewals.
    period_ms: u64,
    /// The time without a renewal after which the leader stops.
    deadline_ms: u64,
    lease: Option<Lease>,
    token: Option<Revision>,
    /// Whether a request is in flight.
    is_request_in_flight: bool,
    /// After a failure, no request is sent before this time.
    backoff_until_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    id: LeaseId,
    /// When the last successful renewal was sent.
    renewed_ms: u64,
    /// When to renew it next.
    due_ms: u64,
}

impl Elector {
    /// Creates a candidate for a component's election. If it wins, `identity` becomes the value of the election key.
    pub fn new(component: &str, identity: &str, ttl_ms: u64) -> Self {
        Self {
            component: component.to_owned(),
            key: keys::election(component),
            identity: identity.to_owned(),
            ttl_ms,
            period_ms: ttl_ms / 3,
            deadline_ms: ttl_ms * 2 / 3,
            lease: None,
            token: None,
            is_request_in_flight: false,
            backoff_until_ms: 0,
        }
    }

    /// Sets the time between two renewals, and the time without a renewal after which the leader stops. The defaults
    /// are a third and two thirds of the TTL.
    #[must_use]
    pub fn renewing(self, period_ms: u64, deadline_ms: u64) -> Self {
        Self { period_ms, deadline_ms, ..self }
    }

    /// Holds the election under this key, which must be in the caller's cache.
    #[must_use]
    pub fn at(self, key: String) -> Self {
        Self { key, ..self }
    }

    /// The election's key.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// The value of the election's key while this replica leads.
    pub fn identity(&self) -> &str {
        &self.identity
    }

    /// The lease's TTL.
    pub fn ttl_ms(&self) -> u64 {
        self.ttl_ms
    }

    /// The component's name.
    pub fn component(&self) -> &str {
        &self.component
    }

    /// The fencing token, if this replica is the leader as far as it knows.
    pub fn token(&self) -> Option<Revision> {
        self.token
    }

    /// The fencing token, if this replica is the leader and its lease was renewed recently.
    pub fn active(&self, now_ms: u64) -> Option<Revision> {
        let lease = self.lease?;
        let is_fresh = now_ms < lease.renewed_ms + self.deadline_ms;
        if is_fresh { self.token } else { None }
    }

    /// The lease. A replica that stops should revoke it, so that another one takes over at once.
    pub fn lease(&self) -> Option<LeaseId> {
        self.lease.map(|lease| lease.id)
    }

    /// The next request, if there is one. There is none while a response is outstanding.
    ///
    /// `election` is the election's key in the caller's cache, and `at` is the revision of that cache.
    pub fn next_request(&mut self, election: Option<&KeyValue>, at: Revision, now_ms: u64) -> Option<Request> {
        self.observe(election, at);
        if self.is_request_in_flight || now_ms < self.backoff_until_ms {
            return None;
        }

        // A cache at revision 0 has not been filled, and says nothing about the election.
        let is_vacant = at > 0 && election.is_none();
        let request = match &self.lease {
            None => Request::Grant(self.ttl_ms),
            Some(lease) if now_ms >= lease.due_ms => Request::KeepAlive(lease.id),
            Some(lease) if is_vacant && self.token.is_none() => Request::Campaign(self.campaign(lease.id)),
            Some(_) => return None,
        };

        self.is_request_in_flight = true;
        Some(request)
    }

    /// Builds the transaction that creates the election key if it does not exist.
    fn campaign(&self, lease: LeaseId) -> Txn {
        let key = self.key.clone();
        Txn::new().guard(Guard::Absent { key: key.clone().into() }).put_leased(key, self.identity.clone(), lease)
    }

    /// When to ask for the next request, if nothing happens before.
    pub fn due_ms(&self) -> u64 {
        let renewal_ms = self.lease.map_or(0, |lease| lease.due_ms);
        renewal_ms.max(self.backoff_until_ms)
    }

    /// Takes the response to [`Request::Grant`], which was sent at `asked_ms`.
    pub fn granted(&mut self, answer: Result<LeaseId, Error>, asked_ms: u64, now_ms: u64) {
        self.is_request_in_flight = false;
        match answer {
            Ok(id) => self.lease = Some(Lease { id, renewed_ms: asked_ms, due_ms: asked_ms + self.period_ms }),
            // The store may have granted a lease despite the error. No key is attached to it, so we let it expire.
            Err(_) => self.backoff_until_ms = now_ms + RETRY_MS,
        }
    }

    /// Takes the response to [`Request::KeepAlive`], which was sent at `asked_ms`.
    pub fn kept_alive(&mut self, answer: Result<(), Error>, asked_ms: u64, now_ms: u64) {
        self.is_request_in_flight = false;
        let Some(lease) = &mut self.lease else { return };

        match answer {
            // The store renewed the lease at some point after we sent the request. To be safe, assume the earliest.
            Ok(()) => {
                lease.renewed_ms = asked_ms;
                lease.due_ms = asked_ms + self.period_ms;
            }
            Err(Error::LeaseNotFound) => {
                self.lease = None;
                self.token = None;
            }
            Err(_) => lease.due_ms = now_ms + RETRY_MS,
        }
    }

    /// Takes the response to [`Request::Campaign`]. If the outcome is unknown, the cache will show it.
    pub fn campaigned(&mut self, answer: Result<Outcome, Error>, now_ms: u64) {
        self.is_request_in_flight = false;
        match answer {
            Ok(Outcome::Committed(revision)) => self.token = Some(revision),
            Ok(Outcome::Refused { .. }) => self.backoff_until_ms = now_ms + RETRY_MS,
            Err(Error::LeaseNotFound) => self.lease = None,
            Err(_) => self.backoff_until_ms = now_ms + RETRY_MS,
        }
    }

    /// Updates the leadership from the election's key in a cache at revision `at`.
    fn observe(&mut self, election: Option<&KeyValue>, at: Revision) {
        let own_key = election.filter(|key| self.lease() == Some(key.lease));
        match (self.token, own_key) {
            // The election was won, but the response was lost.
            (None, Some(key)) => self.token = Some(key.created),
            // The cache is recent enough to contain our key, but the key is gone or belongs to another replica.
            (Some(token), None) if at >= token => self.token = None,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::memory::Memory;

    struct Replica(Elector);

    impl Replica {
        fn new(name: &str) -> Self {
            Self(Elector::new("scheduler", name, 3_000))
        }

        fn next_request(&mut self, store: &Memory, now_ms: u64) -> Option<Request> {
            self.0.next_request(store.get(keys::election("scheduler").as_bytes()), store.revision(), now_ms)
        }

        /// Sends the next request and takes the response.
        fn turn(&mut self, store: &mut Memory, now_ms: u64) {
            store.expire(now_ms);
            match self.next_request(store, now_ms) {
                Some(Request::Grant(ttl)) => self.0.granted(Ok(store.grant(ttl, now_ms)), now_ms, now_ms),
                Some(Request::KeepAlive(id)) => self.0.kept_alive(store.keep_alive(id, now_ms), now_ms, now_ms),
                Some(Request::Campaign(txn)) => self.0.campaigned(store.txn(&txn), now_ms),
                None => {}
            }
        }
    }

    #[test]
    fn another_replica_takes_over_when_the_leaders_lease_expires() {
        let mut store = Memory::new(1);
        let (mut one, mut two) = (Replica::new("one"), Replica::new("two"));
        for now in (0..10_000).step_by(100) {
            one.turn(&mut store, now);
            two.turn(&mut store, now);
        }
        let token = one.0.active(10_000).expect("the first one leads");
        assert_eq!(two.0.token(), None);
        // The first replica is paused. The second one takes over when the lease has expired, under a larger token.
        for now in (10_000..14_000).step_by(100) {
            two.turn(&mut store, now);
        }
        let next = two.0.active(13_900).expect("the second one leads");
        assert!(next > token);
        let late = Txn::new().fenced("scheduler", token).put("/mechi-control/pods/a/b", "late");
        assert!(matches!(store.txn(&late), Ok(Outcome::Refused { .. })));
        assert!(matches!(store.txn(&Txn::new().fenced("scheduler", next).put("x", "y")), Ok(Outcome::Committed(_))));
        // When it continues, it knows that it is not the leader even before it has seen the cache.
        assert_eq!(one.0.active(14_000), None);
        one.turn(&mut store, 14_000);
        assert_eq!(one.0.token(), None);
    }

    #[test]
    fn a_stopped_leader_is_replaced_at_once() {
        let mut store = Memory::new(1);
        let (mut one, mut two) = (Replica::new("one"), Replica::new("two"));
        for now in (0..1_000).step_by(100) {
            one.turn(&mut store, now);
            two.turn(&mut store, now);
        }
        store.revoke(one.0.lease().expect("it has one")).expect("it lives");
        two.turn(&mut store, 1_000);
        two.turn(&mut store, 1_200);
        assert!(two.0.active(1_200).is_some());
    }

    #[test]
    fn a_campaign_without_an_answer_is_recognised_as_won() {
        let mut store = Memory::new(1);
        let mut one = Replica::new("one");
        one.turn(&mut store, 0);
        let Some(Request::Campaign(txn)) = one.next_request(&store, 0) else { panic!("it campaigns") };
        let won = store.txn(&txn);
        one.0.campaigned(Err(Error::Unknown("the connection broke".to_owned())), 10);
        assert_eq!(one.0.token(), None);
        one.turn(&mut store, 300);
        assert_eq!(won, Ok(Outcome::Committed(one.0.token().expect("it sees that it won"))));
    }

    #[test]
    fn a_leader_without_renewals_stops_before_its_lease_expires() {
        let mut store = Memory::new(1);
        let mut one = Replica::new("one");
        for now in (0..1_000).step_by(100) {
            one.turn(&mut store, now);
        }
        assert!(one.0.active(1_000).is_some());
        // Renewed at 0 ms; the next renewal at 1,000 ms fails.
        let Some(Request::KeepAlive(_)) = one.next_request(&store, 1_000) else { panic!("it renews") };
        one.0.kept_alive(Err(Error::Unavailable("no leader".to_owned())), 1_000, 1_100);
        assert!(one.0.active(1_999).is_some());
        assert_eq!(one.0.active(2_000), None);
    }

    #[test]
    fn with_the_default_lease_a_leader_that_starves_for_nine_seconds_stays_the_leader() {
        let mut store = Memory::new(1);
        let [mut one, mut two] =
            ["one", "two"].map(|name| Replica(Elector::new("scheduler", name, TTL_MS).renewing(2_000, 10_000)));
        one.turn(&mut store, 0);
        one.turn(&mut store, 0);
        let token = one.0.active(0).expect("it leads");
        assert_eq!(one.0.due_ms(), 2_000);
        for now in (0..60_000).step_by(100) {
            assert_eq!(one.0.active(now), Some(token), "at {now} ms");
            if now % 9_000 == 0 {
                one.turn(&mut store, now);
            }
            two.turn(&mut store, now);
        }
        assert_eq!(two.0.token(), None);
    }
}
