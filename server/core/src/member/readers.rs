//! Readers that wait for a read point, and until it is applied.

use crate::input::Token;
use crate::types::{Index, LeaseId, MonoMillis, Term};
use std::collections::{BTreeMap, VecDeque};

/// Tokens of the member's own reads begin here; those of clients are below.
const OWN_READS: u64 = 1 << 63;

/// The purpose of a read point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reader {
    /// A client's linearizable read.
    Client(Token),
    /// A keep-alive. The read point shows that this member still led after the keep-alive arrived.
    KeepAlive { id: LeaseId, token: Token },
    /// A client's question how long a lease has left.
    TimeToLive { id: LeaseId, token: Token },
    /// The lessor becomes active in this term once all entries of earlier terms are applied.
    Promotion { term: Term },
    /// Leases whose deadline had passed at `asked` may be ended.
    Expiry { asked: MonoMillis, term: Term },
}

/// The waiting readers. The replica bounds their number.
#[derive(Default)]
pub(super) struct Readers {
    last: u64,
    /// Readers without a read point, except for plain reads, which are known by their token alone.
    asked: BTreeMap<Token, Reader>,
    /// Readers with their read points, which ascend: rounds follow each other, and commit does not go back.
    confirmed: VecDeque<(Index, Reader)>,
}

impl Readers {
    /// Returns the token with which `reader` requests a read point.
    ///
    /// - Panics: if a client's token is not below 2^63, which would be a bug in the server.
    pub(super) fn ask(&mut self, reader: Reader) -> Token {
        if let Reader::Client(token) = reader {
            assert!(token.0 < OWN_READS, "tokens count up from 1");
            return token;
        }
        self.last += 1;
        let token = Token(OWN_READS + self.last);
        self.asked.insert(token, reader);
        token
    }

    /// The reader of `token` has its read point, and waits until that is applied.
    pub(super) fn confirmed(&mut self, token: Token, at: Index) {
        let reader = self.take(token);
        self.confirmed.extend(reader.map(|reader| (at, reader)));
    }

    /// Takes out the reader of `token`.
    pub(super) fn take(&mut self, token: Token) -> Option<Reader> {
        if token.0 < OWN_READS { Some(Reader::Client(token)) } else { self.asked.remove(&token) }
    }

    /// Takes out the next reader whose read point is applied.
    pub(super) fn next_served(&mut self, applied: Index) -> Option<(Index, Reader)> {
        match self.confirmed.front() {
            Some((at, _)) if *at <= applied => self.confirmed.pop_front(),
            _ => None,
        }
    }
}
