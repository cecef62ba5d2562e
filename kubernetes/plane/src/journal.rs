//! The journal file of simulated nodes: a line of JSON for each boot of a node and each start or stop of a container,
//! written before the event takes effect.

use anyhow::{Context as _, Result};
use mechi_builtin::audit::journals::Entry;
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::path::Path;

/// A journal that is open for appending.
pub struct Journal {
    file: File,
}

impl Journal {
    /// Opens or creates a journal. If its last line is incomplete, the next one starts on a line of its own.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be opened, read or written.
    pub fn open(path: &Path) -> Result<Self> {
        let file = open_at_new_line(path).with_context(|| format!("open the journal {}", path.display()))?;
        Ok(Self { file })
    }

    /// Appends lines without syncing. They survive a crash of the process, but not of the machine.
    ///
    /// # Errors
    ///
    /// Fails if not all lines were written. The events must then not take effect.
    pub(crate) fn append(&mut self, entries: &[Entry]) -> Result<()> {
        let mut lines = Vec::new();
        for entry in entries {
            serde_json::to_writer(&mut lines, entry)?;
            lines.push(b'\n');
        }

        self.file.write_all(&lines).context("write the journal")
    }
}

/// Opens a file for appending, and ends its last line if that is incomplete.
fn open_at_new_line(path: &Path) -> std::io::Result<File> {
    let mut file = File::options().read(true).append(true).create(true).open(path)?;
    if file.metadata()?.len() == 0 {
        return Ok(file);
    }

    let mut last_byte = [0];
    file.seek(SeekFrom::End(-1))?;
    file.read_exact(&mut last_byte)?;
    if last_byte != *b"\n" {
        file.write_all(b"\n")?;
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_builtin::audit::journals::Line;

    #[test]
    fn a_truncated_line_leaves_the_others_readable() {
        let path = std::env::temp_dir().join(format!("mechi-journal-{}", std::process::id()));
        let entry = Entry { node: "n".to_owned(), line: Line::Booted };
        Journal::open(&path).and_then(|mut journal| journal.append(std::slice::from_ref(&entry))).expect("is written");
        let mut cut = std::fs::read(&path).expect("is there");
        cut.extend_from_slice(b"{\"node\":");
        std::fs::write(&path, cut).expect("is written");
        Journal::open(&path).and_then(|mut journal| journal.append(std::slice::from_ref(&entry))).expect("is written");
        let text = std::fs::read_to_string(&path).expect("is there");
        std::fs::remove_file(&path).expect("is there");
        let read: Vec<_> = text.lines().map(|line| serde_json::from_str::<Entry>(line).ok()).collect();
        assert_eq!(read, [Some(entry.clone()), None, Some(entry)]);
    }
}
