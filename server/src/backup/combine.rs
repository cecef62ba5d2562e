//! Combines small objects of changes into larger ones.
//!
//! A backup gains an object with the newest raft entries every few seconds, however little has changed, and each object
//! slows down listings and restores. The leader therefore merges runs of small objects, so that the number of objects
//! grows with the amount of data rather than with time.
//!
//! A combined object is written and read back before its parts are removed. The backup is therefore whole at every
//! step, and an interruption leaves only redundant objects.

use super::chain::{Backup, Listed};
use super::changes;
use super::layout::Object;
use super::limits::{CHANGES_BYTES_MAX, SMALL_OBJECT_BYTES_MAX, UNCOMBINED_OBJECTS_MAX};
use super::proof::AfterRead;
use super::target::Target;
use anyhow::{Result, anyhow, bail};
use mechi_core::types::Index;
use mechi_core::types::entry::Entry;

/// The progress of combining in one backup.
#[derive(Default)]
pub(super) struct Combiner {
    /// Objects that end before this raft index are final. Later ones may still be combined.
    first_combinable: Index,
    /// The number of replaced objects that the target has refused to remove.
    unremoved_count: usize,
}

/// What one pass has done so far.
struct Pass {
    /// The objects that are no longer needed.
    replaced: Vec<Object>,
    written_bytes: u64,
}

/// A combined object that is being assembled.
#[derive(Default)]
struct Draft {
    content: Vec<u8>,
    parts: Vec<Object>,
}

impl Draft {
    /// Appends an object's entries, skipping those that the previous object already contained.
    fn append(&mut self, object: Object, entries: &[Entry]) {
        let next_index = self.parts.last().map_or(0, |last| last.indexes().end);
        let overlap = entries.partition_point(|entry| entry.index < next_index);

        self.content.extend(changes::encode(&entries[overlap..]));
        self.parts.push(object);
    }
}

impl Combiner {
    /// Combines the small objects of `backup`, which must just have been proven, once enough of them have accumulated.
    /// Returns the number of bytes written.
    pub(super) fn run(&mut self, target: &Target, backup: &Backup, after_read: AfterRead<'_>) -> Result<u64> {
        let is_combinable = |listed: &Listed| {
            let indexes = listed.object.indexes();
            !indexes.is_empty() && indexes.end > self.first_combinable
        };
        let combinable: Vec<_> = backup.changes.iter().copied().filter(is_combinable).collect();

        // On a target that forbids removals, the threshold doubles with each pass, so that passes become rare.
        if combinable.len() + backup.redundant.len() < UNCOMBINED_OBJECTS_MAX + 2 * self.unremoved_count {
            return Ok(0);
        }

        let mut pass =
            Pass { replaced: backup.redundant.iter().map(|listed| listed.object).collect(), written_bytes: 0 };
        let is_small = |listed: &Listed| listed.bytes <= SMALL_OBJECT_BYTES_MAX;
        for run in combinable.chunk_by(|one, next| is_small(one) && is_small(next)) {
            match run {
                [single] if is_small(single) => self.first_combinable = single.object.indexes().start,
                [single] => self.first_combinable = single.object.indexes().end,
                _ => self.combine(target, backup, run, after_read, &mut pass)?,
            }
        }

        let paths: Vec<_> = pass.replaced.iter().map(|object| object.path(&backup.folder)).collect();
        // The count stays set only if the removal fails.
        self.unremoved_count = paths.len();
        target.remove(&paths)?;
        self.unremoved_count = 0;
        Ok(pass.written_bytes)
    }

    /// Rewrites a run of consecutive small objects as a few objects of about [`CHANGES_BYTES_MAX`] each.
    fn combine(
        &mut self,
        target: &Target,
        backup: &Backup,
        run: &[Listed],
        after_read: AfterRead<'_>,
        pass: &mut Pass,
    ) -> Result<()> {
        let mut draft = Draft::default();
        for (position, read) in backup.read_entries(target, run).enumerate() {
            let (Listed { object, .. }, entries) = read?;
            after_read()?;
            draft.append(object, &entries);

            let is_full = draft.content.len() >= CHANGES_BYTES_MAX;
            let is_last = position + 1 == run.len();
            if !is_full && !is_last {
                continue;
            }

            let Draft { content, parts } = std::mem::take(&mut draft);
            let first = parts[0].indexes().start;
            if parts.len() > 1 {
                let combined = Object::Changes(object.point().unwrap_or_default(), first);
                pass.written_bytes += write_verified(target, &combined.path(&backup.folder), &content)?;
                pass.replaced.extend(parts);
            }
            self.first_combinable = if is_full { object.indexes().end } else { first };
        }
        Ok(())
    }
}

/// Writes an object and reads it back. Returns its length on the target.
fn write_verified(target: &Target, path: &str, content: &[u8]) -> Result<u64> {
    let bytes = target.put(path, content)?;
    let cause = match target.get(path) {
        Ok(read_back) if read_back == content => return Ok(bytes),
        Ok(_) => anyhow!("it differs"),
        Err(error) => error,
    };

    // Remove the faulty object, because a restore would choose it over the intact objects that it was to replace.
    target.remove(&[path.to_owned()])?;
    bail!("{path} was not read back: {cause:#}")
}
