//! The end of faults: damage is repaired, and members that are down because of it start again.

use super::*;
use crate::machine::StoreLoss;
use crate::world::{End, Event, World};

impl World {
    /// Ends a fault.
    pub(crate) fn fault_ends(&mut self, fault: u64) -> Result<(), String> {
        let Some((kind, hit)) = self.chaos.open.remove(&fault) else { return Ok(()) };
        self.log.event(self.now, &[51, fault], || format!("  fault {fault} ends: {kind:?}"));
        if let Some(trace) = &mut self.trace {
            trace.fault_ends(self.now, fault);
        }
        if kind == FaultKind::Lag && fault.is_multiple_of(2) {
            // A lagging member starts with the store of another one, which is ahead of its log.
            for member in &hit {
                self.end(*member, fault, End::Kill(StoreLoss::Foreign))?;
            }
        }
        self.network.mend(fault);
        self.chaos.ambush.take_if(|waiting| *waiting == fault);
        for node in self.nodes.values_mut() {
            node.slow.remove(&fault);
            node.machine.mend(fault);
            if let Some(by) = node.jumped.remove(&fault) {
                node.clock.jump(-by);
            }
        }
        for member in hit {
            let paused = self.chaos.open.values().any(|(kind, hit)| *kind == FaultKind::Pause && hit.contains(&member));
            if !paused {
                self.resume(member);
            }
            if kind.ends_processes() && self.nodes[&member].process.is_none() {
                let life = self.nodes[&member].life;
                let delay = self.network.delay() * 4;
                self.after(delay, Event::Start { member, life });
            }
        }
        Ok(())
    }

    /// Ends all faults at once, and starts all members.
    pub(crate) fn heal(&mut self) -> Result<(), String> {
        self.chaos.healed = true;
        let open: Vec<u64> = self.chaos.open.keys().copied().collect();
        for fault in open {
            self.fault_ends(fault)?;
        }
        self.network.heal();
        let members: Vec<u64> = self.nodes.keys().copied().collect();
        for member in members {
            self.resume(member);
            let node = self.node(member);
            node.slow.clear();
            node.machine.disk.heal();
            if node.process.is_none() {
                let life = node.life;
                self.after(0, Event::Start { member, life });
            }
        }
        Ok(())
    }
}
