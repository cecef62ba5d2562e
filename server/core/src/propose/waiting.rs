//! The queue of commands that are in no batch yet.

use crate::command::{entry_bytes, is_growth};
use crate::limits::{ENTRY_BYTES_MAX, ENTRY_COMMANDS_MAX, PENDING_BYTES_MAX};
use crate::types::MonoMillis;
use mechi_proto::mechipb::Command;
use std::collections::VecDeque;

/// Commands in the order of their arrival.
#[derive(Default)]
pub(super) struct Queue {
    commands: VecDeque<Waiting>,
    /// The sum of the commands' bytes.
    bytes: usize,
}

struct Waiting {
    command: Command,
    /// The bytes that the command takes in an entry.
    bytes: usize,
    arrived_at: MonoMillis,
}

impl Queue {
    pub(super) fn len(&self) -> usize {
        self.commands.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// When the oldest command arrived; `None` if the queue is empty.
    pub(super) fn oldest_arrival(&self) -> Option<MonoMillis> {
        self.commands.front().map(|waiting| waiting.arrived_at)
    }

    /// Queues a command, or returns false if the queue would exceed [`PENDING_BYTES_MAX`]. An empty queue takes any
    /// command.
    pub(super) fn try_push(&mut self, command: Command, now: MonoMillis) -> bool {
        let bytes = entry_bytes(&command);
        if !self.is_empty() && self.bytes + bytes > PENDING_BYTES_MAX {
            return false;
        }

        self.bytes += bytes;
        self.commands.push_back(Waiting { command, bytes, arrived_at: now });
        true
    }

    /// Takes out as many of the oldest commands as fit into one entry and into `bytes_max`. The first is always taken.
    pub(super) fn take_batch(&mut self, bytes_max: usize) -> Vec<Command> {
        let bytes_max = bytes_max.min(ENTRY_BYTES_MAX);

        let mut taken_count = 0;
        let mut taken_bytes = 0;
        for waiting in self.commands.iter().take(ENTRY_COMMANDS_MAX) {
            if taken_count > 0 && taken_bytes + waiting.bytes > bytes_max {
                break;
            }
            taken_count += 1;
            taken_bytes += waiting.bytes;
        }

        self.bytes -= taken_bytes;
        debug_assert!(taken_count < self.len() || self.bytes == 0, "an empty queue has no bytes");
        self.commands.drain(..taken_count).map(|waiting| waiting.command).collect()
    }

    /// Takes out the commands that have waited for `timeout_ms`, and returns their ids.
    pub(super) fn take_overdue(&mut self, now: MonoMillis, timeout_ms: u64) -> Vec<u64> {
        let overdue_count = self.commands.partition_point(|waiting| now.0 >= waiting.arrived_at.0 + timeout_ms);

        let mut ids = Vec::new();
        for waiting in self.commands.drain(..overdue_count) {
            self.bytes -= waiting.bytes;
            ids.push(waiting.command.id);
        }
        ids
    }

    /// Takes out the commands that need more disk space, and returns their ids.
    pub(super) fn take_growth(&mut self) -> Vec<u64> {
        let mut ids = Vec::new();
        self.commands.retain(|waiting| {
            let grows = is_growth(&waiting.command);
            if grows {
                ids.push(waiting.command.id);
                self.bytes -= waiting.bytes;
            }
            !grows
        });
        ids
    }

    /// Takes out all commands.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = Command> {
        self.bytes = 0;
        self.commands.drain(..).map(|waiting| waiting.command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_proto::etcdserverpb::PutRequest;
    use mechi_proto::mechipb::command::Request;

    fn put(id: u64, bytes: usize) -> Command {
        let put = PutRequest { key: "k".into(), value: vec![0; bytes].into(), ..Default::default() };
        Command { id, request: Some(Request::Put(put)), ..Default::default() }
    }

    const NOW: MonoMillis = MonoMillis(0);

    fn take(queue: &mut Queue) -> Vec<u64> {
        let commands = queue.take_batch(usize::MAX);
        commands.iter().map(|command| command.id).collect()
    }

    #[test]
    fn an_entry_takes_as_many_commands_as_fit_and_at_least_one() {
        let mut queue = Queue::default();
        for (id, bytes) in [(1, 100), (2, ENTRY_BYTES_MAX / 2), (3, ENTRY_BYTES_MAX), (4, 1)] {
            assert!(queue.try_push(put(id, bytes), NOW));
        }
        assert_eq!(take(&mut queue), [1, 2]);
        assert_eq!(take(&mut queue), [3]);
        assert_eq!(take(&mut queue), [4]);
        assert_eq!((take(&mut queue).len(), queue.len(), queue.bytes), (0, 0, 0));
    }

    #[test]
    fn the_number_of_commands_in_an_entry_is_bounded() {
        let mut queue = Queue::default();
        for id in 0..=ENTRY_COMMANDS_MAX as u64 {
            assert!(queue.try_push(put(id, 1), NOW));
        }
        assert_eq!(take(&mut queue).len(), ENTRY_COMMANDS_MAX);
        assert_eq!(take(&mut queue).len(), 1);
    }

    #[test]
    fn a_full_queue_refuses_a_command_and_an_empty_one_takes_any() {
        let mut queue = Queue::default();
        assert!(queue.try_push(put(1, PENDING_BYTES_MAX + 1), NOW));
        assert!(!queue.try_push(put(2, 1), NOW));
        assert_eq!(take(&mut queue), [1]);
        assert!(queue.try_push(put(3, 1), NOW));
    }

    #[test]
    fn overdue_commands_leave_oldest_first() {
        let mut queue = Queue::default();
        for id in 1..=3 {
            assert!(queue.try_push(put(id, 1), MonoMillis(id)));
        }
        assert_eq!(queue.take_overdue(MonoMillis(11), 10), [1]);
        assert_eq!(queue.take_overdue(MonoMillis(13), 10), [2, 3]);
        assert_eq!((queue.len(), queue.bytes), (0, 0));
    }
}
