//! The checks that a leader makes before it appends another member's batch.
//!
//! An entry that cannot be applied stops every member, and stops it again after each restart. So every request must
//! pass [`super::check`] before it reaches the log. A forwarded batch was checked by another process, perhaps of
//! another version, and has crossed a network since. The leader therefore decodes it as apply will, and repeats the
//! checks.

use super::{BatchId, RequestLimits, check, decode, peek};
use crate::limits::{ENTRY_BYTES_MAX, ENTRY_COMMANDS_MAX, PEER_MESSAGE_BYTES_MAX, RAFT_NUMBER_MAX};
use crate::outcome::{Error, Fatal};
use crate::types::MemberId;
use bytes::Bytes;
use thiserror::Error as ThisError;

/// The maximum size of a batch without its commands: the version byte, and four fields (member, boot, number, time) of
/// up to 11 bytes each.
const HEADER_BYTES: usize = 1 + 4 * 11;

/// Disables the limits that flags set. The batch's author has enforced its own limits, and the leader's may differ.
const NO_FLAG_LIMITS: RequestLimits = RequestLimits { txn_ops_max: usize::MAX, request_bytes_max: usize::MAX };

/// The reason why a batch is refused.
#[derive(Debug, ThisError)]
#[allow(missing_docs)]
pub enum Unfit {
    #[error("it does not begin as a batch does")]
    NoId,
    #[error("member {author} made it")]
    WrongAuthor { author: MemberId },
    #[error("boot {boot} and number {number} are none")]
    IdOutOfRange { boot: u64, number: u64 },
    #[error("{0}")]
    Malformed(Fatal),
    #[error("it says twice whose it is")]
    AmbiguousId,
    #[error("{commands} commands in {bytes} bytes are more than an entry holds")]
    TooLarge { commands: usize, bytes: usize },
    #[error("command {id} is unknown to this version")]
    UnknownCommand { id: u64 },
    #[error("command {id}: {why}")]
    Refused { id: u64, why: Error },
}

/// Checks a batch that member `from` has forwarded, and returns the number of its commands. Every member of this
/// version can apply a batch that passes.
///
/// # Errors
///
/// The first reason found why the batch must not be appended.
pub fn check_forwarded(data: &Bytes, from: MemberId) -> Result<usize, Unfit> {
    let id = peek(data).ok_or(Unfit::NoId)?;
    check_id(id, from)?;

    let bytes = data.len();
    if bytes > PEER_MESSAGE_BYTES_MAX {
        return Err(Unfit::TooLarge { commands: 0, bytes });
    }
    let batch = decode(data).map_err(Unfit::Malformed)?;

    // If a field is repeated, `peek` reads its first value, and the decoder its last.
    let decoded_id = BatchId { member: batch.member, boot: batch.boot, number: batch.number };
    if decoded_id != id {
        return Err(Unfit::AmbiguousId);
    }

    // A single command may exceed the usual size of an entry.
    let commands = batch.commands.len();
    let is_overfull = commands > 1 && bytes > ENTRY_BYTES_MAX + HEADER_BYTES;
    if commands > ENTRY_COMMANDS_MAX || is_overfull {
        return Err(Unfit::TooLarge { commands, bytes });
    }

    for command in &batch.commands {
        let request = command.request.as_ref().ok_or(Unfit::UnknownCommand { id: command.id })?;
        check(request, &NO_FLAG_LIMITS).map_err(|why| Unfit::Refused { id: command.id, why })?;
    }
    Ok(commands)
}

/// Checks that a batch is its sender's own, and that its boot and number are plausible.
fn check_id(id: BatchId, from: MemberId) -> Result<(), Unfit> {
    let BatchId { member, boot, number } = id;
    if member != from.0 {
        return Err(Unfit::WrongAuthor { author: MemberId(member) });
    }

    let plausible = 1..=RAFT_NUMBER_MAX;
    if !plausible.contains(&boot) || !plausible.contains(&number) {
        return Err(Unfit::IdOutOfRange { boot, number });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::encode;
    use super::*;
    use mechi_proto::etcdserverpb as pb;
    use mechi_proto::mechipb::{Batch, Command, command::Request};

    const AUTHOR: MemberId = MemberId(2);

    fn put(key: &'static str, bytes: usize) -> Command {
        let put = pb::PutRequest { key: key.into(), value: vec![0; bytes].into(), ..Default::default() };
        Command { id: 7, request: Some(Request::Put(put)), ..Default::default() }
    }

    fn batch(commands: Vec<Command>) -> Vec<u8> {
        encode(&Batch { member: 2, boot: 3, number: 4, wall_ms: i64::MAX, commands }).to_vec()
    }

    fn why(data: Vec<u8>) -> String {
        check_forwarded(&data.into(), AUTHOR).map_or_else(|unfit| unfit.to_string(), |_| "fit".to_owned())
    }

    #[test]
    fn batches_of_a_correct_author_pass() {
        assert_eq!(why(batch(vec![put("a", 1), put("b", 2)])), "fit");
        // The largest batch of several commands, and a larger one of a single command.
        let one = super::super::entry_bytes(&put("a", ENTRY_BYTES_MAX / 2));
        assert_eq!(why(batch(vec![put("a", ENTRY_BYTES_MAX / 2), put("b", ENTRY_BYTES_MAX - one - 16)])), "fit");
        assert_eq!(why(batch(vec![put("a", 2 * ENTRY_BYTES_MAX)])), "fit");
        assert_eq!(why(batch(vec![put("a", 1); ENTRY_COMMANDS_MAX])), "fit");
    }

    #[test]
    fn batches_that_could_not_be_applied_are_refused() {
        let whole = batch(vec![put("a", 100)]);
        let with = |more: &[u8]| [&whole[..], more].concat();
        let named = |member, boot, number| {
            encode(&Batch { member, boot, number, commands: vec![put("a", 1)], ..Default::default() }).to_vec()
        };
        let unknown = [put("a", 1), Command { id: 9, request: None, ..Default::default() }];
        let double = pb::TxnRequest {
            success: ["a", "a"].map(|key| op(pb::PutRequest { key: key.into(), ..Default::default() })).into(),
            ..Default::default()
        };
        let double = Command { id: 7, request: Some(Request::Txn(double)), ..Default::default() };
        let too_large = ENTRY_BYTES_MAX / 2 + 100;
        let rows = [
            (Vec::new(), "it does not begin as a batch does"),
            (vec![3, 8, 2, 16, 3, 24, 4], "it does not begin as a batch does"),
            (named(1, 3, 4), "member 1 made it"),
            (named(2, u64::MAX, 4), "boot 18446744073709551615 and number 4 are none"),
            (vec![1, 8, 2, 16, 3, 24, 0], "boot 3 and number 0 are none"),
            (whole[..whole.len() - 1].to_vec(), "bug: entry holds no batch: "),
            (with(&[0xff]), "bug: entry holds no batch: "),
            // The number is repeated: `peek` and the decoder would read different ones.
            (with(&[24, 5]), "it says twice whose it is"),
            (batch(unknown.into()), "command 9 is unknown to this version"),
            (batch(vec![put("", 1)]), "command 7: etcdserver: key is not provided"),
            (batch(vec![double]), "command 7: etcdserver: duplicate key given in txn request"),
            (batch(vec![put("a", 1); ENTRY_COMMANDS_MAX + 1]), "4097 commands in "),
            (batch(vec![put("a", too_large); 2]), "2 commands in "),
        ];
        for (data, wanted) in rows {
            let why = why(data);
            assert!(why.starts_with(wanted), "{why}, wanted {wanted}");
        }
    }

    fn op(put: pb::PutRequest) -> pb::RequestOp {
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    }
}
