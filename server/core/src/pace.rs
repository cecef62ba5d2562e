//! When a leader makes its next entry, and when it tells followers of a commit.
//!
//! An entry costs every member an fsync and messages, as much CPU time as dozens of commands, and a commit notice costs
//! the messages again. So a leader lingers briefly for commands that it expects. Neither rule affects safety.

use crate::limits::LINGER_COMMANDS_MIN;
use crate::types::{Index, MemberId, MonoMillis};
use std::collections::{BTreeSet, VecDeque};

/// A leader's view of its load.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// The longest delay of an entry or a commit notice; 0 delays neither.
    linger_ms: u64,
    now: MonoMillis,
    appended_at: MonoMillis,
    committed_at: Option<MonoMillis>,
    /// The commands in the newest entry.
    newest: usize,
    /// The most commands that were uncommitted or waiting at once since that entry was made.
    concurrency: usize,
    /// An entry is not committed yet.
    is_replicating: bool,
    /// The newest entry followed the last commit closely, so another one will probably follow it.
    is_streaming: bool,
    /// The entries with commands that a follower has forwarded, until they are committed.
    forwarded: VecDeque<(Index, MemberId)>,
    /// When the oldest commit happened that followers do not know.
    untold_since: Option<MonoMillis>,
}

impl Pace {
    pub(crate) fn new(linger_ms: u64) -> Self {
        Self { linger_ms, ..Self::default() }
    }

    pub(crate) fn set_time(&mut self, now: MonoMillis) {
        self.now = self.now.max(now);
    }

    /// Notes the number of waiting commands.
    pub(crate) fn observe(&mut self, waiting: usize, has_uncommitted: bool) {
        self.is_replicating = has_uncommitted;
        self.concurrency = self.concurrency.max(waiting + if has_uncommitted { self.newest } else { 0 });
    }

    /// Notes new entries, which also tell the commit index. They end at `last`.
    pub(crate) fn appended(&mut self, commands: usize, forwarders: impl Iterator<Item = MemberId>, last: Index) {
        self.is_streaming = self.committed_at.is_some_and(|at| self.now < self.end(at));
        (self.appended_at, self.newest, self.concurrency) = (self.now, commands, commands);
        // Entries of an earlier term may have been replaced.
        self.forwarded.retain(|(index, _)| *index < last);
        self.forwarded.extend(forwarders.map(|member| (last, member)));
        self.untold_since = None;
    }

    /// Notes a higher commit index. Returns the followers whose clients wait for it.
    pub(crate) fn committed(&mut self, index: Index, is_told: bool) -> BTreeSet<MemberId> {
        self.committed_at = Some(self.now);
        self.untold_since = if is_told { None } else { self.untold_since.or(Some(self.now)) };
        let count = self.forwarded.partition_point(|(forwarded, _)| *forwarded <= index);
        self.forwarded.drain(..count).map(|(_, member)| member).collect()
    }

    /// Whether waiting commands wait for more. They wait for the commit of the last entry, whose notice they then
    /// carry. After that, clients that each wait for their response linger until most of them are back; a single one
    /// never does.
    pub(crate) fn lingers(&self, waiting: usize) -> bool {
        let expects_more = self.concurrency >= LINGER_COMMANDS_MIN && waiting < (self.concurrency * 3).div_ceil(4);
        waiting > 0 && (self.is_replicating || expects_more) && self.now < self.end(self.appended_at)
    }

    /// Whether a commit is left for the next entry to tell.
    pub(crate) fn carries_commit(&self, waiting: usize) -> bool {
        waiting > 0 || self.is_streaming
    }

    /// Whether followers must now be told of a commit, since no entry has come.
    pub(crate) fn take_due_notice(&mut self, waiting: usize) -> bool {
        let is_due = waiting == 0 && self.deadline(0).is_some_and(|deadline| self.now >= deadline);
        self.untold_since.take_if(|_| is_due).is_some()
    }

    /// When a delay ends, if there is one.
    pub(crate) fn deadline(&self, waiting: usize) -> Option<MonoMillis> {
        let since = if waiting == 0 { self.untold_since } else { self.lingers(waiting).then_some(self.appended_at) };
        since.map(|since| self.end(since))
    }

    fn end(&self, since: MonoMillis) -> MonoMillis {
        MonoMillis(since.0 + self.linger_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::iter::empty;

    /// A leader whose entry 9 with `commands` was made and committed at 100 ms, right after the commit of entry 8.
    fn after_entry(commands: usize) -> Pace {
        let mut pace = Pace::new(2);
        pace.set_time(MonoMillis(100));
        pace.committed(8, true);
        pace.appended(commands, empty(), 9);
        let is_told = !pace.carries_commit(0);
        pace.committed(9, is_told);
        pace
    }

    #[test]
    fn a_single_client_never_lingers_and_a_few_only_until_all_are_back() {
        assert!(!after_entry(1).lingers(1));
        for clients in [2, 3] {
            assert_eq!([clients - 1, clients].map(|waiting| after_entry(clients).lingers(waiting)), [true, false]);
        }
    }

    #[test]
    fn commands_linger_until_most_clients_are_back_or_the_time_is_over() {
        let mut pace = after_entry(16);
        assert_eq!([1, 11, 12].map(|waiting| pace.lingers(waiting)), [true, true, false]);
        assert_eq!(pace.deadline(1), Some(MonoMillis(102)));
        pace.set_time(MonoMillis(102));
        assert_eq!((pace.lingers(1), pace.deadline(1)), (false, None));
    }

    #[test]
    fn a_command_waits_briefly_for_the_commit_of_the_last_entry() {
        let mut pace = after_entry(1);
        pace.observe(1, true);
        assert_eq!((pace.lingers(2), pace.deadline(2)), (true, Some(MonoMillis(102))));
        pace.observe(2, false);
        assert!(!pace.lingers(2));
    }

    #[test]
    fn a_client_that_is_left_alone_lingers_once() {
        let mut pace = after_entry(16);
        pace.set_time(MonoMillis(102));
        pace.appended(1, empty(), 10);
        assert!(!pace.lingers(1));
    }

    #[test]
    fn the_last_commit_of_a_stream_is_told_at_its_deadline_and_only_once() {
        let mut pace = after_entry(1);
        assert_eq!((pace.take_due_notice(0), pace.deadline(0)), (false, Some(MonoMillis(102))));
        pace.set_time(MonoMillis(102));
        assert_eq!([pace.take_due_notice(0), pace.take_due_notice(0)], [true, false]);
    }

    #[test]
    fn a_commit_is_told_at_once_after_a_pause() {
        let mut pace = after_entry(1);
        pace.set_time(MonoMillis(102));
        pace.appended(1, empty(), 10);
        assert!(!pace.carries_commit(0));
    }

    #[test]
    fn a_commit_names_only_the_followers_whose_batches_it_covers() {
        let mut pace = after_entry(1);
        pace.appended(2, [MemberId(2), MemberId(2)].into_iter(), 10);
        pace.appended(1, [MemberId(3)].into_iter(), 11);
        let told = [10, 11, 12].map(|index| Vec::from_iter(pace.committed(index, false)));
        assert_eq!(told, [vec![MemberId(2)], vec![MemberId(3)], vec![]]);
    }
}
