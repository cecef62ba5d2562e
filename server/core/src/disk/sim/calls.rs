//! The calls of [`Disk`] and [`File`] on a simulated disk.
//!
//! Every call that changes something begins with [`State::begin`], which counts it and lets it fail as planned.

use super::state::{Change, Dir, Fate, Fault, Inode, Node, State, Write, error, injected_error};
use super::{SimDisk, SimFile, SimLock};
use crate::disk::{Disk, File, parent};
use std::io::{self, ErrorKind};

impl Disk for SimDisk {
    type File = SimFile;
    type Lock = SimLock;

    fn create(&self, path: &str) -> io::Result<SimFile> {
        let mut state = self.state.borrow_mut();
        state.begin("create", path)?;
        if state.lookup(path)?.is_some() {
            return Err(error(ErrorKind::AlreadyExists, "create", path));
        }

        let inode = state.inodes.len();
        state.change(parent(path), Change::adding(path, Node::File(inode)))?;
        state.inodes.push(Inode { path: path.to_owned(), ..Inode::default() });
        Ok(SimFile { disk: self.clone(), inode, path: path.to_owned() })
    }

    fn open(&self, path: &str) -> io::Result<SimFile> {
        let inode = self.state.borrow().find(path)?;
        Ok(SimFile { disk: self.clone(), inode, path: path.to_owned() })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state.borrow_mut();
        state.begin("rename", from)?;
        let node = Node::File(state.find(from)?);

        // Renames across directories are not simulated, since the core never needs them. The two directories would
        // become durable separately, so a crash could leave both names or neither.
        if parent(from) != parent(to) {
            return Err(error(ErrorKind::CrossesDevices, "rename", from));
        }
        state.change(parent(to), Change::renaming(from, to, node))
    }

    fn unlink(&self, path: &str) -> io::Result<()> {
        let mut state = self.state.borrow_mut();
        state.begin("remove", path)?;
        let node = Node::File(state.find(path)?);
        state.change(parent(path), Change::removing(path, node))
    }

    fn create_dir(&self, path: &str) -> io::Result<()> {
        let mut state = self.state.borrow_mut();
        state.begin("create directory", path)?;
        if path.is_empty() || state.lookup(path)?.is_some() {
            return Err(error(ErrorKind::AlreadyExists, "create directory", path));
        }

        state.change(parent(path), Change::adding(path, Node::Dir))?;
        state.dirs.insert(path.to_owned(), Dir::default());
        Ok(())
    }

    fn remove_dir(&self, path: &str) -> io::Result<()> {
        let mut state = self.state.borrow_mut();
        state.begin("remove directory", path)?;
        if !state.dir(path)?.current.is_empty() {
            return Err(error(ErrorKind::DirectoryNotEmpty, "remove directory", path));
        }

        state.change(parent(path), Change::removing(path, Node::Dir))?;
        state.dirs.remove(path);
        Ok(())
    }

    fn sync_dir(&self, path: &str) -> io::Result<()> {
        let mut state = self.state.borrow_mut();
        let fault = state.begin_sync("sync directory", path)?;
        let dir = state.dirs.get_mut(path).ok_or_else(|| error(ErrorKind::NotFound, "sync directory", path))?;
        dir.pending.clear();

        if let Some(fault) = fault {
            if fault == Fault::SyncDropsPages {
                dir.current = dir.durable.clone();
            }
            return Err(injected_error("sync directory", path));
        }

        dir.durable = dir.current.clone();
        Ok(())
    }

    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        Ok(self.state.borrow().dir(path)?.current.keys().cloned().collect())
    }

    fn lock(&self, path: &str) -> io::Result<SimLock> {
        let was_free = self.state.borrow_mut().locks.insert(path.to_owned());
        if !was_free {
            return Err(error(ErrorKind::WouldBlock, "lock", path));
        }
        Ok(SimLock { disk: self.clone(), path: path.to_owned() })
    }
}

impl File for SimFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let state = self.disk.state.borrow();
        let available = state.inodes[self.inode].current.get(offset as usize..).unwrap_or_default();

        let count = buffer.len().min(available.len());
        buffer[..count].copy_from_slice(&available[..count]);
        Ok(count)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.disk.state.borrow_mut();
        state.begin("write", &self.path)?;

        // Like a real file system, the disk writes what fits, and then fails.
        let room = self.length_max(&state).saturating_sub(offset);
        let count = room.min(bytes.len() as u64) as usize;
        if count > 0 {
            let write = Write { offset, bytes: bytes[..count].to_vec(), length: offset + count as u64 };
            state.inodes[self.inode].write(write);
        }

        if count < bytes.len() {
            return Err(error(ErrorKind::StorageFull, "write", &self.path));
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.state.borrow_mut();
        let fault = state.begin_sync("sync", &self.path)?;
        let keeps_overwritten = state.keeps_overwritten;
        let inode = &mut state.inodes[self.inode];
        let pending = std::mem::take(&mut inode.pending);

        if let Some(fault) = fault {
            if fault == Fault::SyncDropsPages {
                inode.current = inode.durable.clone();
            }
            return Err(injected_error("sync", &self.path));
        }

        // Apply only the pending writes. Copying `current` to `durable` instead would also persist the writes that an
        // earlier, failed sync has lost.
        for write in pending {
            if keeps_overwritten {
                inode.save_overwritten(&write);
            }
            write.apply(&mut inode.durable, &Fate::Applied);
        }
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.state.borrow().inodes[self.inode].current.len() as u64)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        let mut state = self.disk.state.borrow_mut();
        state.begin("allocate", &self.path)?;
        if bytes > self.length_max(&state) {
            return Err(error(ErrorKind::StorageFull, "allocate", &self.path));
        }

        let inode = &mut state.inodes[self.inode];
        if bytes > inode.current.len() as u64 {
            inode.write(Write { offset: 0, bytes: Vec::new(), length: bytes });
        }
        Ok(())
    }
}

impl SimFile {
    /// The length to which this file could grow if it used all the free space.
    fn length_max(&self, state: &State) -> u64 {
        let length = state.inodes[self.inode].current.len() as u64;
        length.saturating_add(state.free())
    }
}

impl Drop for SimLock {
    fn drop(&mut self) {
        self.disk.state.borrow_mut().locks.remove(&self.path);
    }
}
