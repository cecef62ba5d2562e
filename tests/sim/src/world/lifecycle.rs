//! Starts, ends, pauses and resumes the process of a member.

use super::World;
use super::event::Event;
use super::node::ScheduledSteps;
use crate::hardware::machine::StoreLoss;
use crate::hardware::network::Link;
use crate::process::{Opened, Process};
use crate::recording::event_log::Note;
use crate::recording::trace::PauseChange;
use crate::tested_core::effect::Role;
use crate::tested_core::limits::DISK_FULL_RETRY_MS;
use crate::violation::{CORRUPTION_PREFIX, Checked};

/// The chance that a peer sees the connection of an ended process close, and need not wait for a timeout.
const RESET_NOTICED_PERCENT: u64 = 80;

/// How a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    /// The process is killed, and the machine keeps running.
    Kill(StoreLoss),
    /// The machine loses power.
    PowerCut(StoreLoss),
    /// The process exits because of an error of its disk.
    Broken,
    /// The process shuts down cleanly.
    Close,
}

impl Exit {
    /// A kill without further damage to the database.
    pub(crate) const KILL: Self = Self::Kill(StoreLoss::Unsealed);
    /// A power cut without further damage to the database.
    pub(crate) const POWER_CUT: Self = Self::PowerCut(StoreLoss::Unsealed);
}

impl World {
    pub(crate) fn schedule_start(&mut self, delay: u64, member: u64) {
        let life = self.nodes[&member].life;
        self.schedule(delay, Event::Start { member, life });
    }

    /// Schedules a restart after a failure, with a delay as a process supervisor would add.
    pub(super) fn schedule_start_after_failure(&mut self, member: u64) {
        let delay = DISK_FULL_RETRY_MS * 1_000 + self.network.draw_latency();
        self.schedule_start(delay, member);
    }

    pub(super) fn start(&mut self, member: u64, life: u64) -> Checked {
        let node = self.nodes.get_mut(&member).expect("a member of this cluster");
        let is_obsolete = node.is_up() || node.life != life || self.repairs.contains_key(&member);
        if is_obsolete {
            return Ok(());
        }

        let options = self.options.for_start(member, self.now);
        match Process::open(member, &mut node.machine, options, &mut self.raft, self.now) {
            Ok(opened) => self.on_started(member, opened),
            Err(error) => self.on_start_failed(member, &error),
        }
    }

    /// Installs a new process. R7: a former leader must not restart in a lower term than the one in which it led.
    fn on_started(&mut self, member: u64, opened: Opened) -> Checked {
        let node = self.nodes.get_mut(&member).expect("a member of this cluster");
        let durable_term = node.machine.wal_model.durable.hard_state.term;
        if node.is_established_leader() && durable_term < node.role.term {
            return Err(format!("R7: {member} led in term {} and is back in term {durable_term}", node.role.term));
        }
        self.raft.forget_unsent_terms(member, durable_term);

        let Opened { process, rebuilt, replayed } = opened;
        let boot = process.boot;
        self.counters.rebuilds += u64::from(rebuilt.is_some());
        self.log.note(self.now, Note::Started, &[member, boot, replayed], || {
            format!("{member} is open: boot {boot}, replayed {replayed}, store rebuilt {rebuilt:?}")
        });
        if let Some(trace) = &mut self.trace {
            trace.process_started(self.now, member, boot, replayed, &process.state);
        }

        node.process = Some(process);
        node.life += 1;
        node.clock.restart_monotonic(self.now);
        node.machine.may_lose_unsynced = false;
        node.scheduled = ScheduledSteps::default();
        node.has_keeper_stepped = false;
        node.role = Role::default();

        let life = node.life;
        self.schedule(0, Event::Tick { member, life });
        self.schedule(0, Event::Keep { member, life });
        Ok(())
    }

    /// Repairs a member that has found damage, and restarts one that has met a full disk or a failed fsync. Any other
    /// error is a violation.
    fn on_start_failed(&mut self, member: u64, error: &str) -> Checked {
        self.attribute_to_faults(member, error).map_err(|violation| format!("{member} does not open: {violation}"))?;
        self.log.note(self.now, Note::StartFailed, &[member], || format!("{member} does not open: {error}"));
        self.trace_disk_event(member, format!("does not open: {error}"));

        if error.starts_with(CORRUPTION_PREFIX) {
            return self.begin_repair(member);
        }

        // The writes of an interrupted start may or may not have happened.
        self.node_mut(member).machine.may_lose_unsynced = true;
        self.schedule_start_after_failure(member);
        Ok(())
    }

    /// Ends a member's process, if it has one. Its clients and peers see their connections close.
    pub(crate) fn stop(&mut self, member: u64, exit: Exit) -> Checked {
        let node = self.node_mut(member);
        let Some(process) = node.process.take() else { return Ok(()) };
        let fetch = node.fetch.take();
        node.paused_events = None;
        node.life += 1;

        self.end_process(member, process, exit)?;
        self.log.note(self.now, Note::Stopped, &[member], || format!("{member} ends: {exit:?}"));
        if let Some(trace) = &mut self.trace {
            trace.process_ended(self.now, member, format!("{exit:?}"));
        }

        self.disconnect_clients(member);
        self.disconnect_watchers(member);
        self.disconnect_peers(member);
        if let Some(fetch) = fetch {
            self.schedule_after_latency(fetch.source.result_event(member, false));
        }
        Ok(())
    }

    /// Ends a process, and applies the effects of the exit to its machine.
    fn end_process(&mut self, member: u64, process: Process, exit: Exit) -> Checked {
        let machine = &mut self.nodes.get_mut(&member).expect("a member of this cluster").machine;
        let rng = &mut self.rngs.disk;

        match exit {
            Exit::Kill(loss) => {
                drop(process);
                machine.kill(loss, rng);
            }
            Exit::PowerCut(loss) => {
                drop(process);
                machine.power_cut(loss, rng);
            }
            Exit::Broken => {
                drop(process);
                machine.abort(rng);
            }
            Exit::Close => {
                if let Err(error) = process.close(&mut machine.wal_model) {
                    machine.abort(rng);
                    self.attribute_to_faults(member, &error)?;
                }
            }
        }
        Ok(())
    }

    fn disconnect_peers(&mut self, member: u64) {
        for peer in self.peers_of(member) {
            let is_reachable = !self.network.is_cut(Link { from: member, to: peer });
            if is_reachable && self.rngs.scheduler.chance(RESET_NOTICED_PERCENT) {
                let life = self.nodes[&peer].life;
                self.schedule_after_latency(Event::Reset { member: peer, life, of: member });
            }
        }
    }

    /// Pauses a process, as SIGSTOP does.
    pub(crate) fn pause(&mut self, member: u64) {
        if !self.nodes[&member].is_responsive() {
            return;
        }

        self.node_mut(member).paused_events = Some(Vec::new());
        if let Some(trace) = &mut self.trace {
            trace.pauses.push(PauseChange { at: self.now, member, is_paused: true });
        }
    }

    /// Resumes a paused process. The events that were held during the pause are delivered at once, with the ticks at
    /// the end.
    pub(crate) fn resume(&mut self, member: u64) {
        let Some(events) = self.node_mut(member).paused_events.take() else { return };
        if let Some(trace) = &mut self.trace {
            trace.pauses.push(PauseChange { at: self.now, member, is_paused: false });
        }

        let (ticks, others): (Vec<_>, Vec<_>) =
            events.into_iter().partition(|event| matches!(event, Event::Tick { .. }));
        for event in others.into_iter().chain(ticks) {
            self.schedule(0, event);
        }
    }
}
