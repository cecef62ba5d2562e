//! A Bloom filter of the folders (key prefixes that end in `/`) that are watched with progress notifications.
//!
//! Reading the key of such a folder may trigger a progress notification. The filter lets all other reads avoid waking
//! the watch thread.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The size of the filter, in words of 64 bits.
const WORDS: usize = 1 << 10;

/// The filter sets one bit for each key. The bit stays set after the watch has ended, until [`FolderFilter::clear`].
/// That is harmless, because a false positive only wakes the watch thread.
#[derive(Debug)]
pub(super) struct FolderFilter([AtomicU64; WORDS]);

impl Default for FolderFilter {
    fn default() -> Self {
        Self([const { AtomicU64::new(0) }; WORDS])
    }
}

impl FolderFilter {
    /// The word that holds the bit of `key`, and the mask of that bit.
    fn word_and_mask(&self, key: &[u8]) -> (&AtomicU64, u64) {
        let hash = crc32c::crc32c(key) as usize;
        (&self.0[hash / 64 % WORDS], 1 << (hash % 64))
    }

    pub(super) fn insert(&self, key: &[u8]) {
        let (word, bit) = self.word_and_mask(key);
        word.fetch_or(bit, Relaxed);
    }

    pub(super) fn may_have(&self, key: &[u8]) -> bool {
        let (word, bit) = self.word_and_mask(key);
        word.load(Relaxed) & bit != 0
    }

    pub(super) fn clear(&self) {
        for word in &self.0 {
            word.store(0, Relaxed);
        }
    }
}
