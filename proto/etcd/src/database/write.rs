//! Writes a bbolt database for etcd sequentially, without seeking and without holding it in memory.
//!
//! The keys of a bucket arrive in order, so its tree is built from the bottom up. Each level has one open page. When
//! that page is full, it is written, and its first key becomes an element of the open page one level above. The last
//! page of the highest level is the root.
//!
//! The file starts with two meta pages, the *metas*. They contain the root page id and the page count, which are known
//! only at the end. The caller therefore makes two passes over the entries: one to measure and one to write. Both
//! passes produce the same layout, since it depends only on the lengths of keys and values.

use super::page::{ELEMENT_BYTES, HEADER_BYTES, Header, IS_BUCKET, Kind, Layout, METAS, PAGE_BYTES};
use crate::limits::{ELEMENTS_MAX, EMPTY_FRACTION_DIVISOR, EXTENDED_PAGE_BYTES_MAX};

/// The level of a tree's leaves.
const LEAF_LEVEL: usize = 0;
/// The flags of a leaf element that holds an ordinary value.
const NO_FLAGS: u32 = 0;

/// Produces all pages of a database except for the metas.
///
/// First put all entries into a [`Writer::measuring`], and write the metas of the resulting [`Layout`]. Then put the
/// same entries into a [`Writer::new`], and write its pages after the metas.
#[derive(Debug)]
pub struct Writer {
    next_page_id: u64,
    /// The pages that were completed since the last [`Writer::forget`].
    completed: Vec<u8>,
    is_measuring: bool,
    /// The open pages of the current bucket, the leaf first.
    levels: Vec<OpenPage>,
    buckets: Vec<EndedBucket>,
}

/// A bucket whose tree is complete.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EndedBucket {
    name: Vec<u8>,
    root: u64,
}

impl Default for Writer {
    fn default() -> Self {
        Self::new()
    }
}

impl Writer {
    /// Begins a database.
    pub fn new() -> Self {
        Self {
            next_page_id: METAS,
            completed: Vec::new(),
            is_measuring: false,
            levels: Vec::new(),
            buckets: Vec::new(),
        }
    }

    /// Creates a writer that only counts pages, without encoding them.
    pub fn measuring() -> Self {
        Self { is_measuring: true, ..Self::new() }
    }

    /// Adds an entry to the current bucket. The keys of a bucket must ascend.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.add(LEAF_LEVEL, Element::leaf(NO_FLAGS, key, value), key, value);
    }

    /// Ends the current bucket, which may be empty, and names it.
    pub fn end_bucket(&mut self, name: &[u8]) {
        let root = self.end_tree();
        self.buckets.push(EndedBucket { name: name.to_vec(), root });
    }

    /// Ends the database with the root bucket, which lists the others. This completes the last pages.
    pub fn finish(&mut self) -> Layout {
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.sort_unstable();
        for EndedBucket { name, root } in buckets {
            // The bucket's root, and its sequence number, which etcd does not use.
            let value = [root.to_le_bytes(), [0; 8]].concat();
            self.add(LEAF_LEVEL, Element::leaf(IS_BUCKET, &name, &value), &name, &value);
        }

        let root = self.end_tree();
        Layout { root, pages: self.next_page_id }
    }

    /// The pages that were completed since the last [`Writer::forget`].
    pub fn pages(&self) -> &[u8] {
        &self.completed
    }

    /// Clears the completed pages once the caller has written them. The buffer is reused.
    pub fn forget(&mut self) {
        self.completed.clear();
    }

    /// Adds an element to a level's open page, and first closes that page if it is full.
    fn add(&mut self, level: usize, element: Element, key: &[u8], value: &[u8]) {
        if self.levels.len() == level {
            self.levels.push(OpenPage::default());
        }
        if self.levels[level].is_full_for(&element) {
            self.close_page(level);
        }

        let page = &mut self.levels[level];
        if page.elements.is_empty() {
            page.first_key = key.to_vec();
        }
        page.elements.push(element);
        page.data_bytes += key.len() + value.len();
        if !self.is_measuring {
            page.data.extend_from_slice(key);
            page.data.extend_from_slice(value);
        }
    }

    /// Writes the open pages of all levels. Returns the id of the root.
    fn end_tree(&mut self) -> u64 {
        // An empty bucket is an empty leaf.
        if self.levels.is_empty() {
            self.levels.push(OpenPage::default());
        }

        // Closing a page can add a level at the top.
        let mut level = LEAF_LEVEL;
        while level + 1 < self.levels.len() {
            self.close_page(level);
            level += 1;
        }

        let root = self.write_page(level);
        self.levels.clear();
        root
    }

    /// Writes a level's open page, and adds it to the level above.
    fn close_page(&mut self, level: usize) {
        let first_key = std::mem::take(&mut self.levels[level].first_key);
        let child = self.write_page(level);
        self.add(level + 1, Element::Branch { key_bytes: first_key.len(), child }, &first_key, &[]);
    }

    /// Writes a level's open page, and empties it for the next elements. Returns the id of the written page.
    fn write_page(&mut self, level: usize) -> u64 {
        let page = &mut self.levels[level];
        let id = self.next_page_id;
        self.next_page_id += page.page_count() as u64;

        if !self.is_measuring {
            let kind = if level == LEAF_LEVEL { Kind::Leaf } else { Kind::Branch };
            page.encode(id, kind, &mut self.completed);
        }
        page.clear();
        id
    }
}

/// A page that is not full yet.
#[derive(Debug, Default)]
struct OpenPage {
    first_key: Vec<u8>,
    elements: Vec<Element>,
    /// The keys and values of the elements. It stays empty while measuring.
    data: Vec<u8>,
    /// The total length of the keys and values. Unlike `data`, it is also maintained while measuring.
    data_bytes: usize,
}

impl OpenPage {
    /// Whether the `next` element must begin a new page.
    ///
    /// If much of the page is still empty, we add an element even though it does not fit, and extend the page with
    /// overflow pages. Otherwise, records of about the page size could waste up to half of the file.
    fn is_full_for(&self, next: &Element) -> bool {
        if self.elements.is_empty() {
            return false;
        }
        if self.elements.len() == ELEMENTS_MAX {
            return true;
        }

        let used = self.bytes();
        let room = used.next_multiple_of(PAGE_BYTES);
        let fits = used + next.bytes() <= room;
        let is_well_filled = (room - used) * EMPTY_FRACTION_DIVISOR <= room || used >= EXTENDED_PAGE_BYTES_MAX;
        !fits && is_well_filled
    }

    /// Appends the page to `out`, padded to whole pages.
    fn encode(&self, id: u64, kind: Kind, out: &mut Vec<u8>) {
        let end = out.len() + self.page_count() * PAGE_BYTES;
        out.extend_from_slice(&Header::new(id, kind, self.elements.len(), self.page_count() - 1).encode());

        // Each key offset is relative to its own element. So in each step, we move past one key and value, and subtract
        // the size of one element.
        let mut key_offset = self.elements.len() * ELEMENT_BYTES;
        for element in &self.elements {
            out.extend_from_slice(&element.encode(key_offset));
            key_offset = key_offset - ELEMENT_BYTES + element.data_bytes();
        }

        out.extend_from_slice(&self.data);
        out.resize(end, 0);
    }

    /// Empties the page, and keeps its memory.
    fn clear(&mut self) {
        self.first_key.clear();
        self.elements.clear();
        self.data.clear();
        self.data_bytes = 0;
    }

    /// The number of pages that it takes in the file, with its overflow pages.
    fn page_count(&self) -> usize {
        self.bytes().div_ceil(PAGE_BYTES)
    }

    fn bytes(&self) -> usize {
        HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.data_bytes
    }
}

/// An element of an open page, whose `data` holds the key and the value.
#[derive(Clone, Copy, Debug)]
enum Element {
    Leaf { flags: u32, key_bytes: usize, value_bytes: usize },
    Branch { key_bytes: usize, child: u64 },
}

impl Element {
    fn leaf(flags: u32, key: &[u8], value: &[u8]) -> Self {
        Self::Leaf { flags, key_bytes: key.len(), value_bytes: value.len() }
    }

    fn data_bytes(&self) -> usize {
        match *self {
            Self::Leaf { key_bytes, value_bytes, .. } => key_bytes + value_bytes,
            Self::Branch { key_bytes, .. } => key_bytes,
        }
    }

    fn bytes(&self) -> usize {
        ELEMENT_BYTES + self.data_bytes()
    }

    /// Encodes the element, whose key begins `key_offset` bytes after the element's own beginning.
    fn encode(&self, key_offset: usize) -> [u8; ELEMENT_BYTES] {
        let mut out = [0; ELEMENT_BYTES];
        match *self {
            Self::Leaf { flags, key_bytes, value_bytes } => {
                out[..4].copy_from_slice(&flags.to_le_bytes());
                out[4..8].copy_from_slice(&(key_offset as u32).to_le_bytes());
                out[8..12].copy_from_slice(&(key_bytes as u32).to_le_bytes());
                out[12..].copy_from_slice(&(value_bytes as u32).to_le_bytes());
            }
            Self::Branch { key_bytes, child } => {
                out[..4].copy_from_slice(&(key_offset as u32).to_le_bytes());
                out[4..8].copy_from_slice(&(key_bytes as u32).to_le_bytes());
                out[8..].copy_from_slice(&child.to_le_bytes());
            }
        }
        out
    }
}
