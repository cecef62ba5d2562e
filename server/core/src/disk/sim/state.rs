//! The model of a simulated disk: its files and directories, and the effect of a power cut on them.
//!
//! Each file and each directory has two images. Reads see the *current* one, and a power cut leaves the *durable* one.
//! The *pending* operations lead from the durable image to the current one, and a sync applies them. Only a failed sync
//! breaks that rule: it forgets the pending operations, as Linux does.

use crate::disk::{self, SECTOR_BYTES};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};

/// An operation that was not durable before the power cut.
#[derive(Clone, Copy, Debug)]
pub enum Pending<'a> {
    /// Bytes were written into a file, or the file was extended.
    Write {
        /// The file's path when it was created.
        path: &'a str,
        /// Where the bytes begin.
        offset: u64,
        /// How many 512-byte sectors the bytes touch; 0 if the file was only extended.
        sectors: usize,
    },
    /// A name was created, renamed or removed.
    Name {
        /// The directory's path.
        dir: &'a str,
        /// The name; for a rename, the new one.
        name: &'a str,
    },
}

/// The fate of a [`Pending`] operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It is lost.
    Lost,
    /// It became durable in full.
    Applied,
    /// A write was torn: the file's new length became durable, and so did the sectors marked `true`. For a change of a
    /// name, this is equivalent to `Applied`.
    Torn(Vec<bool>),
}

/// A fault of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// It fails and changes nothing.
    Error,
    /// A failed sync after which the kernel treats the pages as clean: they can be read, and are never written.
    SyncKeepsPages,
    /// A failed sync after which the kernel drops the pages: reads return the old durable bytes.
    SyncDropsPages,
}

/// A whole disk.
#[derive(Clone, Default)]
pub(super) struct State {
    /// Every file that was ever created, by its number.
    pub(super) inodes: Vec<Inode>,
    /// The directories, by their paths.
    pub(super) dirs: BTreeMap<String, Dir>,
    /// The paths of the locks that are held.
    pub(super) locks: BTreeSet<String>,
    /// The limit on the total size of all files, in bytes.
    pub(super) capacity: Option<u64>,
    /// Whether a sync fills [`Inode::overwritten`].
    pub(super) keeps_overwritten: bool,

    /// The number of the next operation that changes something.
    pub(super) operations: u64,
    /// All operations from this number on fail.
    pub(super) halt_at: Option<u64>,
    /// The planned faults, by the numbers of their operations.
    pub(super) faults: BTreeMap<u64, Fault>,
    pub(super) next_sync_fault: Option<Fault>,
    /// How many planned faults have happened.
    pub(super) fault_count: u64,
}

/// A file.
#[derive(Clone, Default)]
pub(super) struct Inode {
    /// The path with which the file was created.
    pub(super) path: String,
    pub(super) durable: Vec<u8>,
    pub(super) current: Vec<u8>,
    pub(super) pending: Vec<Write>,
    /// Maps a sector's number to its content before its last durable change.
    pub(super) overwritten: BTreeMap<usize, [u8; SECTOR_BYTES]>,
}

/// A write to a file. If `bytes` is empty, it only extends the file.
#[derive(Clone)]
pub(super) struct Write {
    pub(super) offset: u64,
    pub(super) bytes: Vec<u8>,
    /// The file is at least this long after the write.
    pub(super) length: u64,
}

#[derive(Clone, Default)]
pub(super) struct Dir {
    pub(super) durable: BTreeMap<String, Node>,
    pub(super) current: BTreeMap<String, Node>,
    pub(super) pending: Vec<Change>,
}

/// What a name in a directory leads to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Node {
    /// The file with this number.
    File(usize),
    Dir,
}

/// An atomic change of the names of one node in a directory. A rename sets both `remove` and `add`.
#[derive(Clone)]
pub(super) struct Change {
    /// This name is removed, if it still leads to the node.
    pub(super) remove: Option<String>,
    pub(super) add: Option<String>,
    pub(super) node: Node,
}

impl State {
    /// Counts an operation that changes something. It fails if the disk has halted, or if [`Fault::Error`] is planned.
    /// Any other planned fault is returned, since it concerns only syncs.
    pub(super) fn begin(&mut self, verb: &str, path: &str) -> io::Result<Option<Fault>> {
        let number = self.operations;
        self.operations += 1;
        if self.halt_at.is_some_and(|halt| number >= halt) {
            return Err(io::Error::other(format!("{verb} {path}: the simulated machine has stopped")));
        }

        let fault = self.faults.remove(&number);
        if fault == Some(Fault::Error) {
            self.fault_count += 1;
            return Err(injected_error(verb, path));
        }
        Ok(fault)
    }

    /// Like [`State::begin`], for a sync. Returns the fault with which the sync is to fail.
    pub(super) fn begin_sync(&mut self, verb: &str, path: &str) -> io::Result<Option<Fault>> {
        let next_sync_fault = self.next_sync_fault.take();
        let fault = self.begin(verb, path)?.or(next_sync_fault);
        if fault.is_some() {
            self.fault_count += 1;
        }
        Ok(fault)
    }

    /// The number of the file at `path`.
    pub(super) fn find(&self, path: &str) -> io::Result<usize> {
        match self.lookup(path)? {
            Some(Node::File(inode)) => Ok(inode),
            Some(Node::Dir) => Err(error(ErrorKind::IsADirectory, "open", path)),
            None => Err(error(ErrorKind::NotFound, "open", path)),
        }
    }

    /// What `path` leads to. It is an error only if the directory of `path` is missing.
    pub(super) fn lookup(&self, path: &str) -> io::Result<Option<Node>> {
        Ok(self.dir(disk::parent(path))?.current.get(base_name(path)).copied())
    }

    pub(super) fn dir(&self, path: &str) -> io::Result<&Dir> {
        self.dirs.get(path).ok_or_else(|| error(ErrorKind::NotFound, "find directory", path))
    }

    /// Changes the directory at `path`, not yet durably.
    pub(super) fn change(&mut self, path: &str, change: Change) -> io::Result<()> {
        let dir = self.dirs.get_mut(path).ok_or_else(|| error(ErrorKind::NotFound, "find directory", path))?;
        change.apply(&mut dir.current);
        dir.pending.push(change);
        Ok(())
    }

    /// Bytes in all files that have a name.
    pub(super) fn used(&self) -> u64 {
        let nodes = self.dirs.values().flat_map(|dir| dir.current.values());
        nodes.filter_map(|node| node.inode()).map(|inode| self.inodes[inode].current.len() as u64).sum()
    }

    /// Bytes that can still be allocated.
    pub(super) fn free(&self) -> u64 {
        self.capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(self.used()))
    }

    /// The disk after a power cut. `fate` decides on each pending operation: first the writes, and then the names.
    pub(super) fn after_power_cut(&self, mut fate: impl FnMut(Pending<'_>) -> Fate) -> Self {
        let mut after = Self { capacity: self.capacity, keeps_overwritten: self.keeps_overwritten, ..Self::default() };

        // A file whose deletion is durable need not be copied. An empty placeholder takes its place, so that the other
        // files keep their inode numbers.
        let named = self.possibly_named_inodes();
        for (number, inode) in self.inodes.iter().enumerate() {
            let is_gone = inode.pending.is_empty() && !named.contains(&number);
            after.inodes.push(if is_gone { Inode::default() } else { inode.after_power_cut(&mut fate) });
        }

        for (path, dir) in &self.dirs {
            after.dirs.insert(path.clone(), dir.after_power_cut(path, &mut fate));
        }
        after.drop_unnamed_dirs();
        after.restore_named_dirs();
        after
    }

    /// The files that may have a name after a power cut.
    fn possibly_named_inodes(&self) -> BTreeSet<usize> {
        let mut named = BTreeSet::new();
        for dir in self.dirs.values() {
            named.extend(dir.durable.values().filter_map(|node| node.inode()));
            named.extend(dir.pending.iter().filter_map(|change| change.node.inode()));
        }
        named
    }

    /// Removes the directories whose own name is lost, with all directories below them.
    fn drop_unnamed_dirs(&mut self) {
        // A parent sorts before its children, so one pass suffices.
        let paths: Vec<String> = self.dirs.keys().cloned().collect();
        for path in paths {
            let is_named = path.is_empty() || matches!(self.lookup(&path), Ok(Some(Node::Dir)));
            if !is_named {
                self.dirs.remove(&path);
            }
        }
    }

    /// Recreates, as empty, each directory whose removal the power cut has undone.
    fn restore_named_dirs(&mut self) {
        let mut named = Vec::new();
        for (path, dir) in &self.dirs {
            for (name, node) in &dir.current {
                if *node == Node::Dir {
                    named.push(disk::join(path, name));
                }
            }
        }

        for path in named {
            self.dirs.entry(path).or_default();
        }
    }
}

impl Inode {
    /// Writes to the file, not yet durably.
    pub(super) fn write(&mut self, write: Write) {
        write.apply(&mut self.current, &Fate::Applied);
        self.pending.push(write);
    }

    /// Saves the durable sectors that `write` is about to overwrite.
    pub(super) fn save_overwritten(&mut self, write: &Write) {
        let first = write.offset as usize / SECTOR_BYTES;
        for sector in first..first + write.sectors() {
            let bytes = self.durable.get(sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES);
            if let Some(bytes) = bytes.and_then(|bytes| bytes.try_into().ok()) {
                self.overwritten.insert(sector, bytes);
            }
        }
    }

    fn after_power_cut(&self, fate: &mut impl FnMut(Pending<'_>) -> Fate) -> Self {
        let mut bytes = self.durable.clone();
        for write in &self.pending {
            let pending = Pending::Write { path: &self.path, offset: write.offset, sectors: write.sectors() };
            write.apply(&mut bytes, &fate(pending));
        }

        Self {
            path: self.path.clone(),
            current: bytes.clone(),
            durable: bytes,
            pending: Vec::new(),
            overwritten: self.overwritten.clone(),
        }
    }
}

impl Write {
    /// Applies the write to an `image` of its file, as far as its `fate` allows.
    pub(super) fn apply(&self, image: &mut Vec<u8>, fate: &Fate) {
        if *fate == Fate::Lost {
            return;
        }
        if (image.len() as u64) < self.length {
            image.resize(self.length as usize, 0);
        }

        let start = self.offset as usize;
        let end = start + self.bytes.len();
        for number in 0..self.sectors() {
            let survives = match fate {
                Fate::Torn(sectors) => sectors.get(number).copied().unwrap_or(false),
                _ => true,
            };
            if survives {
                // The write may cover only a part of its first and its last sector.
                let sector_start = (start / SECTOR_BYTES + number) * SECTOR_BYTES;
                let from = start.max(sector_start);
                let to = end.min(sector_start + SECTOR_BYTES);
                image[from..to].copy_from_slice(&self.bytes[from - start..to - start]);
            }
        }
    }

    /// How many sectors the write touches.
    fn sectors(&self) -> usize {
        if self.bytes.is_empty() {
            return 0;
        }
        let first = self.offset as usize / SECTOR_BYTES;
        (self.offset as usize + self.bytes.len()).div_ceil(SECTOR_BYTES) - first
    }
}

impl Dir {
    fn after_power_cut(&self, path: &str, fate: &mut impl FnMut(Pending<'_>) -> Fate) -> Self {
        let mut names = self.durable.clone();
        for change in &self.pending {
            let name = change.add.as_deref().or(change.remove.as_deref()).unwrap_or_default();
            if fate(Pending::Name { dir: path, name }) != Fate::Lost {
                change.apply(&mut names);
            }
        }
        Self { durable: names.clone(), current: names, pending: Vec::new() }
    }
}

impl Node {
    /// The number of the file, if the node is one.
    pub(super) fn inode(self) -> Option<usize> {
        match self {
            Self::File(inode) => Some(inode),
            Self::Dir => None,
        }
    }
}

impl Change {
    /// Gives `node` the last part of `path` as a name.
    pub(super) fn adding(path: &str, node: Node) -> Self {
        Self { remove: None, add: Some(base_name(path).to_owned()), node }
    }

    /// Removes the name of `node` that is the last part of `path`.
    pub(super) fn removing(path: &str, node: Node) -> Self {
        Self { remove: Some(base_name(path).to_owned()), add: None, node }
    }

    /// Replaces one name of `node` by another in the same directory.
    pub(super) fn renaming(from: &str, to: &str, node: Node) -> Self {
        Self { remove: Some(base_name(from).to_owned()), add: Some(base_name(to).to_owned()), node }
    }

    fn apply(&self, names: &mut BTreeMap<String, Node>) {
        if let Some(name) = &self.remove
            && names.get(name) == Some(&self.node)
        {
            names.remove(name);
        }
        if let Some(name) = &self.add {
            names.insert(name.clone(), self.node);
        }
    }
}

pub(super) fn base_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

/// An error as the real disk would report it.
pub(super) fn error(kind: ErrorKind, verb: &str, path: &str) -> io::Error {
    disk::context(kind.into(), verb, path)
}

/// The error of a planned fault.
pub(super) fn injected_error(verb: &str, path: &str) -> io::Error {
    io::Error::other(format!("{verb} {path}: injected error"))
}
