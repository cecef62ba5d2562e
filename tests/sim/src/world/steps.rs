//! Schedules the steps of a process, as an operating system schedules the server's threads.
//!
//! Each stage that has work gets one event after a random delay. Inputs thus pile up in varying batches, and the stages
//! overtake each other.

use super::World;
use super::event::Event;
use crate::invariants::raft::RaftChecker;
use crate::peer_message::PeerMessage;
use crate::process::{Output, Process};
use crate::recording::trace::Applied;
use crate::tested_core::input::Input;
use crate::tested_core::types::MonoMillis;
use crate::tested_core::watch::Input as HubInput;
use crate::violation::Checked;

/// How many times a process's timer fires per raft tick. The core gets a tick only when one is due.
const TIMER_FIRINGS_PER_TICK: u64 = 2;

/// The chance that the core settles right after an input, and not together with later ones.
const SETTLE_AT_ONCE_PERCENT: u64 = 60;

const SETTLE_DELAY_US_MAX: u64 = 150;
const HUB_DELAY_US_MAX: u64 = 300;
const APPLY_ENTRIES_MAX: u64 = 8;

/// The clock, the output buffer and the checker that one step of a process uses.
pub(super) struct StepContext<'a> {
    /// The time on the process's clock.
    pub(super) now: MonoMillis,
    pub(super) outputs: &'a mut Vec<Output>,
    raft: &'a mut RaftChecker,
}

impl World {
    /// Runs a step of a member's process, if it has one. Then carries out the outputs, and schedules the work that
    /// follows from them.
    pub(super) fn step_process(
        &mut self,
        member: u64,
        step: impl FnOnce(&mut Process, StepContext<'_>) -> Checked,
    ) -> Checked {
        let node = self.nodes.get_mut(&member).expect("a member of this cluster");
        let Some(process) = &mut node.process else { return Ok(()) };
        let life = node.life;
        let now = node.clock.monotonic(self.now);

        let mut outputs = Vec::new();
        let mut result = step(process, StepContext { now, outputs: &mut outputs, raft: &mut self.raft });

        // If a settle is already scheduled, it will handle this step's inputs, too.
        let mut needs_settle = !node.scheduled.settle;
        if result.is_ok() && needs_settle && self.rngs.scheduler.chance(SETTLE_AT_ONCE_PERCENT) {
            result = process.settle(now, &mut outputs);
            needs_settle = false;
        }

        // The outputs of a process that exits are lost with it.
        if self.exit_on_disk_error(member, result)?.is_none() {
            return Ok(());
        }
        self.check_budget(member)?;

        if needs_settle {
            self.node_mut(member).scheduled.settle = true;
            let delay = self.rngs.scheduler.below(SETTLE_DELAY_US_MAX);
            self.schedule(delay, Event::Settle { member, life });
        }
        for output in outputs {
            self.carry_out(member, output)?;
        }

        self.append_if_ready(member)?;
        self.schedule_apply(member);
        Ok(())
    }

    /// Runs a step that passes one input to a member's core.
    pub(super) fn feed(&mut self, member: u64, input: Input) -> Checked {
        self.step_process(member, |process, ctx| {
            process.core.feed(ctx.now, input);
            Ok(())
        })
    }

    pub(super) fn deliver(&mut self, from: u64, to: u64, message: PeerMessage) -> Checked {
        self.step_process(to, |process, ctx| {
            process.on_message(ctx.now, from, message, ctx.outputs);
            Ok(())
        })
    }

    /// Handles a scheduled settle by running an empty step. `step_process` then either settles the core or schedules
    /// the settle again.
    pub(super) fn on_settle(&mut self, member: u64) -> Checked {
        self.node_mut(member).scheduled.settle = false;
        self.step_process(member, |_, _| Ok(()))
    }

    pub(super) fn on_tick(&mut self, member: u64, life: u64) -> Checked {
        let wall_ms = self.nodes[&member].clock.wall_ms(self.now);
        self.step_process(member, |process, ctx| {
            if process.core.next_tick() <= ctx.now {
                process.core.feed(ctx.now, Input::Tick { wall_ms });
            }
            process.hub.feed(HubInput::Tick(ctx.now));
            Ok(())
        })?;

        let interval = self.options.tick_ms * 1_000 / TIMER_FIRINGS_PER_TICK;
        let jitter = self.rngs.scheduler.below(interval / 8 + 1);
        let delay = self.nodes[&member].clock.true_duration(interval) + jitter;
        self.schedule(delay, Event::Tick { member, life });
        Ok(())
    }

    fn schedule_apply(&mut self, member: u64) {
        let node = self.node_mut(member);
        let life = node.life;
        if node.process.as_ref().is_some_and(Process::has_entries_to_apply) && !node.scheduled.apply {
            node.scheduled.apply = true;
            let delay = self.options.apply.draw(&mut self.rngs.scheduler);
            self.schedule(delay, Event::Apply { member, life });
        }
    }

    pub(super) fn on_apply(&mut self, member: u64) -> Checked {
        self.node_mut(member).scheduled.apply = false;
        let true_now = self.now;
        let count = 1 + self.rngs.scheduler.below(APPLY_ENTRIES_MAX);
        self.step_process(member, |process, ctx| process.apply(ctx.now, true_now, count, ctx.raft, ctx.outputs))?;

        if let Some(trace) = &mut self.trace
            && let Some(Process { state, .. }) = &self.nodes[&member].process
        {
            let revision = state.mvcc.revision();
            trace.applied.push(Applied { at: true_now, member, index: state.applied_index, revision });
        }

        self.schedule_hub(member);
        Ok(())
    }

    /// Schedules a step of a member's watch hub, if the hub has work.
    pub(super) fn schedule_hub(&mut self, member: u64) {
        let node = self.node_mut(member);
        let life = node.life;
        if node.process.as_ref().is_some_and(Process::has_hub_work) && !node.scheduled.hub {
            node.scheduled.hub = true;
            let delay = self.rngs.scheduler.below(HUB_DELAY_US_MAX);
            self.schedule(delay, Event::Hub { member, life });
        }
    }

    pub(super) fn step_hub(&mut self, member: u64) -> Checked {
        let node = self.node_mut(member);
        node.scheduled.hub = false;
        for output in node.expect_process_mut().step_hub()? {
            self.carry_out(member, output)?;
        }

        self.schedule_hub(member);
        Ok(())
    }
}
