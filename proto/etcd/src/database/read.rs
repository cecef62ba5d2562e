//! Reads etcd's bbolt database. Some backups have no checksum, so we validate the structure of every page that we read.
//!
//! The file may be damaged in any way, so no number in it is used before it is checked. There are three levels:
//!
//! - [`Database::open`] finds an intact meta page, and checks the file's length against the page count recorded there.
//! - A page is checked when it is read. Its elements must lie within it and must not overlap, so that they can be
//!   indexed without further checks.
//! - [`Entries`] checks the tree: keys ascend across pages, and each page lies where its keys belong. [`Seen`] refuses
//!   a page that is reached twice, so a damaged tree cannot cause an endless loop.

use super::page::{ELEMENT_BYTES, HEADER_BYTES, Header, IS_BUCKET, Kind, Layout, METAS, Meta, PAGE_BYTES};
use super::page::{u32_at, u64_at};
use crate::limits::LEVELS_MAX;
use crate::{Error, damaged};
use std::fs::File;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt;

/// The possible page sizes, as exponents of two. The size depends on the machine that created the file.
const PAGE_BITS: RangeInclusive<u32> = 10..=24;

/// The size of a bucket header: the root page id and a sequence number. A small bucket has the root page id 0, and
/// stores its only page inline after the header.
const BUCKET_BYTES: usize = 16;

/// An open database. The file must not be written meanwhile.
#[derive(Debug)]
pub struct Database {
    file: File,
    page_bytes: u64,
    layout: Layout,
}

/// Where a bucket's entries are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Bucket {
    /// In a B+ tree with this root page.
    Tree(u64),
    /// In this single page, which was stored inline in the root bucket.
    Inline(Vec<u8>),
}

impl Database {
    /// Opens the database in `file`. Bytes after its last page are ignored.
    ///
    /// # Errors
    ///
    /// [`Error::Damaged`] if the file is not a database, or is truncated.
    pub fn open(file: File) -> Result<Self, Error> {
        let length = file.metadata()?.len();
        let Some(Meta { page_bytes, layout, .. }) = newest_meta(&file, length)? else {
            return Err(damaged!("it is no database of etcd: neither of its first two pages is whole"));
        };

        if !page_bytes.is_power_of_two() || !PAGE_BITS.contains(&page_bytes.trailing_zeros()) {
            return Err(damaged!("its pages of {page_bytes} bytes are not possible"));
        }
        let pages = layout.pages;
        if pages.checked_mul(page_bytes).is_none_or(|needed| needed > length) {
            return Err(damaged!("its end is missing: it has {length} bytes, and {pages} pages of {page_bytes} bytes"));
        }

        Ok(Self { file, page_bytes, layout })
    }

    /// Bytes of all pages.
    pub fn bytes(&self) -> u64 {
        self.layout.pages * self.page_bytes
    }

    /// Reads all buckets with their names, in the order of the names.
    pub fn buckets(&self, seen: &mut Seen) -> Result<Vec<(Vec<u8>, Bucket)>, Error> {
        let mut buckets = Vec::new();
        let mut entries = self.entries(&Bucket::Tree(self.layout.root));
        while let Some(entry) = entries.next(seen)? {
            if !entry.is_bucket || entry.value.len() < BUCKET_BYTES {
                return Err(damaged!("beside its buckets there is {:?}", String::from_utf8_lossy(entry.key)));
            }

            let bucket = match u64_at(entry.value, 0) {
                0 => Bucket::Inline(entry.value[BUCKET_BYTES..].to_vec()),
                root => Bucket::Tree(root),
            };
            buckets.push((entry.key.to_vec(), bucket));
        }
        Ok(buckets)
    }

    /// Finds a bucket by its name.
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Bucket>, Error> {
        let buckets = self.buckets(&mut Seen::default())?;
        Ok(buckets.into_iter().find(|(found, _)| found == name).map(|(_, bucket)| bucket))
    }

    /// Reads the entries of a bucket.
    pub fn entries(&self, bucket: &Bucket) -> Entries<'_> {
        self.entries_from(bucket, Vec::new())
    }

    /// Reads the entries of a bucket from the key `from` on. The leaves before that key are not read.
    pub fn entries_from(&self, bucket: &Bucket, from: Vec<u8>) -> Entries<'_> {
        Entries { database: self, unread_root: Some(bucket.clone()), from, path: Vec::new(), last_key: None }
    }

    /// Finds the last key of a bucket; `None` if it is empty.
    pub fn last_key(&self, bucket: &Bucket) -> Result<Option<Vec<u8>>, Error> {
        let mut seen = Seen::default();
        let mut page = self.read_root(bucket.clone(), &mut seen)?;
        loop {
            let Some(last) = page.element_count.checked_sub(1) else { return Ok(None) };
            if page.is_leaf {
                return Ok(Some(page.key(last).to_vec()));
            }
            page = self.read_page(page.child(last), &mut seen)?;
        }
    }

    /// Finds the value of a key.
    pub fn get(&self, bucket: &Bucket, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let mut seen = Seen::default();
        let mut page = self.read_root(bucket.clone(), &mut seen)?;
        loop {
            let Some(index) = (0..page.element_count).rfind(|index| page.key(*index) <= key) else { return Ok(None) };

            if !page.is_leaf {
                page = self.read_page(page.child(index), &mut seen)?;
            } else if page.key(index) == key {
                return Ok(Some(page.value(index).to_vec()));
            } else {
                return Ok(None);
            }
        }
    }

    fn read_root(&self, bucket: Bucket, seen: &mut Seen) -> Result<Page, Error> {
        match bucket {
            Bucket::Tree(root) => self.read_page(root, seen),
            Bucket::Inline(bytes) => Page::check(bytes, 0),
        }
    }

    /// Reads the page `id` with its overflow pages.
    fn read_page(&self, id: u64, seen: &mut Seen) -> Result<Page, Error> {
        if !(METAS..self.layout.pages).contains(&id) {
            return Err(damaged!("page {id} is not one of its {} pages", self.layout.pages));
        }
        let mut bytes = vec![0; self.page_bytes as usize];
        self.file.read_exact_at(&mut bytes, id * self.page_bytes)?;

        let header = Header::decode(&bytes);
        let page_count = 1 + u64::from(header.overflow_count);
        if header.id != id || id + page_count > self.layout.pages {
            return Err(damaged!("page {id} has a damaged header"));
        }

        if page_count > 1 {
            bytes.resize((page_count * self.page_bytes) as usize, 0);
            self.file.read_exact_at(&mut bytes[self.page_bytes as usize..], (id + 1) * self.page_bytes)?;
        }

        seen.mark(id..id + page_count)?;
        Page::check(bytes, id)
    }
}

/// Finds the intact meta with the highest transaction in a file of `length` bytes.
fn newest_meta(file: &File, length: u64) -> io::Result<Option<Meta>> {
    let first = read_meta(file, length, 0)?;
    let second = match &first {
        Some(meta) => read_meta(file, length, meta.page_bytes)?,
        None => search_second_meta(file, length)?,
    };
    Ok(first.into_iter().chain(second).max_by_key(|meta| meta.transaction))
}

/// Searches for the second meta page when the first is damaged. The page size is then unknown, so we try every size.
fn search_second_meta(file: &File, length: u64) -> io::Result<Option<Meta>> {
    let mut found = None;
    for bits in PAGE_BITS {
        let page_bytes = 1u64 << bits;
        if page_bytes + HEADER_BYTES as u64 > length {
            break;
        }

        let meta = read_meta(file, length, page_bytes)?;
        found = found.or(meta.filter(|meta| meta.page_bytes == page_bytes));
    }
    Ok(found)
}

/// Reads the meta in the page at `offset`; `None` if it is damaged, or the file ends before it.
fn read_meta(file: &File, length: u64, offset: u64) -> io::Result<Option<Meta>> {
    let available = length.saturating_sub(offset).min(PAGE_BYTES as u64) as usize;
    let mut page = [0; PAGE_BYTES];
    file.read_exact_at(&mut page[..available], offset)?;
    Ok(Meta::decode(&page[..available]))
}

/// The pages that were read so far. In an intact database, only one reference leads to each page.
#[derive(Debug, Default)]
pub struct Seen {
    /// One bit for each page.
    words: Vec<u64>,
}

impl Seen {
    fn mark(&mut self, ids: Range<u64>) -> Result<(), Error> {
        for id in ids {
            let word = (id / 64) as usize;
            let bit = 1u64 << (id % 64);
            if self.words.len() <= word {
                self.words.resize(word + 1, 0);
            }

            if self.words[word] & bit != 0 {
                return Err(damaged!("page {id} belongs to two places"));
            }
            self.words[word] |= bit;
        }
        Ok(())
    }
}

/// A leaf or a branch of a tree, with its overflow pages.
///
/// Invariant: all elements, keys and values lie within `bytes`. A branch has at least one element, and its keys ascend.
#[derive(Debug)]
struct Page {
    bytes: Vec<u8>,
    is_leaf: bool,
    element_count: usize,
}

/// Where an element's key and value are in its page. The value follows the key, and is empty in a branch.
struct Extent {
    key_start: usize,
    value_start: usize,
    end: usize,
}

impl Page {
    /// Checks the bytes of the page `id`. An inline page has the id 0.
    fn check(bytes: Vec<u8>, id: u64) -> Result<Self, Error> {
        if bytes.len() < HEADER_BYTES {
            return Err(damaged!("a small bucket's page is cut"));
        }
        let header = Header::decode(&bytes);
        let page =
            Self { bytes, is_leaf: header.kind == Kind::Leaf as u16, element_count: header.element_count.into() };

        // The keys can be compared only once the elements are known to fit.
        let is_branch = header.kind == Kind::Branch as u16 && page.element_count > 0;
        let is_intact = page.elements_fit() && (page.is_leaf || (is_branch && page.keys_ascend()));
        if !is_intact {
            return Err(damaged!("page {id} is damaged"));
        }
        Ok(page)
    }

    /// Whether all elements lie within the page, one after the other. Elements that overlap could yield far more bytes
    /// than the file has.
    fn elements_fit(&self) -> bool {
        if element_offset(self.element_count) > self.bytes.len() {
            return false;
        }

        let mut previous_end = 0;
        for index in 0..self.element_count {
            let extent = self.extent(index);
            if extent.key_start < previous_end || extent.end > self.bytes.len() {
                return false;
            }
            previous_end = extent.end;
        }
        true
    }

    fn keys_ascend(&self) -> bool {
        (1..self.element_count).all(|index| self.key(index - 1) < self.key(index))
    }

    fn extent(&self, index: usize) -> Extent {
        let element = element_offset(index);
        let field = |offset: usize| u32_at(&self.bytes, element + offset) as usize;

        // The module `page` has the table of these offsets.
        if self.is_leaf {
            let key_start = element + field(4);
            let value_start = key_start + field(8);
            Extent { key_start, value_start, end: value_start + field(12) }
        } else {
            let key_start = element + field(0);
            let end = key_start + field(4);
            Extent { key_start, value_start: end, end }
        }
    }

    fn key(&self, index: usize) -> &[u8] {
        let extent = self.extent(index);
        &self.bytes[extent.key_start..extent.value_start]
    }

    fn value(&self, index: usize) -> &[u8] {
        let extent = self.extent(index);
        &self.bytes[extent.value_start..extent.end]
    }

    /// Whether the value of a leaf's element describes a bucket.
    fn is_bucket(&self, index: usize) -> bool {
        u32_at(&self.bytes, element_offset(index)) & IS_BUCKET != 0
    }

    /// The id of the page below a branch's element.
    fn child(&self, index: usize) -> u64 {
        u64_at(&self.bytes, element_offset(index) + 8)
    }

    /// Whether all keys of an element, or of the tree below it, come before `key`.
    fn ends_before(&self, index: usize, key: &[u8]) -> bool {
        if self.is_leaf {
            return self.key(index) < key;
        }

        // A child's keys end where those of the next child begin.
        let next = index + 1;
        !key.is_empty() && next < self.element_count && self.key(next) <= key
    }
}

/// Where the element with this index begins in its page.
fn element_offset(index: usize) -> usize {
    HEADER_BYTES + index * ELEMENT_BYTES
}

/// The entries of one bucket, in the order of their keys.
#[derive(Debug)]
pub struct Entries<'a> {
    database: &'a Database,
    /// The bucket, until the first call has read its root.
    unread_root: Option<Bucket>,
    /// Smaller keys are skipped.
    from: Vec<u8>,
    /// The pages from the root to the current leaf.
    path: Vec<Cursor>,
    /// The key that was returned last.
    last_key: Option<Vec<u8>>,
}

/// A page, and the index of its next element to visit.
#[derive(Debug)]
struct Cursor {
    page: Page,
    next: usize,
}

/// One entry of a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// Its key.
    pub key: &'a [u8],
    /// Its value.
    pub value: &'a [u8],
    /// Whether the value describes a bucket.
    pub is_bucket: bool,
}

impl Entries<'_> {
    /// Returns the next entry, or `None` at the end.
    ///
    /// # Errors
    ///
    /// [`Error::Damaged`] for a damaged page, or keys that do not ascend.
    pub fn next(&mut self, seen: &mut Seen) -> Result<Option<Entry<'_>>, Error> {
        if let Some(bucket) = self.unread_root.take() {
            self.path.push(Cursor { page: self.database.read_root(bucket, seen)?, next: 0 });
        }

        loop {
            let Some(cursor) = self.path.last_mut() else { return Ok(None) };
            if cursor.next == cursor.page.element_count {
                self.path.pop();
                continue;
            }
            let index = cursor.next;
            cursor.next += 1;

            if cursor.page.ends_before(index, &self.from) {
                continue;
            }
            if cursor.page.is_leaf {
                return self.leaf_entry(index).map(Some);
            }
            self.descend(index, seen)?;
        }
    }

    /// Reads the child of the current branch's element `index`, and makes it the current page.
    fn descend(&mut self, index: usize, seen: &mut Seen) -> Result<(), Error> {
        let branch = &self.path.last().expect("the caller has found a branch").page;
        let lower_bound = branch.key(index);
        let child = self.database.read_page(branch.child(index), seen)?;

        // The child's first key must not be below the bound. It may be above it, if keys have been deleted from the
        // child.
        let begins_early = child.element_count > 0 && child.key(0) < lower_bound;
        // All earlier keys must be below the bound. Otherwise a lookup of such a key would descend into this child, and
        // miss it.
        let hides_keys = self.last_key.as_deref().is_some_and(|last_key| last_key >= lower_bound);
        if begins_early || hides_keys || self.path.len() == LEVELS_MAX {
            return Err(damaged!("the keys of a page do not fit to its place in the tree"));
        }

        self.path.push(Cursor { page: child, next: 0 });
        Ok(())
    }

    /// Returns the current leaf's element `index`, and checks that its key is greater than the previous key.
    fn leaf_entry(&mut self, index: usize) -> Result<Entry<'_>, Error> {
        let leaf = &self.path.last().expect("the caller has found a leaf").page;
        let key = leaf.key(index);
        if self.last_key.as_deref().is_some_and(|last_key| key <= last_key) {
            return Err(damaged!("its keys do not ascend"));
        }

        // The buffer is reused, so that an entry costs no allocation.
        let last_key = self.last_key.get_or_insert_default();
        last_key.clear();
        last_key.extend_from_slice(key);

        Ok(Entry { key, value: leaf.value(index), is_bucket: leaf.is_bucket(index) })
    }
}
