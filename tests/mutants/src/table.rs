//! The known bugs and the patches that put them back. The build script and the tests read it.

/// A known bug that a test can switch on.
#[derive(Clone, Copy, Debug)]
pub struct Mutant {
    /// Its name.
    pub name: &'static str,
    /// What is wrong with it.
    pub wrong: &'static str,
    /// Whether the crash images of one member must find it.
    pub by_images: bool,
    /// Whether the simulator must find it.
    pub by_simulator: bool,
    /// The changes to the core.
    pub patches: &'static [Patch],
}

/// One change to a file of the core.
#[derive(Clone, Copy, Debug)]
pub struct Patch {
    pub form: Form,
    /// The file below `server/core/src`.
    pub file: &'static str,
    /// A text that the file has exactly once.
    pub old: &'static str,
    /// The text of the bug.
    pub new: &'static str,
}

/// How a patch changes the text.
#[derive(Clone, Copy, Debug)]
pub enum Form {
    /// With the mutant on, `new` runs instead of `old`: an expression, or statements that end with a semicolon.
    Instead,
    /// With the mutant on, the statements `new` run before `old`.
    Before,
    /// `new` replaces `old` whether the mutant is on or not: for a field that the bug needs.
    Always,
}

const fn instead(file: &'static str, old: &'static str, new: &'static str) -> Patch {
    Patch { form: Form::Instead, file, old, new }
}

const fn before(file: &'static str, old: &'static str, new: &'static str) -> Patch {
    Patch { form: Form::Before, file, old, new }
}

const fn always(file: &'static str, old: &'static str, new: &'static str) -> Patch {
    Patch { form: Form::Always, file, old, new }
}

const fn by_images(name: &'static str, wrong: &'static str, patches: &'static [Patch]) -> Mutant {
    Mutant { name, wrong, by_images: true, by_simulator: false, patches }
}

const fn by_simulator(name: &'static str, wrong: &'static str, patches: &'static [Patch]) -> Mutant {
    Mutant { name, wrong, by_images: false, by_simulator: true, patches }
}

const fn by_both(name: &'static str, wrong: &'static str, patches: &'static [Patch]) -> Mutant {
    Mutant { name, wrong, by_images: true, by_simulator: true, patches }
}

/// All mutants.
pub const TABLE: &[Mutant] = &[
    // The log.
    by_both(
        "ack_before_fsync",
        "a write is acknowledged before its fsync",
        &[instead("wal/writer.rs", "self.file.sync()", "Ok(())")],
    ),
    by_simulator(
        "sync_error_ignored",
        "a failed fsync is taken for a finished one",
        &[instead("wal/writer.rs", r#"return Err(self.poison("sync WAL", error));"#, "return Ok(());")],
    ),
    by_simulator(
        "log_sums_skipped",
        "the log is read without checking its sums",
        &[instead("wal/segment.rs", "chain(header.previous, payload) == header.chain", "true")],
    ),
    by_both(
        "cut_at_first_bad_crc",
        "the log is cut at the first damage, wherever that is",
        &[
            instead("wal/recover.rs", "head && at >= self.log.vouched", "true"),
            // These bugs take everything that is read for durable.
            always("wal/recover.rs", "    hard_state_seen: bool,", "    hard_state_seen: bool, end: Position,"),
            always(
                "wal/recover.rs",
                "self.sum = Some(header.chain);",
                "self.sum = Some(header.chain); self.end = expected;",
            ),
            always(
                "wal/recover.rs",
                "        Ok(self.log)\n",
                r#"
                if ["cut_at_first_bad_crc", "midlog_damage_as_tail", "unsynced_tail_taken_for_durable"]
                    .iter()
                    .any(|name| crate::mutants::active(name))
                {
                    (self.log.vouched, self.log.chain) = (self.end, self.sum.unwrap_or_default());
                }
                Ok(self.log)
                "#,
            ),
        ],
    ),
    by_both(
        "midlog_damage_as_tail",
        "damage amid the newest segment is taken for a torn tail",
        &[instead("wal/recover.rs", "head && at >= self.log.vouched", "head")],
    ),
    by_simulator(
        "conflict_kept_at_open",
        "an entry that was replaced leaves those behind it in the log",
        &[instead(
            "wal/recover.rs",
            "entries.truncate(place);",
            "if place < entries.len() { entries[place] = (entry.clone(), at); return Ok(()); }",
        )],
    ),
    by_images(
        "trim_before_snapshot_durable",
        "the log is trimmed before its snapshot is noted durably",
        &[instead("wal/writer.rs", "below.min(self.verified + 1)", "below")],
    ),
    by_both(
        "unsynced_tail_taken_for_durable",
        "what an open reads back counts as synced",
        &[before(
            "wal/takeover.rs",
            "let (mut first, mut bytes) = (log.entries.len(), First::RECORDS_BYTES);",
            "return most;",
        )],
    ),
    by_simulator(
        "snapshot_not_synced",
        "a snapshot's chunks are renamed without an fsync",
        &[instead("snapshot/build.rs", "handle.sync()?;", "")],
    ),
    // Opening.
    by_both(
        "checkpoint_without_seal",
        "a checkpoint names generations that are not sealed",
        &[instead("store/checkpoint.rs", "self.unsealed.iter().try_for_each(|id| store.seal(*id))?;", "")],
    ),
    by_both(
        "applied_above_commit_at_open",
        "raft starts with an applied index above its commit index",
        &[before(
            "recovery.rs",
            "hard_state.commit = hard_state.commit.max(index);",
            "return Ok(Tail { before, entries, hard_state });",
        )],
    ),
    by_simulator(
        "applied_from_commit_on_restart",
        "an open calls applied what is only committed",
        &[before(
            "recovery.rs",
            "let base = state.applied_index;",
            "state.applied_index = state.applied_index.max(commit);",
        )],
    ),
    by_simulator(
        "sled_ahead_of_commit_at_open",
        "a store is used that is ahead of the log",
        &[instead("store/usable.rs", "applied > last", "false")],
    ),
    by_simulator(
        "snapshot_conf_ignored",
        "a restored state forgets who votes",
        &[instead("apply/state.rs", "meta.conf_state.unwrap_or_default()", "Default::default()")],
    ),
    by_simulator(
        "revision_from_keys_at_open",
        "the revision at open is that of the newest key that lives",
        &[before(
            "mvcc/restore.rs",
            "mvcc.compact_revision = compact_revision;",
            "let live = rows.iter().filter(|row| !row.version.tombstone).map(|row| row.version.main);
            mvcc.revision = live.max().unwrap_or(1);",
        )],
    ),
    by_simulator(
        "dedupe_forgotten_at_open",
        "a restored state forgets which batches it has taken",
        &[instead("apply/state.rs", "Windows::from_meta(meta.windows)", "Windows::from_meta(Vec::new())")],
    ),
    // The order of effects.
    by_simulator(
        "vote_not_synced",
        "a vote is sent without an fsync",
        &[instead("raft/ready.rs", "ready.must_sync()", "ready.must_sync() && !ready.entries().is_empty()")],
    ),
    by_simulator(
        "message_before_ticket",
        "an acknowledgement leaves before the write that it promises",
        &[instead("raft/ready.rs", "must_sync || self.is_open()", "false")],
    ),
    by_simulator(
        "hard_state_before_entries",
        "the hard state is written before its entries",
        &[instead(
            "raft/ready.rs",
            "records.push(Record::HardState(newest));",
            "records.insert(0, Record::HardState(newest));",
        )],
    ),
    // Membership and snapshots of others.
    by_simulator(
        "conf_change_after_advance",
        "raft hears of a change after the applied index has passed it",
        &[before("raft/mod.rs", "conf_changes.iter().for_each(|change| self.follow(change));", "self.advance(index);")],
    ),
    by_simulator(
        "two_changes_at_once",
        "a membership change is proposed while another one is open",
        &[instead("raft/members.rs", "raft.has_pending_conf()", "false")],
    ),
    by_simulator(
        "removed_member_counts",
        "a removed member counts towards the quorum",
        &[instead(
            "conf.rs",
            "after.voters.remove(&member);\n                    after.learners.remove(&member);",
            "after.learners.remove(&member);",
        )],
    ),
    by_simulator(
        "removed_leader_leads",
        "a leader goes on after it was removed",
        &[instead("raft/members.rs", "!applied.now.members().any(|member| member == own)", "false")],
    ),
    by_simulator(
        "snapshot_report_dropped",
        "raft is not told what became of a snapshot that it sent",
        &[instead("raft/mod.rs", "self.raw.report_snapshot(to.0, status);", "")],
    ),
    by_simulator(
        "repaired_votes_early",
        "a repaired member votes with a snapshot that lacks what it has acknowledged",
        &[instead("repair.rs", "newest.index() >= barrier", "newest.index() > 0")],
    ),
    // Forwarding and reading.
    by_simulator(
        "batch_applied_twice",
        "a batch that was sent twice is applied twice",
        &[instead("apply/dedupe.rs", "window.admit(number)", "window.admit(number); true")],
    ),
    by_simulator(
        "read_context_reused",
        "a read round is asked again under the same context",
        &[instead("raft/reads.rs", "self.attempts += 1;", "self.attempts = 1;")],
    ),
    by_simulator(
        "read_context_shared",
        "two members ask read rounds under the same context",
        &[instead("raft/reads.rs", "[self.member.0, self.boot, self.attempts]", "[0, 0, self.attempts]")],
    ),
    by_simulator(
        "read_before_applied",
        "a read is served before its read point is applied",
        &[instead("member/readers.rs", "*at <= applied", "true")],
    ),
    by_simulator(
        "compacted_read_by_sweep",
        "a compacted revision can be read until the sweep has come by",
        &[instead("apply/kv.rs", "requested < mvcc.compact_revision()", "requested < mvcc.history_from()")],
    ),
    // Leases.
    by_simulator(
        "lease_ended_by_wall_clock",
        "leases end by the wall clock",
        &[
            always("member/mod.rs", "    settled: Vec<Effect>,", "    settled: Vec<Effect>, wall_began: Option<u64>,"),
            always("member/mod.rs", "settled: Vec::new(),", "settled: Vec::new(), wall_began: None,"),
            always(
                "member/mod.rs",
                "if let Some(command) = self.lessor.checkpoints(now) {",
                r#"
                let now = if crate::mutants::active("lease_ended_by_wall_clock") {
                    let wall = u64::try_from(wall_ms).unwrap_or(0);
                    let began = *self.wall_began.get_or_insert(wall - now.0.min(wall));
                    MonoMillis(wall.saturating_sub(began))
                } else {
                    now
                };
                if let Some(command) = self.lessor.checkpoints(now) {
                "#,
            ),
        ],
    ),
    by_simulator(
        "lease_revoked_by_deposed_leader",
        "the lease end that an earlier leader proposed counts",
        &[
            instead("apply/lease.rs", "expiry.term == term", "true"),
            before("propose/mod.rs", "let refused = self.own.drain()", "return;"),
            instead("propose/open.rs", "batch.bound.is_some() && batch.bound != leads", "false"),
        ],
    ),
    by_simulator(
        "lingers_without_end",
        "a leader waits for the commands that it expects, however long that takes",
        &[instead("pace.rs", "self.now < self.end(self.appended_at)", "true")],
    ),
    by_simulator(
        "keep_alive_without_round",
        "a keep-alive is answered by a member that only believes to lead",
        &[instead(
            "member/mod.rs",
            "self.read(Reader::KeepAlive { id, token })",
            "if let Some(command) = self.lessor.keep_alive(id, self.now, token) { self.propose(command); }
            self.answer_renewed();",
        )],
    ),
    // History.
    by_simulator(
        "tombstone_dropped_at_compact_revision",
        "a deletion at the compact revision is forgotten",
        &[instead("mvcc/key_index.rs", "self.main < compact", "self.main <= compact")],
    ),
    by_simulator(
        "merge_misses_a_sweep",
        "records that die during a merge stay alive in its copy",
        &[instead(
            "store/catalog.rs",
            "self.merge.as_mut().map(|merge| &mut merge.writer.generation)",
            "None::<&mut Generation>",
        )],
    ),
    by_simulator(
        "watch_cursor_reset_by_snapshot",
        "a watch goes on from now instead of from its revision",
        &[instead("watch/hub.rs", "if start == 0 { current + 1 } else { start }", "start.max(current + 1)")],
    ),
    by_simulator(
        "progress_before_events",
        "a progress notification overtakes events",
        &[instead(
            "watch/progress.rs",
            "asked && state.has_room() && state.lagging.is_empty() && state.gates.is_empty()",
            "asked",
        )],
    ),
    by_simulator(
        "revision_split",
        "the events of one revision come in two responses",
        &[instead("watch/deliver.rs", "event(a).revision == event(b).revision", "false")],
    ),
    by_simulator(
        "slow_watcher_skips",
        "a slow watcher goes on behind what it had no room for",
        &[instead("watch/deliver.rs", "self.lag(slot, missed);", "self.lag(slot, slice.end + 1);")],
    ),
    by_simulator(
        "future_watch_from_now",
        "a watch from a revision to come is told what comes before",
        &[instead(
            "watch/hub.rs",
            "if start == 0 { current + 1 } else { start }",
            "match start { 0 => current + 1, start => start.min(current + 1) }",
        )],
    ),
];
