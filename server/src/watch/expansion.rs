//! Makes the [`Fragments`] of a huge revision one at a time, as their client reads them.

use super::stream::CreditGuard;
use crate::read::{Reads, View};
use bytes::Bytes;
use mechi_core::outcome::Error;
use mechi_core::watch::Fragments;

/// The fragments that a stream has still to send, before any other response.
pub struct Expansion {
    pub(super) fragments: Box<Fragments>,
    /// Keeps their revisions from being swept.
    pub(super) view: View,
    /// Keeps the stream full until the last fragment is made.
    pub(super) _credit_guard: CreditGuard,
}

impl std::fmt::Debug for Expansion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.fragments.fmt(f)
    }
}

impl Expansion {
    /// Returns the pieces of the next fragment, and what is left after it.
    ///
    /// # Errors
    ///
    /// `Compacted` if the client has paused for so long that the view has expired. `Stopped` if the database has
    /// failed.
    pub async fn next(mut self, reads: &Reads) -> Result<(Vec<Bytes>, Option<Self>), Error> {
        reads
            .in_turn(move |reads| {
                self.view.touch()?;
                while !self.fragments.gather(&reads.state.read().mvcc) {}

                let pieces = self.fragments.take(&*reads.values).map_err(|fatal| {
                    reads.fail(fatal);
                    Error::Stopped
                })?;
                Ok((pieces, Some(self).filter(|rest| !rest.fragments.is_done())))
            })
            .await
    }
}
