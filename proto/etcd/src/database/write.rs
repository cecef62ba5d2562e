//! Writes a database from front to back, with one open page for each level of a tree in memory.

use super::page::{ELEMENT_BYTES, HEADER_BYTES, Kind, Layout, METAS, PAGE_BYTES, header};
use crate::limits::{ELEMENTS_MAX, EMPTY_SHARE_MAX, SHARED_BYTES_MAX};

/// An element's first field if its value is a bucket.
const IS_BUCKET: u32 = 1;

/// Makes the pages behind the metas, which need to know them all. So the same entries are put twice: first into
/// [`Writer::measuring`], whose [`Layout`] has the metas, then into [`Writer::new`], whose pages follow them.
#[derive(Debug)]
pub struct Writer {
    next: u64,
    /// Whole pages, not forgotten yet.
    out: Vec<u8>,
    is_measuring: bool,
    /// The open pages of the current bucket, the leaf first.
    levels: Vec<Open>,
    buckets: Vec<(Vec<u8>, u64)>,
}

impl Default for Writer {
    fn default() -> Self {
        Self::new()
    }
}

impl Writer {
    /// Begins a database.
    pub fn new() -> Self {
        Self { next: METAS, out: Vec::new(), is_measuring: false, levels: Vec::new(), buckets: Vec::new() }
    }

    /// Begins to measure one: it makes no pages.
    pub fn measuring() -> Self {
        Self { is_measuring: true, ..Self::new() }
    }

    /// Adds an entry to the current bucket.
    ///
    /// - Shape: keys ascend.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.add(0, Element::leaf(0, key, value), key, value);
    }

    /// Ends the current bucket, which may be empty, and names it.
    pub fn end_bucket(&mut self, name: &[u8]) {
        let root = self.end_tree();
        self.buckets.push((name.to_vec(), root));
    }

    /// Ends the database after its last bucket; then its last pages are complete.
    pub fn finish(&mut self) -> Layout {
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.sort_unstable();
        for (name, root) in buckets {
            // The bucket's root, and its sequence number, which etcd does not use.
            let value = [root.to_le_bytes(), [0; 8]].concat();
            self.add(0, Element::leaf(IS_BUCKET, &name, &value), &name, &value);
        }
        Layout { root: self.end_tree(), pages: self.next }
    }

    /// The pages that were completed since the last [`Writer::forget`].
    pub fn pages(&self) -> &[u8] {
        &self.out
    }

    /// Forgets the completed pages, and keeps their memory for the next ones.
    pub fn forget(&mut self) {
        self.out.clear();
    }

    fn add(&mut self, level: usize, element: Element, key: &[u8], value: &[u8]) {
        if self.levels.len() == level {
            self.levels.push(Open::default());
        }
        if self.levels[level].is_full_for(&element) {
            self.close(level);
        }
        let open = &mut self.levels[level];
        if open.elements.is_empty() {
            open.first = key.to_vec();
        }
        open.data_bytes += key.len() + value.len();
        if !self.is_measuring {
            open.data.extend_from_slice(key);
            open.data.extend_from_slice(value);
        }
        open.elements.push(element);
    }

    /// Ends all levels; returns the root's page.
    fn end_tree(&mut self) -> u64 {
        if self.levels.is_empty() {
            self.levels.push(Open::default());
        }
        let mut level = 0;
        loop {
            if level + 1 == self.levels.len() {
                let root = self.write(level);
                self.levels.clear();
                return root;
            }
            self.close(level);
            level += 1;
        }
    }

    /// Writes a level's open page, and adds it to the level above.
    fn close(&mut self, level: usize) {
        let first = std::mem::take(&mut self.levels[level].first);
        let id = self.write(level);
        self.add(level + 1, Element::Branch { key: first.len(), child: id }, &first, &[]);
    }

    fn write(&mut self, level: usize) -> u64 {
        let mut open = std::mem::take(&mut self.levels[level]);
        let (id, pages) = (self.next, open.bytes().div_ceil(PAGE_BYTES));
        self.next += pages as u64;
        if !self.is_measuring {
            let kind = if level == 0 { Kind::Leaf } else { Kind::Branch };
            let end = self.out.len() + pages * PAGE_BYTES;
            self.out.extend_from_slice(&header(id, kind, open.elements.len(), pages - 1));
            let mut data = open.elements.len() * ELEMENT_BYTES;
            for element in &open.elements {
                self.out.extend_from_slice(&element.encode(data));
                data = data - ELEMENT_BYTES + element.data_bytes();
            }
            self.out.extend_from_slice(&open.data);
            self.out.resize(end, 0);
        }
        // Its memory serves the next page.
        open.clear();
        self.levels[level] = open;
        id
    }
}

/// A page that is not full yet.
#[derive(Debug, Default)]
struct Open {
    /// The first key.
    first: Vec<u8>,
    elements: Vec<Element>,
    /// Keys and values, unless they are only measured.
    data: Vec<u8>,
    data_bytes: usize,
}

impl Open {
    fn clear(&mut self) {
        self.first.clear();
        self.elements.clear();
        self.data.clear();
        self.data_bytes = 0;
    }

    /// Whether an element belongs to the next page. Records that are not much smaller than a page, or larger, share several
    /// pages: alone, each would leave up to half of its room empty.
    fn is_full_for(&self, next: &Element) -> bool {
        let used = self.bytes();
        let room = used.next_multiple_of(PAGE_BYTES);
        let is_well_filled = (room - used) * EMPTY_SHARE_MAX <= room || used >= SHARED_BYTES_MAX;
        let fits = used + next.bytes() <= room || !is_well_filled;
        !self.elements.is_empty() && (!fits || self.elements.len() == ELEMENTS_MAX)
    }

    fn bytes(&self) -> usize {
        HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.data_bytes
    }
}

/// An element, with the bytes of its key and value.
#[derive(Clone, Copy, Debug)]
enum Element {
    Leaf { flags: u32, key: usize, value: usize },
    Branch { key: usize, child: u64 },
}

impl Element {
    fn leaf(flags: u32, key: &[u8], value: &[u8]) -> Self {
        Self::Leaf { flags, key: key.len(), value: value.len() }
    }

    fn data_bytes(&self) -> usize {
        match self {
            Self::Leaf { key, value, .. } => key + value,
            Self::Branch { key, .. } => *key,
        }
    }

    fn bytes(&self) -> usize {
        ELEMENT_BYTES + self.data_bytes()
    }

    /// Encodes it; its key is `data` bytes behind its beginning.
    fn encode(&self, data: usize) -> [u8; ELEMENT_BYTES] {
        let mut out = [0; ELEMENT_BYTES];
        let numbers = match self {
            Self::Leaf { flags, key, value } => [*flags, data as u32, *key as u32, *value as u32],
            Self::Branch { key, child } => [data as u32, *key as u32, *child as u32, (child >> 32) as u32],
        };
        out.chunks_exact_mut(4).zip(numbers).for_each(|(place, number)| place.copy_from_slice(&number.to_le_bytes()));
        out
    }
}
