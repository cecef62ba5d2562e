//! Tracks the requests that wait for a read point.
//!
//! A *read point* is a commit index that a quorum has confirmed. Clients need one for a linearizable read, and the
//! lessor for its decisions. Each such reader first waits for the confirmation, and then for apply to reach that index.

use crate::input::Token;
use crate::types::{Index, LeaseId, MonoMillis, Term};
use std::collections::{BTreeMap, VecDeque};

/// The tokens of the member's own reads lie above this number, and those of clients below it.
const OWN_TOKEN_BASE: u64 = 1 << 63;

/// The purpose of a read point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reader {
    /// A client's linearizable read.
    Client(Token),
    /// A keep-alive. The read point shows that this member still led after the keep-alive arrived.
    KeepAlive { id: LeaseId, token: Token },
    /// A client's query for a lease's remaining time.
    TimeToLive { id: LeaseId, token: Token },
    /// The lessor becomes active in this term once all entries of earlier terms are applied.
    Promotion { term: Term },
    /// Leases whose deadline had passed at `requested_at` may be ended.
    Expiry { requested_at: MonoMillis, term: Term },
}

/// The waiting readers. The replica bounds their number.
#[derive(Default)]
pub(super) struct Readers {
    /// The number of tokens that were given out for the member's own reads.
    own_count: u64,
    /// The readers without a read point. A [`Reader::Client`] is not stored, since it consists only of its token.
    unconfirmed: BTreeMap<Token, Reader>,
    /// The readers with a read point, in ascending order of read points: raft confirms reads in order, and the commit
    /// index never decreases.
    confirmed: VecDeque<ConfirmedRead>,
}

/// A reader that has its read point.
pub(super) struct ConfirmedRead {
    pub(super) read_point: Index,
    pub(super) reader: Reader,
}

impl Readers {
    /// Returns the token with which to request a read point for `reader`.
    ///
    /// # Panics
    ///
    /// If a client's token is not below 2^63, which would be a bug in the server.
    pub(super) fn register(&mut self, reader: Reader) -> Token {
        if let Reader::Client(token) = reader {
            assert!(token.0 < OWN_TOKEN_BASE, "tokens count up from 1");
            return token;
        }

        self.own_count += 1;
        let token = Token(OWN_TOKEN_BASE + self.own_count);
        self.unconfirmed.insert(token, reader);
        token
    }

    /// Records the read point for `token`. The reader then waits until the read point is applied.
    pub(super) fn confirm(&mut self, token: Token, read_point: Index) {
        if let Some(reader) = self.take(token) {
            self.confirmed.push_back(ConfirmedRead { read_point, reader });
        }
    }

    /// Takes out the unconfirmed reader of `token`.
    pub(super) fn take(&mut self, token: Token) -> Option<Reader> {
        if token.0 < OWN_TOKEN_BASE { Some(Reader::Client(token)) } else { self.unconfirmed.remove(&token) }
    }

    /// Takes out the oldest confirmed reader, if its read point is applied.
    pub(super) fn pop_applied(&mut self, applied: Index) -> Option<ConfirmedRead> {
        let oldest = self.confirmed.front()?;
        let is_applied = oldest.read_point <= applied;
        if is_applied { self.confirmed.pop_front() } else { None }
    }
}
