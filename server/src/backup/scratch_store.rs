//! The store for replaying a backup. Each generation is an unlinked file, so that nothing is left after a crash.
//!
//! It does not use sled, because all sled databases in a process share one lock, and a replay must not delay the
//! member's own database.

use super::directory::check_room;
use mechi_core::outcome::Fatal;
use mechi_core::store::Store;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Scratch files in a folder. Every error is [`Fatal::Io`], which says nothing about the backup.
pub(super) struct Scratch {
    folder: PathBuf,
    /// How many bytes to leave free on the disk, in addition to the reserve that `check_room` keeps.
    spare_bytes: u64,
    generations: RefCell<BTreeMap<u64, GenerationFile>>,
    checkpoint: RefCell<Option<Vec<u8>>>,
}

/// The blocks of one generation, one after the other.
struct GenerationFile {
    file: File,
    /// The offset of each block, and then that of the file's end.
    offsets: Vec<u64>,
}

impl Scratch {
    pub(super) fn new(folder: PathBuf, spare_bytes: u64) -> Self {
        Self { folder, spare_bytes, generations: RefCell::default(), checkpoint: RefCell::default() }
    }

    fn io_error(&self, source: io::Error) -> Fatal {
        Fatal::Io { context: format!("use a scratch file in {}", self.folder.display()), source }
    }
}

/// Creates a file in `folder`, and unlinks it.
pub(super) fn unnamed_file(folder: &Path) -> io::Result<File> {
    let name = format!("mechi-scratch-{}-{:x}", std::process::id(), jiff::Timestamp::now().as_nanosecond());
    let path = folder.join(name);

    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(path)?;
    Ok(file)
}

impl Store for Scratch {
    fn append(&self, generation: u64, first_block: u32, blocks: Vec<Vec<u8>>) -> Result<(), Fatal> {
        let bytes = blocks.iter().map(|block| block.len() as u64).sum::<u64>();
        check_room(&self.folder, self.spare_bytes + bytes).map_err(|why| self.io_error(io::Error::other(why)))?;

        let mut generations = self.generations.borrow_mut();
        if first_block == 0 {
            let file = unnamed_file(&self.folder).map_err(|error| self.io_error(error))?;
            generations.insert(generation, GenerationFile { file, offsets: vec![0] });
        }

        let GenerationFile { file, offsets } = generations.get_mut(&generation).expect("block 0 has created it");
        for block in blocks {
            mechi_bulk::give_way();
            let end = *offsets.last().expect("the offsets include the file's end");
            file.write_all_at(&block, end).map_err(|error| self.io_error(error))?;
            offsets.push(end + block.len() as u64);
        }
        Ok(())
    }

    fn read_into(&self, generation: u64, blocks: Range<u32>, bytes: &mut Vec<u8>) -> Result<bool, Fatal> {
        mechi_bulk::give_way();
        let generations = self.generations.borrow();
        let Some(GenerationFile { file, offsets }) = generations.get(&generation) else { return Ok(false) };
        let Some(&[from, .., to]) = offsets.get(blocks.start as usize..=blocks.end as usize) else { return Ok(false) };

        bytes.resize((to - from) as usize, 0);
        file.read_exact_at(bytes, from).map_err(|error| self.io_error(error))?;
        Ok(true)
    }

    fn seal(&self, _: u64) -> Result<(), Fatal> {
        Ok(())
    }

    fn retain(&self, kept: &[u64]) -> Result<(), Fatal> {
        self.generations.borrow_mut().retain(|generation, _| kept.contains(generation));
        Ok(())
    }

    fn checkpoint(&self) -> Result<Option<Vec<u8>>, Fatal> {
        Ok(self.checkpoint.borrow().clone())
    }

    fn set_checkpoint(&self, bytes: &[u8]) -> Result<(), Fatal> {
        self.checkpoint.replace(Some(bytes.to_vec()));
        Ok(())
    }
}
