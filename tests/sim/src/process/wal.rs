//! The thread of the log: it writes all waiting records and makes them durable with one fsync; on a full disk it waits
//! for space.

use super::*;

/// A request to the log.
pub(super) enum WalAsk {
    Persist { ticket: Ticket, records: Vec<Record>, sync: bool },
    Snapshot { index: Index, term: Term },
    Trim(Index),
}

/// Records that are written together.
#[derive(Default)]
pub(super) struct Writing {
    records: Vec<Record>,
    sync: bool,
    round: Round,
}

/// What holds after the pending fsync.
#[derive(Default)]
pub(super) struct Round {
    durable: Option<Ticket>,
    snapshots: Vec<(Index, Term)>,
    trim: Option<Index>,
}

impl Process {
    /// Whether the log has anything to do.
    pub(crate) fn wants_write(&self) -> bool {
        self.round.is_none() && (!self.wal_queue.is_empty() || self.unwritten.is_some())
    }

    /// Whether an fsync failed and the process continues nevertheless.
    pub(crate) fn missed_an_error(&self) -> bool {
        self.disk.struck() != self.struck
    }

    /// Appends all that waits; returns whether an fsync follows, and what was appended. `None`: the disk is full, and the
    /// same must be tried again.
    pub(crate) fn begin_write(&mut self) -> Result<Option<(bool, Vec<Record>)>, String> {
        let Writing { mut records, mut sync, mut round } = self.unwritten.take().unwrap_or_default();
        for ask in self.wal_queue.drain(..) {
            match ask {
                WalAsk::Persist { ticket, records: more, sync: wanted } => {
                    records.extend(more);
                    if wanted {
                        round.durable = Some(ticket);
                        sync = true;
                    }
                }
                WalAsk::Trim(index) => (round.trim, sync) = (round.trim.max(Some(index)), true),
                WalAsk::Snapshot { index, term } => {
                    records.push(Record::Snapshot { index, term });
                    round.snapshots.push((index, term));
                    sync = true;
                }
            }
        }
        // Of several hard states only the last one counts.
        let last = records.iter().rposition(|record| matches!(record, Record::HardState(_)));
        let mut place = 0;
        records.retain(|record| {
            place += 1;
            !matches!(record, Record::HardState(_)) || Some(place - 1) == last
        });
        let mut appended = self.wal.append(&records);
        if matches!(appended, Err(wal::Error::Full(_))) && !self.volume.is_shared() {
            return Err(format!("D7: {} has filled its own disk, and its WAL waits", self.id));
        }
        while matches!(appended, Err(wal::Error::Full(_))) && self.volume.ballast() > 0 {
            self.volume.resize_ballast(&self.disk, self.volume.ballast().saturating_sub(STORE_SPARE_BYTES));
            appended = self.wal.append(&records);
        }
        match appended {
            Ok(()) => {}
            Err(wal::Error::Full(_)) => {
                self.unwritten = Some(Writing { records, sync, round });
                return Ok(None);
            }
            Err(wal::Error::Fatal(fatal)) => return Err(say("append")(fatal)),
        }
        if sync {
            self.round = Some(round);
        }
        Ok(Some((sync, records)))
    }

    /// The fsync returns.
    pub(crate) fn end_write(&mut self, now: MonoMillis) -> Result<(), String> {
        let round = self.round.take().expect("an fsync was under way");
        self.wal.sync().map_err(say("sync"))?;
        if let Some(ticket) = round.durable {
            self.core.feed(now, Input::Persisted(ticket));
        }
        round.trim.into_iter().try_for_each(|index| self.wal.trim(index)).map_err(say("trim"))?;
        for (index, term) in round.snapshots {
            self.recorded = index;
            self.core.feed(now, Input::SnapshotMade { index, term });
        }
        if self.wal_queue.is_empty() {
            match self.wal.mark() {
                // A mark only helps recovery to tell damage from a torn tail; the next write says the same.
                Ok(()) | Err(wal::Error::Full(_)) => {}
                Err(wal::Error::Fatal(fatal)) => return Err(say("mark")(fatal)),
            }
        }
        Ok(())
    }

    /// Stops in order: writes everything that was requested, flushes and closes the store, and records that in the log. On a
    /// full disk it does as much as possible; then the process is killed.
    pub(crate) fn close(mut self, machine: &mut Machine) -> Result<(), String> {
        if !self.wal_queue.is_empty() || self.unwritten.is_some() {
            let Some((_, records)) = self.begin_write()? else { return Ok(()) };
            machine.shadow.write(&records);
        }
        self.wal.sync().map_err(say("sync"))?;
        machine.shadow.sync();
        let Some(applied) = self.close_keeper()? else { return Ok(()) };
        match self.wal.close_clean(applied) {
            Ok(()) | Err(wal::Error::Full(_)) => Ok(()),
            Err(wal::Error::Fatal(fatal)) => Err(say("close")(fatal)),
        }
    }
}
