//! The driver of a process: feeds the messages of peers to the core, and routes the core's effects.
//!
//! It also checks three rules. The hard state is the last record of a WAL write (R9). A removed member does not lead
//! (R11). No member reports a leader that lacks a committed entry (R12).

use super::wal::WalRequest;
use super::{Output, Process};
use crate::clients::operation::Outcome;
use crate::peer_message::PeerMessage;
use crate::tested_core::effect::{Effect, RoleKind};
use crate::tested_core::input::Input;
use crate::tested_core::types::{MemberId, MonoMillis};
use crate::tested_core::wal::record::Record;
use crate::violation::Checked;

/// A core that still has work after this many rounds is in an endless loop.
const SETTLE_ROUNDS_MAX: usize = 1_000;

impl Process {
    pub(crate) fn on_message(&mut self, now: MonoMillis, from: u64, message: PeerMessage, outputs: &mut Vec<Output>) {
        match message {
            PeerMessage::Raft(message) => self.core.feed(now, Input::Peer(message)),
            PeerMessage::Batch(batch) => self.core.feed(now, Input::Forwarded { from: MemberId(from), batch }),
            PeerMessage::Digest { index, chain } => {
                self.core.feed(now, Input::Digest { from: MemberId(from), index, chain });
            }
            PeerMessage::KeepAlive { op, id } => self.on_forwarded_keep_alive(now, from, op, id),
            PeerMessage::Renewed { op, answer } => self.on_renewed(op, answer, outputs),
        }
    }

    /// Lets the core process all its inputs, and performs the effects in order.
    pub(crate) fn settle(&mut self, now: MonoMillis, outputs: &mut Vec<Output>) -> Checked {
        let conf = self.core.configuration().clone();
        self.conf_at_previous_settle = std::mem::replace(&mut self.conf_at_last_settle, conf);

        for _ in 0..SETTLE_ROUNDS_MAX {
            let mut effects = Vec::new();
            let has_more = self.core.settle(&mut effects);
            for effect in effects {
                self.perform(now, effect, outputs)?;
            }

            self.check_leader_is_member()?;
            if !has_more {
                return Ok(());
            }
        }
        Err(format!("the core of {} does not settle", self.id))
    }

    fn perform(&mut self, now: MonoMillis, effect: Effect, outputs: &mut Vec<Output>) -> Checked {
        let send = |to: MemberId, message| Output::Send { to: to.0, message };

        match effect {
            Effect::Persist { ticket, records, sync } => {
                check_hard_state_is_last(&records)?;
                outputs.push(Output::PersistRequested(records.clone()));
                self.wal_stage.queue.push(WalRequest::Persist { ticket, records, sync });
            }
            Effect::Apply(entries) => {
                outputs.push(Output::Committed(entries.clone()));
                self.apply_queue.extend(entries);
            }
            Effect::ReadLog { to, wanted } => self.wal_stage.queue.push(WalRequest::Read { to, wanted }),
            Effect::BuildSnapshot => self.request_snapshot(now)?,

            Effect::Send { to, message, .. } => outputs.push(send(to, PeerMessage::Raft(message))),
            Effect::Forward { to, batch } => outputs.push(send(to, PeerMessage::Batch(batch))),
            Effect::Digest { to, index, chain } => outputs.push(send(to, PeerMessage::Digest { index, chain })),
            Effect::SendSnapshot { to, index, term } => {
                outputs.push(Output::OfferSnapshot { to: to.0, index, term });
            }

            Effect::Answered { token, answer } => outputs.push(self.on_answer(token.0, answer)?),
            Effect::Refuse { id, why } => outputs.push(Output::Reply { op: id, outcome: Outcome::Refused(why) }),
            Effect::Unknown { id, .. } => outputs.push(Output::Reply { op: id, outcome: Outcome::Unknown }),

            Effect::Role(role) => outputs.push(Output::RoleChanged(role)),
            Effect::Diverged { index } => outputs.push(Output::Diverged(index)),
            Effect::RefuseBatch { to, why, .. } => return Err(format!("a batch of {to} is refused: {why}")),
            Effect::LeaderLacks { committed } => return Err(format!("R12: a leader lacks entry {committed}")),
            Effect::LessorActive(_) | Effect::SlowDisk { .. } | Effect::SteppedOut(_) => {}
        }
        Ok(())
    }

    fn check_leader_is_member(&self) -> Checked {
        let conf = self.core.configuration();
        if self.core.role().kind == RoleKind::Leader && !conf.members().any(|member| member.0 == self.id) {
            return Err(format!("R11: {} leads after its removal, under {conf:?}", self.id));
        }
        Ok(())
    }
}

fn check_hard_state_is_last(records: &[Record]) -> Checked {
    let position = records.iter().position(|record| matches!(record, Record::HardState(_)));
    if position.is_some_and(|position| position + 1 != records.len()) {
        return Err("R9: a write whose hard state stands before its entries".into());
    }
    Ok(())
}
