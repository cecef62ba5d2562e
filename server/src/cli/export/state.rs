//! Computes the state of a stopped member from its files, which it only reads.
//!
//! Like a start, it takes the first whole state that the WAL continues: the checkpoint, a snapshot that an older
//! version has left, or the empty state. If there is none, a *salvage* saves what is intact. If gaps remain, the
//! operator must accept them with `--allow-loss`.

use super::arguments::Arguments;
use super::losses;
use crate::cli::dump::ReadOnly;
use crate::limits::EXPORT_RESIDENT_BYTES_MAX;
use crate::storage::disk::RealDisk;
use crate::storage::recovery::identity::{self, Identity, UnknownFormat};
use crate::storage::recovery::remains::DatabaseFiles;
use crate::storage::recovery::wal_pair::{self, Tie};
use crate::storage::recovery::wal_tag;
use crate::storage::store::SledStore;
use anyhow::{Context, Result, bail, ensure};
use mechi_core::apply::state::State;
use mechi_core::disk::sectors;
use mechi_core::outcome::Fatal;
use mechi_core::recovery::replay::check_continues;
use mechi_core::recovery::restore::{self, Filling};
use mechi_core::recovery::salvage::{self, Damaged, Evidence, Reading, Remains, Salvage};
use mechi_core::snapshot;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::store::Store;
use mechi_core::store::catalog::{Catalog, Sizes};
use mechi_core::store::checkpoint::Checkpoint;
use mechi_core::types::{Index, MemberId, Term};
use mechi_core::wal::{Recovered, inspect};
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

/// The folder of the WAL, below `member/`.
const WAL: &str = "wal";

/// The folder of the snapshots, below `member/`.
const SNAP: &str = "snap";

const UNREADABLE_ADVICE: &str = "check disk, mount and permissions";

/// No file shows which of two clusters is the member's own, so only the operator can choose.
const MIXED_FILES_ADVICE: &str = "nothing was exported. Only if you know that the database is this member's own, \
    move the WAL away, and export it with --without-log";

/// Computes the state, with its older values in `store`. Adds any remarks for the operator to `notes`.
pub(super) fn read(arguments: &Arguments, store: &SledStore, notes: &mut Vec<String>) -> Result<(State, Catalog)> {
    let disk = &ReadOnly::new(&arguments.data_dir.join("member"), arguments.wal_dir.as_deref());
    let Identity { cluster_id, member_id, voters, .. } = read_identity(&arguments.data_dir, notes)?;

    let databases = DatabaseFiles::all(&arguments.data_dir).context(UNREADABLE_ADVICE)?;
    let database = DatabaseFiles::fullest(&databases);
    // Early versions did not write the file named `vouched`, so its absence need not be damage. A WAL tag, or a
    // database in the current format, shows that the directory is from a version that writes it.
    let has_had_vouched = wal_tag::is_in(disk, "").context(UNREADABLE_ADVICE)? || !database.generations().is_empty();
    let member = Damaged { disk, wal: WAL, snapshots: SNAP, has_had_vouched, member_id, cluster_id, voters: &voters };
    let evidence = Evidence::read(&member, &databases, Reading::Confirmed).context(UNREADABLE_ADVICE)?;
    evidence.check_origin_without_wal().context("nothing was exported")?;
    if !arguments.without_log {
        check_pair(disk, arguments)?;
    }
    evidence.check_intact_entries(&member).context(MIXED_FILES_ADVICE)?;

    let reader = Reader { arguments, member, store, database, evidence: &evidence };
    if arguments.without_log { reader.read_without_log(notes) } else { reader.read(notes) }
}

/// Reads the member's ids. If their file is missing or damaged, returns ids of 0, which a salvage treats as unknown.
fn read_identity(data_dir: &Path, notes: &mut Vec<String>) -> Result<Identity> {
    let bytes = fs::read(data_dir.join(identity::PATH)).map_err(anyhow::Error::from);
    match bytes.and_then(|bytes| Identity::decode(&bytes)) {
        Ok(identity) => Ok(identity),
        Err(error) if error.is::<UnknownFormat>() => Err(error.context(identity::PATH)),
        Err(error) => {
            notes.push(format!("{} was not used: {error:#}", identity::PATH));
            Ok(Identity { cluster_id: 0, member_id: 0, token: String::new(), voters: Vec::new() })
        }
    }
}

/// Computes a member's state from its files.
struct Reader<'a> {
    arguments: &'a Arguments,
    member: Damaged<'a, ReadOnly>,
    /// The scratch database.
    store: &'a SledStore,
    database: &'a DatabaseFiles,
    evidence: &'a Evidence,
}

/// A state after the replay of the WAL.
struct Replayed {
    state: State,
    catalog: Catalog,
    /// The number of entries at the WAL's end that are not known to be committed.
    uncertain_entries: u64,
}

impl<'a> Reader<'a> {
    fn read(self, notes: &mut Vec<String>) -> Result<(State, Catalog)> {
        let snapshot = self.newest_snapshot(notes)?;
        if let Ok(wal) = self.open_wal(None) {
            self.evidence.check_origin(self.member.disk, &wal).context(MIXED_FILES_ADVICE)?;
        }

        let replayed = match self.replay_checkpoint() {
            Ok(Some(replayed)) => Ok(replayed),
            Ok(None) => self.replay_snapshot(snapshot.as_ref()).inspect_err(|_| {
                eprintln!("the database has no usable checkpoint, and the other files do not make up for it");
            }),
            Err(error) if is_damage(&error) => self.replay_snapshot(snapshot.as_ref()).map_err(|_| error),
            Err(error) => Err(error),
        };

        let replayed = match replayed {
            Ok(replayed) => replayed,
            Err(error) if is_damage(&error) => {
                eprintln!("the member's files are damaged ({error}): looking for what is intact");
                if !snapshot::list(self.member.disk, SNAP)?.0.is_empty() {
                    eprintln!("the snapshots are not searched: `mechi export` of 0.4.0 may save more from them");
                }
                let Arguments { only_committed, allow_loss, .. } = *self.arguments;
                let salvage = self.salvage();
                let has_older_state = salvage.has_whole_checkpoint() || snapshot.is_some();
                return losses::accept(salvage.partial(!only_committed)?, allow_loss, has_older_state, notes);
            }
            Err(error @ Fatal::Io { .. }) => return Err(error).context(UNREADABLE_ADVICE),
            Err(error) => return Err(error.into()),
        };

        ensure!(!replayed.state.members.is_empty(), "{} holds no cluster's data", self.arguments.data_dir.display());
        self.note_uncertain_entries(&replayed, notes);
        Ok((replayed.state, replayed.catalog))
    }

    /// Returns the state of the checkpoint or, if that is not whole, of a snapshot.
    fn read_without_log(self, notes: &mut Vec<String>) -> Result<(State, Catalog)> {
        let (disk, store, snapshot) = (self.member.disk, self.store, self.newest_snapshot(notes)?);
        let (state, catalog) = match (self.salvage().checkpoint()?, snapshot) {
            (Some(whole), _) => whole,
            (None, Some(manifest)) => restore::rebuild(store, disk, SNAP, &manifest, Sizes::default())?,
            (None, None) => {
                bail!("without its WAL the directory has no complete checkpoint: --allow-loss saves what is left")
            }
        };

        notes.push(format!("the WAL was ignored: all writes after revision {} are missing", state.mvcc.revision()));
        Ok((state, catalog))
    }

    fn salvage(self) -> Salvage<'a, ReadOnly, DatabaseFiles, SledStore> {
        let scratch = salvage::Scratch { store: self.store, resident_bytes: EXPORT_RESIDENT_BYTES_MAX };
        Salvage::new(self.member, self.database, self.evidence, scratch)
    }

    /// Copies the checkpoint, and applies the WAL after it. Returns `None` if the member has no checkpoint.
    fn replay_checkpoint(&self) -> Result<Option<Replayed>, Fatal> {
        let checkpoint = self.database.checkpoint().and_then(Checkpoint::from_bytes);
        let Some(mut checkpoint) = checkpoint.filter(|found| !self.evidence.is_foreign(&found.meta, &self.member))
        else {
            return Ok(None);
        };
        let wal = self.open_wal(checkpoint.last_entry())?;
        self.evidence.check_wal(self.member.disk, &wal)?;
        check_continues(&wal, checkpoint.index())?;

        let original = SledStore::new(RealDisk::new(self.database.folder()), "");
        original.set_may_write(false);
        checkpoint.read_keys(&original, &mut |_| Ok(()))?;
        let mut filling = Filling::new(Sizes::default());
        checkpoint.read_values(&original, |entries| filling.add(self.store, &entries))?;
        filling.commit(self.store, checkpoint.meta, Some(checkpoint.tally))?;

        let (state, catalog) = restore::reload(self.store, Sizes::default())?;
        self.replay(state, catalog, wal).map(Some)
    }

    /// Applies the WAL to a `snapshot`, or to the empty state.
    fn replay_snapshot(&self, snapshot: Option<&Manifest>) -> Result<Replayed, Fatal> {
        let wal = self.open_wal(snapshot.map(|manifest| (manifest.index(), manifest.term())))?;
        self.evidence.check_wal(self.member.disk, &wal)?;

        self.store.retain(&[])?;
        let (state, catalog) = match snapshot {
            Some(manifest) => restore::rebuild(self.store, self.member.disk, SNAP, manifest, Sizes::default())?,
            None => (State::empty(), Catalog::new(Sizes::default())),
        };
        self.replay(state, catalog, wal)
    }

    /// The newest intact snapshot. Adds a note about the damaged ones.
    ///
    /// # Errors
    ///
    /// The folder cannot be read, or this version is too old for a snapshot.
    fn newest_snapshot(&self, notes: &mut Vec<String>) -> Result<Option<Manifest>> {
        let (newest, errors) = snapshot::newest_verified(self.member.disk, SNAP)?;
        for error in errors {
            if matches!(error, Fatal::TooOld { .. }) {
                return Err(error.into());
            }
            notes.push(format!("a snapshot was not used: {error}"));
        }
        notes.dedup();
        Ok(newest)
    }

    /// Reads the WAL after the entry `base`.
    fn open_wal(&self, base: Option<(Index, Term)>) -> Result<Recovered, Fatal> {
        inspect::recovered(self.member.disk, WAL, base, EXPORT_RESIDENT_BYTES_MAX)
    }

    /// Applies the WAL to a whole state.
    fn replay(&self, mut state: State, mut catalog: Catalog, mut wal: Recovered) -> Result<Replayed, Fatal> {
        state.init_voters(self.member.voters.iter().copied().map(MemberId));

        // The WAL's commit index lags, so after a kill there may be acknowledged writes above it. By default, apply all
        // entries.
        let commit = wal.hard_state.commit.max(state.applied_index);
        let last = wal.last_index;
        if !self.arguments.only_committed {
            wal.hard_state.commit = last;
        }
        self.evidence.replay(
            (&mut state, &mut catalog),
            self.store,
            self.member.disk,
            wal,
            EXPORT_RESIDENT_BYTES_MAX,
        )?;

        let last_certain = if self.arguments.only_committed { state.applied_index } else { commit };
        Ok(Replayed { state, catalog, uncertain_entries: last.saturating_sub(last_certain) })
    }

    fn note_uncertain_entries(&self, replayed: &Replayed, notes: &mut Vec<String>) {
        let count = replayed.uncertain_entries;
        let only_committed = self.arguments.only_committed;

        // The only member of a cluster commits all entries of its WAL, so including them needs no note.
        let needs_note = only_committed || replayed.state.members.len() > 1;
        if count > 0 && needs_note {
            let fate = if only_committed { "left out" } else { "included" };
            notes.push(format!("the last {count} entries of the WAL are not known to be committed, and were {fate}"));
        }
    }
}

/// Whether a file is corrupt, missing or has unreadable sectors, so that a salvage may help.
fn is_damage(error: &Fatal) -> bool {
    match error {
        Fatal::Io { source, .. } => source.kind() == ErrorKind::NotFound || sectors::is_unreadable(source),
        Fatal::Corrupt { .. } | Fatal::EngineLost(_) => true,
        _ => false,
    }
}

/// Fails if the WAL belongs to another member, or if it is missing and `--allow-loss` is not set.
fn check_pair(disk: &ReadOnly, arguments: &Arguments) -> Result<()> {
    let data_dir = arguments.data_dir.display();
    let wal_path = disk.resolve(WAL);
    let wal_dir = wal_path.display();

    if !wal_pair::has_log(disk, WAL)? {
        let hint = match Tie::read(disk, "") {
            Ok(Some(tie)) => format!("; it was last in {}", tie.other),
            _ => String::new(),
        };
        ensure!(
            arguments.allow_loss,
            "{wal_dir} holds no WAL{hint}: name its folder with --wal-dir. If it is lost, --allow-loss saves what is \
             left"
        );
        return Ok(());
    }

    if let Some(segment) = wal_tag::foreign_segment(disk, "", WAL).context(UNREADABLE_ADVICE)? {
        bail!(
            "{wal_dir}/{segment} is not of the WAL of data directory {data_dir}, but of another member or cluster, or \
             from before a repair of this member"
        );
    }

    if arguments.wal_dir.is_some() {
        let data_tie = Tie::read(disk, "")?;
        let wal_tie = Tie::read(disk, WAL)?;
        let ties_fit = Tie::fits(data_tie.as_ref(), wal_tie.as_ref(), &wal_pair::real_path(&arguments.data_dir));

        // A separate WAL directory always has a file `pair`. Without one, accept only the WAL in the default place.
        let usual_path = arguments.data_dir.join("member").join(WAL);
        let is_in_place = wal_tie.is_some() || wal_pair::real_path(&wal_path) == wal_pair::real_path(&usual_path);
        ensure!(ties_fit && is_in_place, "the WAL in {wal_dir} is not that of data directory {data_dir}");
    }
    Ok(())
}
