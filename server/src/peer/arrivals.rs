//! Restores the state of a snapshot while its chunks arrive.

use super::shared::Shared;
use crate::storage::recovery::preload::Preloaded;
use mechi_core::disk::{Disk, join};
use mechi_core::snapshot::chunk::Chunk;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::snapshot::read_chunk;
use std::collections::BTreeSet;
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};

/// The chunks that have not arrived yet.
pub(super) struct Arrivals {
    missing: BTreeSet<String>,
    arrived: Receiver<Chunk>,
}

impl Arrivals {
    /// The fetch sends each missing chunk once it is durable, and drops the sender when it ends. The queue has room for all.
    pub(super) fn of(missing: &[Chunk]) -> (SyncSender<Chunk>, Self) {
        let (sender, arrived) = sync_channel(missing.len());
        (sender, Self { missing: missing.iter().map(Chunk::name).collect(), arrived })
    }

    /// Blocks until all chunks are restored. Returns `None` if memory is short, the fetch fails, or the member stops.
    pub(super) fn preload(mut self, shared: &Shared, manifest: &Manifest) -> Option<Preloaded> {
        if !(shared.config.may_preload)(manifest) {
            return None;
        }
        let (disk, dir) = (&shared.config.disk, &shared.config.snapshots);
        let stops = || *shared.stop.borrow();
        let chunks = manifest.chunks.iter().take_while(|chunk| !stops() && self.wait_for(chunk));
        // The records are in memory from then on, so the page cache need not hold them too.
        let read = |chunk: &Chunk| read_chunk(disk, dir, chunk).inspect(|_| disk.uncache(&join(dir, &chunk.name())));
        Preloaded::from_chunks(manifest, chunks.map(read))
    }

    /// Waits until `chunk` is on the disk. Returns false as soon as the fetch has ended without all of its chunks.
    fn wait_for(&mut self, chunk: &Chunk) -> bool {
        let name = chunk.name();
        loop {
            let next = match self.missing.contains(&name) {
                true => self.arrived.recv().map_err(TryRecvError::from),
                false => self.arrived.try_recv(),
            };
            match next {
                Ok(arrived) => self.missing.remove(&arrived.name()),
                Err(TryRecvError::Empty) => return true,
                Err(TryRecvError::Disconnected) => return self.missing.is_empty(),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_core::types::Revision;

    fn chunks() -> [Chunk; 3] {
        let at = |main| Revision::new(main, 0);
        [2, 3, 4].map(|main| Chunk {
            first: at(main),
            last: at(main),
            tally: Default::default(),
            file_bytes: 0,
            crc: 0,
        })
    }

    #[test]
    fn chunks_that_arrive_out_of_order_are_all_passed_on() {
        let [present, first, second] = chunks();
        let (sender, mut arrivals) = Arrivals::of(&[first, second]);
        assert!(arrivals.wait_for(&present));
        sender.send(second).unwrap();
        std::thread::spawn(move || sender.send(first).unwrap());
        assert!(arrivals.wait_for(&first) && arrivals.wait_for(&second));
    }

    #[test]
    fn after_a_failed_fetch_no_chunk_is_passed_on() {
        let [present, first, second] = chunks();
        let (sender, mut arrivals) = Arrivals::of(&[first, second]);
        sender.send(first).unwrap();
        drop(sender);
        assert_eq!([present, first, second].map(|chunk| arrivals.wait_for(&chunk)), [false; 3]);
    }
}
