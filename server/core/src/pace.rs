//! When a leader makes its next entry, and when it tells followers of a commit.
//!
//! An entry costs every member an fsync and messages, as much CPU time as dozens of commands, and a commit notice costs
//! the messages again. So a leader lingers briefly for commands that it expects. Neither rule affects safety.

use crate::limits::LINGER_COMMANDS_MIN;
use crate::types::{Index, MonoMillis};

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
    /// The newest entry followed the last commit closely, so another one will probably follow it.
    is_streaming: bool,
    /// The newest entry with commands that a follower has forwarded, until it is committed.
    forwarded: Option<Index>,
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
        self.concurrency = self.concurrency.max(waiting + if has_uncommitted { self.newest } else { 0 });
    }

    /// Notes new entries, which also tell the commit index. They end at `last`.
    pub(crate) fn appended(&mut self, commands: usize, has_forwarded: bool, last: Index) {
        self.is_streaming = self.committed_at.is_some_and(|at| self.now < self.end(at));
        (self.appended_at, self.newest, self.concurrency) = (self.now, commands, commands);
        self.forwarded = has_forwarded.then_some(last).or(self.forwarded);
        self.untold_since = None;
    }

    /// Notes a higher commit index.
    pub(crate) fn committed(&mut self, index: Index, is_told: bool) {
        self.committed_at = Some(self.now);
        self.forwarded = self.forwarded.filter(|forwarded| *forwarded > index);
        self.untold_since = if is_told { None } else { self.untold_since.or(Some(self.now)) };
    }

    /// Whether waiting commands wait for more. Clients that each wait for their response do not linger once most of
    /// them are back, and a few clients never do.
    pub(crate) fn lingers(&self, waiting: usize) -> bool {
        self.concurrency >= LINGER_COMMANDS_MIN
            && (1..self.concurrency * 3 / 4).contains(&waiting)
            && self.now < self.end(self.appended_at)
    }

    /// Whether a commit is left for the next entry to tell. A follower whose clients wait for it hears at once, unless
    /// that entry is ready.
    pub(crate) fn carries_commit(&self, waiting: usize) -> bool {
        match self.forwarded {
            Some(_) => waiting > 0 && !self.lingers(waiting),
            None => waiting > 0 || self.is_streaming,
        }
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

    /// A leader whose entry 9 with `commands` was made and committed at 100 ms, right after the commit of entry 8.
    fn after_entry(commands: usize, has_forwarded: bool) -> Pace {
        let mut pace = Pace::new(2);
        pace.set_time(MonoMillis(100));
        pace.committed(8, true);
        pace.appended(commands, has_forwarded, 9);
        let is_told = !pace.carries_commit(0);
        pace.committed(9, is_told);
        pace
    }

    #[test]
    fn commands_of_up_to_three_clients_never_linger() {
        for clients in 1..LINGER_COMMANDS_MIN {
            assert!((0..=clients).all(|waiting| !after_entry(clients, false).lingers(waiting)), "{clients}");
        }
    }

    #[test]
    fn commands_linger_until_most_clients_are_back_or_the_time_is_over() {
        let mut pace = after_entry(16, false);
        assert_eq!([1, 11, 12].map(|waiting| pace.lingers(waiting)), [true, true, false]);
        assert_eq!(pace.deadline(1), Some(MonoMillis(102)));
        pace.set_time(MonoMillis(102));
        assert_eq!((pace.lingers(1), pace.deadline(1)), (false, None));
    }

    #[test]
    fn a_client_that_is_left_alone_lingers_once() {
        let mut pace = after_entry(16, false);
        pace.set_time(MonoMillis(102));
        pace.appended(1, false, 10);
        assert!(!pace.lingers(1));
    }

    #[test]
    fn the_last_commit_of_a_stream_is_told_at_its_deadline_and_only_once() {
        let mut pace = after_entry(1, false);
        assert_eq!((pace.take_due_notice(0), pace.deadline(0)), (false, Some(MonoMillis(102))));
        pace.set_time(MonoMillis(102));
        assert_eq!([pace.take_due_notice(0), pace.take_due_notice(0)], [true, false]);
    }

    #[test]
    fn a_commit_is_told_at_once_after_a_pause_or_if_a_follower_waits_for_it() {
        assert_eq!(after_entry(1, true).deadline(0), None);
        let mut pace = after_entry(1, false);
        pace.set_time(MonoMillis(102));
        pace.appended(1, false, 10);
        assert!(!pace.carries_commit(0));
    }
}
