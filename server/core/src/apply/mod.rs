//! Applies committed entries to the replicated state.
//!
//! Every member applies the same entries in the same order, and must reach the same state. So apply is a pure function
//! of the [`State`] and the entry: it reads no clock, no flag and no random number. It changes the state, and describes
//! everything else that follows from the entry in [`Outcomes`].
//!
//! An entry holds a batch of commands, or a change of the configuration, or nothing. A batch that was applied before is
//! skipped ([`dedupe`]). Each command of a new batch is authorized, and then handed to the module for its kind. A
//! command may be refused; it then has the same error on every member.
//!
//! Invariant: members of different versions get the same outcome from an entry. Any change to the outcomes of apply
//! therefore needs a new [`crate::feature_level`].

pub mod alarm;
mod auth;
pub mod evaluate;
pub mod cold_values;
mod compact;
pub mod dedupe;
mod digest_links;
mod dispatch;
mod join_tokens;
pub mod kv;
mod lease;
pub mod levels;
mod members;
mod outcomes;
pub mod quota;
pub mod state;
mod txn;

pub(crate) use digest_links::entry_crc;
pub use members::bump_to_clock;
pub use outcomes::{Counts, Outcomes, QuotaEvent};

use crate::auth::{Caller, permit};
use crate::checksum::digest::chain;
use crate::command::decode;
use crate::feature_level;
use crate::limits::DIGEST_EVERY;
use crate::outcome::{Error, Fatal};
use crate::raft::decode_change;
use crate::store::Values;
use crate::types::entry::{Entry, EntryKind};
use crate::types::stamp::Stamp;
use digest_links::{STATUS_OK, link, status_code};
use dispatch::Dispatcher;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::{Batch, EntryFingerprint};
use state::State;

/// The result of a request. The outer error stops this member; the inner result is the answer for the client.
pub type Answered<T> = Result<Result<T, Error>, Fatal>;

/// Identifies the process that applies an entry. It answers only the commands of its own batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AnswerTo {
    /// This member.
    pub member: u64,
    /// Its boot counter.
    pub boot: u64,
}

/// Applies the next committed entry, and adds its outcomes to `out`.
///
/// Neither `answer_to` nor `values` affects the state or the chain digest. `answer_to` only decides which responses are
/// made, and `values` loads the values that are not in memory.
///
/// # Errors
///
/// [`Fatal`] if the entry does not follow the applied index, or cannot be applied by this member. The state may then be
/// half changed, and the process must stop. A command's [`Error`] is no failure of apply, and goes to `out`.
pub fn apply(
    state: &mut State,
    entry: &Entry,
    answer_to: AnswerTo,
    values: &dyn Values,
    out: &mut Outcomes,
) -> Result<(), Fatal> {
    if entry.index != state.applied_index + 1 {
        return Err(Fatal::Bug(format!("entry {} follows applied entry {}", entry.index, state.applied_index)));
    }

    let entry_crc = entry_crc(entry);
    let mut digest = chain(state.chain_digest, &link(state, entry_crc, STATUS_OK));

    // A new leader's first entry is empty, and only advances the applied index.
    if entry.kind == EntryKind::Normal && !entry.data.is_empty() {
        let batch = decode(&entry.data)?;
        note_too_new_entry(state, entry, &batch);

        let is_new = state.windows.admit(batch.member, batch.boot, batch.number);
        if is_new {
            let responds_to_client = answer_to == AnswerTo { member: batch.member, boot: batch.boot };
            let wall_ms = batch.wall_ms;
            let dispatcher = Dispatcher { entry, wall_ms, responds_to_client, values, quota_events: Vec::new() };
            digest = apply_batch(state, &batch, dispatcher, entry_crc, digest, out)?;
        }
    }
    if let Some(change) = decode_change(entry)? {
        let change_link = members::configure(state, entry, change, answer_to, out);
        digest = chain(digest, &change_link);
    }

    state.chain_digest = digest;
    state.applied_index = entry.index;
    state.applied_term = entry.term;
    if !entry.data.is_empty() {
        state.last_entry = Some(EntryFingerprint { index: entry.index, term: entry.term, crc: entry_crc });
    }

    // Record the digest at fixed indexes, so that members can compare digests however they group their entries.
    if entry.index.is_multiple_of(DIGEST_EVERY) {
        out.digests.push((entry.index, digest));
    }
    Ok(())
}

/// During a downgrade, remembers an entry that the older version could not read. This includes a duplicate batch: apply
/// skips it, but it is still in the log.
fn note_too_new_entry(state: &mut State, entry: &Entry, batch: &Batch) {
    let mut requests = batch.commands.iter().filter_map(|command| command.request.as_ref());
    if requests.any(|request| levels::is_too_new(state, request)) {
        state.downgraded_at = entry.index;
    }
}

/// Applies the commands of a new batch in their order. Returns `digest` with a link for each of them.
fn apply_batch(
    state: &mut State,
    batch: &Batch,
    mut dispatcher: Dispatcher<'_>,
    entry_crc: u32,
    mut digest: u64,
    out: &mut Outcomes,
) -> Result<u64, Fatal> {
    for command in &batch.commands {
        let Some(request) = &command.request else {
            let index = dispatcher.entry.index;
            return Err(Fatal::Bug(format!("entry {index} holds a command unknown to this version")));
        };

        // The versions that the command writes record its author and time.
        if state.feature_level >= feature_level::STAMPS {
            let author = state.authors.number(&command.user);
            state.mvcc.set_stamp(Stamp::new(batch.wall_ms, author));
        }

        let revision_before = state.mvcc.revision();
        let outcome = match permit(&state.auth, &state.leases, Caller::of(command), request) {
            Ok(()) => dispatcher.apply(state, request, command.internal.then_some(batch.member), out)?,
            Err(error) => Err(error),
        };

        digest = chain(digest, &link(state, entry_crc, status_code(&outcome)));
        out.note_revisions(revision_before, state.mvcc.revision());
        if dispatcher.responds_to_client {
            out.note_answer(command.id, request, outcome);
        }
    }

    for event in dispatcher.quota_events {
        out.quota_events.push(QuotaEvent { event, wall_ms: batch.wall_ms, is_awaited: dispatcher.responds_to_client });
    }
    Ok(digest)
}

/// A header that holds only the revision; the answering member fills in the rest.
fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..Default::default() })
}

#[cfg(test)]
mod tests;
