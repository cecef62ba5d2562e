//! All known bugs: the patches that put each back, and the violation by which a test must find it.

use crate::patch::Finder::{Damage, Images, Lives, Operator, Simulator};
use crate::patch::{Mutant, always, before, instead, mutant};

/// All mutants.
pub const TABLE: &[Mutant] = &[
    // The log.
    mutant(
        "ack_before_fsync",
        "a write is acknowledged before its fsync",
        &[Simulator(180, "R8"), Images("acknowledged up to")],
        &[instead("wal/writer.rs", "self.file.sync()", "Ok(())")],
    ),
    mutant(
        "sync_error_ignored",
        "a failed fsync is taken for a finished one",
        &[Simulator(0, "D5")],
        &[instead("wal/writer.rs", r#"return Err(self.poison("sync WAL", error));"#, "return Ok(());")],
    ),
    mutant(
        "log_sums_skipped",
        "the log is read without checking its sums",
        &[Simulator(18, "R2")],
        &[instead("wal/segment.rs", "chain(header.previous, payload) == header.chain", "true")],
    ),
    mutant(
        "cut_at_first_bad_crc",
        "the log is cut at the first damage, wherever that is",
        &[Simulator(9, "D2"), Damage("acknowledged up to")],
        &[
            instead("wal/recover.rs", "is_in_head && at >= self.log.vouched", "true"),
            // These bugs take everything that is read for durable.
            always("wal/recover.rs", "    hard_state_seen: bool,", "    hard_state_seen: bool, end: Position,"),
            always(
                "wal/recover.rs",
                "self.checksum = Some(header.chain);",
                "self.checksum = Some(header.chain); self.end = header.end();",
            ),
            always(
                "wal/recover.rs",
                "        Ok(self.log)\n",
                r#"
                if ["cut_at_first_bad_crc", "midlog_damage_as_tail", "unsynced_tail_taken_for_durable"]
                    .iter()
                    .any(|name| crate::mutants::active(name))
                {
                    (self.log.vouched, self.log.checksum_at_vouched) = (self.end, self.checksum.unwrap_or_default());
                }
                Ok(self.log)
                "#,
            ),
        ],
    ),
    mutant(
        "midlog_damage_as_tail",
        "damage amid the newest segment is taken for a torn tail",
        &[Simulator(14, "D2"), Damage("acknowledged up to")],
        &[instead("wal/recover.rs", "is_in_head && at >= self.log.vouched", "is_in_head")],
    ),
    mutant(
        "conflict_kept_at_open",
        "an entry that was replaced leaves those behind it in the log",
        &[Simulator(100, "D2")],
        &[instead(
            "wal/recover.rs",
            "entries.truncate(place);",
            "if place < entries.len() { entries[place] = PlacedEntry { entry: entry.clone(), at }; return Ok(()); }",
        )],
    ),
    mutant(
        "trim_before_snapshot_durable",
        "the log is trimmed before its snapshot is noted durably",
        &[Images("wanted a file with batches up to")],
        &[instead("wal/writer.rs", "below.min(self.durable_snapshot_index + 1)", "below")],
    ),
    mutant(
        "unsynced_tail_taken_for_durable",
        "what an open reads back counts as synced",
        &[Simulator(5, "D1"), Images("second open: corrupt WAL")],
        &[before("wal/carry_over.rs", "let mut payload_bytes = OTHER_RECORDS_BYTES;", "return plan;")],
    ),
    mutant(
        "pinned_generations_removed",
        "a checkpoint removes the generations from which a snapshot is being sent",
        &[Simulator(3, "D8")],
        &[instead(
            "store/catalog.rs",
            "self.earlier.retain(|checkpoint| checkpoint.strong_count() > 0);",
            "self.earlier.clear();",
        )],
    ),
    mutant(
        "trimmed_beyond_checkpoint",
        "the keeper tells the WAL of a checkpoint that it has not stored",
        &[Simulator(0, "D1")],
        &[instead("keeper/checkpoints.rs", "checkpoint.store(host.store())?", "0")],
    ),
    // Opening.
    mutant(
        "checkpoint_without_seal",
        "a checkpoint names generations that are not sealed",
        &[Simulator(0, "D2"), Lives("is damaged")],
        &[instead("store/checkpoint.rs", "generation.seal(store)?;", "let _ = generation;")],
    ),
    mutant(
        "applied_above_commit_at_open",
        "raft starts with an applied index above its commit index",
        &[Simulator(1, "R9"), Lives("above the commit index")],
        &[
            before(
                "recovery/replay.rs",
                "hard_state.commit = hard_state.commit.max(index);",
                "return Ok(Tail { before, entries, hard_state });",
            ),
            // The assertion would stop the run before the checks, which this mutant is meant to test.
            instead("recovery/replay.rs", "state.applied_index <= tail.hard_state.commit", "true"),
        ],
    ),
    mutant(
        "applied_from_commit_on_restart",
        "an open calls applied what is only committed",
        &[Simulator(0, "A6")],
        &[before(
            "recovery/replay.rs",
            "let base = state.applied_index;",
            "state.applied_index = state.applied_index.max(commit);",
        )],
    ),
    mutant(
        "snapshot_conf_ignored",
        "a restored state forgets who votes",
        &[Simulator(0, "A6")],
        &[instead("apply/state.rs", "meta.conf_state.unwrap_or_default()", "Default::default()")],
    ),
    mutant(
        "revision_from_keys_at_open",
        "the revision at open is that of the newest key that lives",
        &[Simulator(4, "D2")],
        &[before(
            "mvcc/restore.rs",
            "mvcc.compact_revision = compact_revision;",
            "let live = rows.iter().filter(|row| !row.version.tombstone).map(|row| row.version.main);
            mvcc.revision = live.max().unwrap_or(1);",
        )],
    ),
    mutant(
        "dedupe_forgotten_at_open",
        "a restored state forgets which batches it has taken",
        &[Simulator(12, "H1")],
        &[instead("apply/state.rs", "Windows::from_meta(meta.windows)", "Windows::from_meta(Vec::new())")],
    ),
    // The order of effects.
    mutant(
        "vote_not_synced",
        "a vote is sent without an fsync",
        &[Simulator(0, "R8")],
        &[instead("raft/ready.rs", "ready.must_sync()", "ready.must_sync() && !ready.entries().is_empty()")],
    ),
    mutant(
        "message_before_ticket",
        "an acknowledgement leaves before the write that it promises",
        &[Simulator(0, "R8")],
        &[instead("raft/ready.rs", "must_sync || self.is_open()", "false")],
    ),
    mutant(
        "hard_state_before_entries",
        "the hard state is written before its entries",
        &[Simulator(0, "R9")],
        &[instead(
            "raft/ready.rs",
            "records.push(Record::HardState(newest));",
            "records.insert(0, Record::HardState(newest));",
        )],
    ),
    // Membership and snapshots of others.
    mutant(
        "conf_change_after_advance",
        "raft hears of a change after the applied index has passed it",
        &[Simulator(0, "R10")],
        &[before("raft/mod.rs", "for change in conf_changes {", "self.advance(index);")],
    ),
    mutant(
        "two_changes_at_once",
        "a membership change is proposed while another one is open",
        &[Simulator(0, "raft takes a change that was checked before")],
        &[instead("raft/conf_changes.rs", "raft.has_pending_conf()", "false")],
    ),
    mutant(
        "removed_member_counts",
        "a removed member counts towards the quorum",
        &[Simulator(1, "raft and the replicated state agree on the configuration")],
        &[instead(
            "membership.rs",
            "after.voters.remove(&member);\n                    after.learners.remove(&member);",
            "after.learners.remove(&member);",
        )],
    ),
    mutant(
        "removed_leader_leads",
        "a leader goes on after it was removed",
        &[Simulator(23, "R11")],
        &[instead("raft/conf_changes.rs", "!applied.now.members().any(|member| member == own)", "false")],
    ),
    mutant(
        "snapshot_report_dropped",
        "raft is not told what became of a snapshot that it sent",
        &[Simulator(2, "V4")],
        &[instead("raft/mod.rs", "self.raw.report_snapshot(to.0, status);", "")],
    ),
    mutant(
        "repaired_votes_early",
        "a repaired member votes with a snapshot that lacks what it has acknowledged",
        &[Simulator(8, "R7")],
        &[instead("recovery/repair.rs", "checkpoint.index() >= barrier", "checkpoint.index() > 0")],
    ),
    // Forwarding and reading.
    mutant(
        "batch_applied_twice",
        "a batch that was sent twice is applied twice",
        &[Simulator(1, "K1")],
        &[instead("apply/dedupe.rs", "window.admit(number)", "window.admit(number); true")],
    ),
    mutant(
        "read_context_reused",
        "a read round is asked again under the same context",
        &[Simulator(6, "K3")],
        &[instead("raft/read_index.rs", "self.attempts += 1;", "self.attempts = 1;")],
    ),
    mutant(
        "read_context_shared",
        "two members ask read rounds under the same context",
        &[Simulator(708, "K3")],
        &[instead("raft/read_index.rs", "[self.member.0, self.boot, self.attempts]", "[0, 0, self.attempts]")],
    ),
    mutant(
        "read_before_applied",
        "a read is served before its read point is applied",
        &[Simulator(0, "K7")],
        &[instead("member/readers.rs", "oldest.read_point <= applied", "true")],
    ),
    mutant(
        "compacted_read_by_sweep",
        "a compacted revision can be read until the sweep has come by",
        &[Simulator(1, "K7")],
        &[instead("apply/kv.rs", "requested < mvcc.compact_revision()", "requested < mvcc.history_from()")],
    ),
    // Leases.
    mutant(
        "lease_ended_by_wall_clock",
        "leases end by the wall clock",
        &[Simulator(8, "L1")],
        &[
            always(
                "member/mod.rs",
                "    replica_effects: Vec<Effect>,",
                "    replica_effects: Vec<Effect>, wall_began: Option<u64>,",
            ),
            always("member/mod.rs", "replica_effects: Vec::new(),", "replica_effects: Vec::new(), wall_began: None,"),
            always(
                "member/mod.rs",
                "if let Some(command) = self.lessor.checkpoints(now) {",
                r#"
                let now = if ACTIVE {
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
    mutant(
        "lease_revoked_by_deposed_leader",
        "the lease end that an earlier leader proposed counts",
        &[Simulator(20, "K1")],
        &[
            instead("apply/lease.rs", "expiry.term == term", "true"),
            before("propose/mod.rs", "for command in self.own_commands.drain() {", "return;"),
            instead(
                "propose/open_batches.rs",
                "batch.only_in_term.is_some() && batch.only_in_term != leading_term",
                "false",
            ),
        ],
    ),
    mutant(
        "lingers_without_end",
        "a leader waits for the commands that it expects, however long that takes",
        &[Simulator(0, "V2")],
        &[instead("member/pace.rs", "self.now < self.delay_end(self.appended_at)", "true")],
    ),
    mutant(
        "keep_alive_without_round",
        "a keep-alive is answered by a member that only believes to lead",
        &[Simulator(2, "L4")],
        &[instead(
            "member/mod.rs",
            "self.read(Reader::KeepAlive { id, token })",
            "if let Some(command) = self.lessor.keep_alive(id, self.now, token) { self.propose(command); }
            self.answer_keep_alives();",
        )],
    ),
    // History.
    mutant(
        "tombstone_dropped_at_compact_revision",
        "a deletion at the compact revision is forgotten",
        &[Simulator(19, "W5")],
        &[
            instead("mvcc/key_index.rs", "self.main < compact_revision", "self.main <= compact_revision"),
            always(
                "mvcc/revision_log.rs",
                "filter(|change| change.tombstone)",
                "filter(|change| change.tombstone && !ACTIVE)",
            ),
        ],
    ),
    mutant(
        "merge_misses_a_sweep",
        "records that die during a merge stay alive in its copy",
        &[Simulator(3, "a merge has copied")],
        &[instead(
            "store/catalog.rs",
            "self.merge.as_mut().map(|merge| &mut merge.writer.generation)",
            "None::<&mut Generation>",
        )],
    ),
    mutant(
        "watch_cursor_reset_by_snapshot",
        "a watch goes on from now instead of from its revision",
        &[Simulator(3, "W5")],
        &[instead("watch/hub.rs", "if start == 0 { current + 1 } else { start }", "start.max(current + 1)")],
    ),
    mutant(
        "progress_before_events",
        "a progress notification overtakes events",
        &[Simulator(3, "W7")],
        &[instead(
            "watch/progress.rs",
            "asked && stream.has_room() && stream.lagging.is_empty() && stream.gates.is_empty()",
            "asked",
        )],
    ),
    mutant(
        "prompt_before_events",
        "a progress notification that was not requested overtakes the events of a watcher that lags",
        &[Simulator(73, "W7")],
        &[instead("watch/early_progress.rs", "watcher.takes_progress(cursor)", "watcher.progress_notify")],
    ),
    mutant(
        "quota_rules_not_stored",
        "a member forgets the quota rules at a restart",
        &[Simulator(5, "A6")],
        &[instead("apply/state.rs", "Rules::from_meta(meta.quota_rules)", "Rules::default()")],
    ),
    mutant(
        "quota_counts_one_put_of_a_txn",
        "a txn exceeds a limit on keys",
        &[Simulator(39, "K1")],
        &[instead(
            "quota/growth.rs",
            "!fits(used.keys, added_keys, rule.keys)",
            "!fits(used.keys, added_keys.min(1), rule.keys)",
        )],
    ),
    mutant(
        "revision_split",
        "the events of one revision come in two responses",
        &[Simulator(2, "W4")],
        &[instead("watch/deliver.rs", "event(a).revision == event(b).revision", "false")],
    ),
    mutant(
        "slow_watcher_skips",
        "a slow watcher goes on behind what it had no room for",
        &[Simulator(3, "W5")],
        &[instead("watch/deliver.rs", "self.mark_lagging(slot, missed);", "self.mark_lagging(slot, slice.end + 1);")],
    ),
    mutant(
        "future_watch_from_now",
        "a watch from a revision to come is told what comes before",
        &[Simulator(0, "W10")],
        &[instead(
            "watch/hub.rs",
            "if start == 0 { current + 1 } else { start }",
            "match start { 0 => current + 1, start => start.min(current + 1) }",
        )],
    ),
    mutant(
        "avoider_keeps_leading",
        "a member that avoids leadership keeps the lead once it has won it",
        &[Simulator(25, "V9")],
        &[instead("raft/successor.rs", "self.transfer(ready[attempts as usize % ready.len()]);", "")],
    ),
    // The keeper.
    mutant(
        "appends_never_wait",
        "writes go on at full speed however far the keeper lags",
        &[Simulator(22, "D6")],
        &[instead("raft/disk_room.rs", "room.writable.saturating_sub(unmeasured_bytes)", "u64::MAX")],
    ),
    mutant(
        "peer_request_dropped",
        "a peer's request for a snapshot is forgotten if the disk is full",
        &[Simulator(139, "V5")],
        &[before(
            "keeper/flushing.rs",
            "self.lacks_room = !has_room;",
            "if !has_room { self.checkpoints.needed_by_peer = 0; }",
        )],
    ),
    mutant(
        "sweep_not_paced",
        "a sweep gets one slice in each step, however much is written meanwhile",
        &[Simulator(8, "V6")],
        &[instead(
            "keeper/sweeping.rs",
            "written * REMOVALS_PER_WRITE > pace.removed + self.policy.sweep_lag_max",
            "false",
        )],
    ),
    mutant(
        "overdue_checkpoint_yields",
        "a late checkpoint and the merges pause and yield the CPU like any other",
        &[Simulator(3, "V7")],
        &[instead("keeper/usage.rs", "self.is_checkpoint_late(&usage)", "false")],
    ),
    mutant(
        "never_short",
        "a member takes growth however full its disk is",
        &[Simulator(4, "D7")],
        &[instead(
            "keeper/room.rs",
            "self.distances(usage)",
            "[Distance { lack: Lack::Space, bytes: 1 << 60, tolerance: 0 }; 4]",
        )],
    ),
    mutant(
        "ballast_kept",
        "the keeper gets none of the ballast, so freeing space needs free space",
        &[Simulator(9, "V10")],
        &[instead("keeper/ballast.rs", "(1..=space.ballast).contains(&missing_bytes)", "false")],
    ),
    mutant(
        "followers_room_ignored",
        "a leader takes growth that its followers have no room for",
        &[Simulator(4, "V10")],
        &[instead("raft/disk_room.rs", "conf.has_quorum(|voter| self.has_room(voter))", "true")],
    ),
    mutant(
        "short_follower_left_behind",
        "a follower that has run out of room never gets past the puts before a delete",
        &[Simulator(114, "V10")],
        &[instead("raft/disk_room.rs", "self.offer_snapshots();", "")],
    ),
    // The guards against an operator's slips. These patches name files from the top of the repository.
    mutant(
        "failed_handshake_counts_as_stopped",
        "a member whose TLS handshake fails is taken for stopped",
        &[Operator(&["(Recover, FlagForgotten)"], &["O1"])],
        &[always(
            "server/src/member/peer_probe.rs",
            "Found::Failed(_) => census",
            "Found::Failed(_) if ACTIVE => None, Found::Failed(_) => census",
        )],
    ),
    mutant(
        "predecessor_not_fenced",
        "a recovered cluster does not stop the members that it replaced",
        &[Operator(&["members: 3", "(Force, None)"], &["O1"])],
        &[always(
            "server/core/src/apply/members.rs",
            "|id| !self.is_unproven()",
            "|id| !ACTIVE && !self.is_unproven()",
        )],
    ),
    mutant(
        "force_acts_at_each_start",
        "--force-new-cluster begins a new cluster at every start",
        &[Operator(&["(Force, FlagLeftIn)"], &["O1", "O2"])],
        &[always(
            "server/src/member/recover/mod.rs",
            "    if Note::Forced.is_in(",
            "    if !ACTIVE && Note::Forced.is_in(",
        )],
    ),
    mutant(
        "one_member_imported_alone",
        "one member of a running etcd becomes a cluster of its own",
        &[Operator(&["members: 3", "(Import, WrongMember)"], &["O3"])],
        &[
            always(
                "server/src/etcd_files/import.rs",
                "if wanted.allows_fewer_members {",
                "if ACTIVE || wanted.allows_fewer_members {",
            ),
            always(
                "server/src/member/bootstrap/succession.rs",
                "Some(old) if state.is_unproven()",
                "Some(old) if !ACTIVE && state.is_unproven()",
            ),
        ],
    ),
    mutant(
        "removal_acknowledged_before_its_effect",
        "a removal is acknowledged while the quorum still needs the member",
        &[Operator(&["members: 2", "steps: [(Remove"], &["O4"])],
        &[instead(
            "server/src/member/membership_changes.rs",
            "self.wait_until_in_effect(id, State::has_left).await",
            "Ok(())",
        )],
    ),
    mutant(
        "removal_under_way_not_counted",
        "two concurrent removals each count the other member as staying",
        &[Operator(&["members: 4", "(Remove, StepRepeated)"], &["O4"])],
        &[always(
            "server/core/src/apply/members.rs",
            "        self.conf.all_voters().any(|voter|",
            "        !ACTIVE && self.conf.all_voters().any(|voter|",
        )],
    ),
    mutant(
        "quota_from_free_space_at_start",
        "a member that starts on a full disk keeps a tiny quota, and raises NOSPACE for all",
        &[Operator(&["is_large: true", "full disk"], &["O4", "O9"])],
        &[always(
            "server/src/member/quota.rs",
            "        self.0.quota.bytes().unwrap_or(0)",
            "static WAS_FULL: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
            let is_full = || self.0.space.measure().data.is_some_and(|free| free < 192 << 20);
            if ACTIVE && self.0.quota == Quota::FromDisk && *WAS_FULL.get_or_init(is_full) {
                return 64 << 20;
            }
            self.0.quota.bytes().unwrap_or(0)",
        )],
    ),
    mutant(
        "vouched_only_when_idle",
        "under load, the loss of the WAL's last pages looks like a torn write",
        &[Operator(&["lost pages"], &["O3", "O7"])],
        &[always(
            "server/core/src/wal/writer.rs",
            "        self.write_vouched()\n    }",
            "if ACTIVE { Ok(()) } else { self.write_vouched() } }",
        )],
    ),
    mutant(
        "recovered_database_counts_as_foreign",
        "after a recovery, a member reports its own database as damaged",
        &[Operator(&["Manual(\"recover\")"], &["O10", "O11"])],
        &[always(
            "server/core/src/recovery/salvage/wal_evidence.rs",
            "is_ok_and(|is_found| !is_found)",
            "is_ok_and(|is_found| ACTIVE || !is_found)",
        )],
    ),
    mutant(
        "takeover_chooses_the_oldest_log",
        "a takeover begins with the oldest of etcd's logs",
        &[Operator(&["members: 3", "TakeOver"], &["O6"])],
        &[always(
            "server/src/takeover/decide/mod.rs",
            ".max_by_key(|log| log.last)",
            ".max_by_key(|log| if ACTIVE { (!log.last.0, !log.last.1) } else { log.last })",
        )],
    ),
    mutant(
        "takeover_trusts_unconfirmed_keys",
        "a diverged member of etcd becomes the source of a takeover",
        &[Operator(&["members: 3", "has_diverged: true"], &["O3"])],
        &[instead("server/src/takeover/mod.rs", "!config.trusts_data", "false")],
    ),
    mutant(
        "takeover_trusts_a_preparation",
        "a preparation is used if its records have etcd's revisions, whatever they hold",
        &[Operator(&["members: 3", "TakeOver"], &["O3", "O6"])],
        &[instead(
            "server/src/takeover/prepared/mod.rs",
            "retained.next_if_eq(&summary)",
            "retained.next_if(|record| { record.revision } == at)",
        )],
    ),
    mutant(
        "takeover_without_a_fence",
        "etcd can start on a directory that Mechi has taken over",
        &[Operator(&["TakeOver"], &["O5"])],
        &[always(
            "server/src/takeover/directory.rs",
            "fn fence_file() -> &'static str {",
            r#"fn fence_file() -> &'static str { if ACTIVE { return "no-fence"; }"#,
        )],
    ),
];
