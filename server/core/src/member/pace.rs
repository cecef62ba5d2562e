//! Decides when a leader makes its next entry, and when it tells its followers of a commit.
//!
//! An entry costs every member an fsync and messages, which take as much CPU time as dozens of commands. Telling the
//! followers of its commit (a *commit notice*) costs another round of messages. Two short delays save much of that:
//!
//! - Waiting commands *linger* if the leader expects more commands, so that they all share one entry.
//! - If another entry will probably follow, the leader sends no commit notice. That entry carries the commit index.
//!
//! Each delay ends after `linger_ms` at the latest. Neither affects safety.

use crate::limits::LINGER_COMMANDS_MIN;
use crate::types::{Index, MemberId, MonoMillis};
use std::collections::{BTreeSet, VecDeque};

/// A leader's view of its load.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// The longest delay of an entry or of a commit notice. With 0, neither is delayed.
    linger_ms: u64,
    now: MonoMillis,

    /// When the newest entry was made.
    appended_at: MonoMillis,
    /// The number of commands in the newest entry.
    newest_commands: usize,
    /// The most commands that were uncommitted or waiting at once since the newest entry was made. It estimates the
    /// number of active clients.
    concurrency: usize,
    /// Whether an entry is not committed yet.
    is_replicating: bool,

    /// When the commit index last rose.
    committed_at: Option<MonoMillis>,
    /// Whether the newest entry was made shortly after a commit. If so, the next commit will probably be followed by a
    /// new entry, too.
    is_streaming: bool,
    /// The time of the oldest commit that is not yet announced to the followers.
    unannounced_since: Option<MonoMillis>,
    /// The uncommitted entries that contain forwarded commands, as (index, forwarding follower), ordered by index.
    forwarded: VecDeque<(Index, MemberId)>,
}

impl Pace {
    pub(crate) fn new(linger_ms: u64) -> Self {
        Self { linger_ms, ..Self::default() }
    }

    pub(crate) fn set_time(&mut self, now: MonoMillis) {
        self.now = self.now.max(now);
    }

    /// Notes the number of waiting commands, and whether an entry is uncommitted.
    pub(crate) fn observe(&mut self, waiting: usize, has_uncommitted: bool) {
        let uncommitted = if has_uncommitted { self.newest_commands } else { 0 };
        self.concurrency = self.concurrency.max(waiting + uncommitted);
        self.is_replicating = has_uncommitted;
    }

    /// Notes new entries that end at index `last`. `forwarders` are the followers whose commands they contain.
    pub(crate) fn appended(&mut self, commands: usize, forwarders: impl Iterator<Item = MemberId>, last: Index) {
        self.is_streaming = self.committed_at.is_some_and(|committed_at| self.now < self.delay_end(committed_at));
        self.appended_at = self.now;
        self.newest_commands = commands;
        self.concurrency = commands;

        // Entries of an earlier term may have been replaced.
        self.forwarded.retain(|&(index, _)| index < last);
        for member in forwarders {
            self.forwarded.push_back((last, member));
        }

        // The new entries carry the commit index to the followers.
        self.unannounced_since = None;
    }

    /// Notes a higher commit index, and whether the followers were told of it. Returns the followers whose clients wait
    /// for this commit.
    pub(crate) fn committed(&mut self, index: Index, is_announced: bool) -> BTreeSet<MemberId> {
        self.committed_at = Some(self.now);
        if is_announced {
            self.unannounced_since = None;
        } else if self.unannounced_since.is_none() {
            self.unannounced_since = Some(self.now);
        }

        let committed_count = self.forwarded.partition_point(|&(forwarded, _)| forwarded <= index);
        self.forwarded.drain(..committed_count).map(|(_, member)| member).collect()
    }

    /// Whether the `waiting` commands should wait for more.
    ///
    /// They first wait until the previous entry is committed, so that their entry can carry the new commit index. The
    /// clients of the previous entry then get their responses and send new commands, and the leader waits until three
    /// quarters of the active clients have done so. The commands of a single client therefore never linger.
    pub(crate) fn lingers(&self, waiting: usize) -> bool {
        if waiting == 0 {
            return false;
        }

        let expected = (self.concurrency * 3).div_ceil(4);
        let expects_more = self.concurrency >= LINGER_COMMANDS_MIN && waiting < expected;
        let has_time = self.now < self.delay_end(self.appended_at);
        has_time && (self.is_replicating || expects_more)
    }

    /// Whether the notice of a commit should be left to the next entry.
    pub(crate) fn should_defer_notice(&self, waiting: usize) -> bool {
        waiting > 0 || self.is_streaming
    }

    /// Whether the followers must now be told of a commit, because no entry has come to carry it. Returns true once for
    /// each such notice.
    pub(crate) fn take_due_notice(&mut self, waiting: usize) -> bool {
        let is_due = waiting == 0 && self.notice_deadline().is_some_and(|deadline| self.now >= deadline);
        if is_due {
            self.unannounced_since = None;
        }
        is_due
    }

    /// When the present delay ends; `None` if nothing is delayed.
    pub(crate) fn deadline(&self, waiting: usize) -> Option<MonoMillis> {
        if waiting == 0 {
            self.notice_deadline()
        } else if self.lingers(waiting) {
            Some(self.delay_end(self.appended_at))
        } else {
            None
        }
    }

    fn notice_deadline(&self) -> Option<MonoMillis> {
        self.unannounced_since.map(|since| self.delay_end(since))
    }

    /// The end of a delay that began at `since`.
    fn delay_end(&self, since: MonoMillis) -> MonoMillis {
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
        let is_announced = !pace.should_defer_notice(0);
        pace.committed(9, is_announced);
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
        assert!(!pace.should_defer_notice(0));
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
