//! The layout of the pages in etcd's bbolt database. All numbers are little-endian.
//!
//! | bytes | page header | bytes | leaf element | bytes | branch element |
//! | --- | --- | --- | --- | --- | --- |
//! | 8 | id | 4 | 1 if the value is a bucket | 4 | offset of the key |
//! | 2 | kind | 4 | offset of key and value | 4 | length of the key |
//! | 2 | number of elements | 4 | length of the key | 8 | id of the child |
//! | 4 | overflow pages | 4 | length of the value | | |
//!
//! A page of a B+ tree contains the header, then its elements, then their keys and values. An element's offset field is
//! relative to the start of that element.

/// Bytes of a page that this program writes; files from other machines may have another page size.
pub const PAGE_BYTES: usize = 4_096;

pub(super) const HEADER_BYTES: usize = 16;
pub(super) const ELEMENT_BYTES: usize = 16;

/// The first field of a leaf's element if its value is a bucket.
pub(super) const IS_BUCKET: u32 = 1;

/// The number of meta pages at the start of the file, see [`Meta`].
pub(super) const METAS: u64 = 2;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

/// Stored in place of the free list's page id if the file has no free list. bbolt then treats all unreachable pages as
/// free.
const NO_FREELIST: u64 = u64::MAX;

/// Bytes of a meta after the page's header.
const META_BYTES: usize = 64;

/// Bytes of a meta before its checksum, which covers them.
const CHECKSUM_OFFSET: usize = 56;

/// What is in a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Branch = 1,
    Leaf = 2,
    Meta = 4,
}

/// The beginning of every page.
#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    pub(super) id: u64,
    /// The raw value of a [`Kind`]. It may also be damaged, or a kind that we do not read, such as the free list.
    pub(super) kind: u16,
    pub(super) element_count: u16,
    /// The number of pages after this one that hold the rest of its contents.
    pub(super) overflow_count: u32,
}

impl Header {
    pub(super) fn new(id: u64, kind: Kind, element_count: usize, overflow_count: usize) -> Self {
        Self { id, kind: kind as u16, element_count: element_count as u16, overflow_count: overflow_count as u32 }
    }

    pub(super) fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut out = [0; HEADER_BYTES];
        out[..8].copy_from_slice(&self.id.to_le_bytes());
        out[8..10].copy_from_slice(&self.kind.to_le_bytes());
        out[10..12].copy_from_slice(&self.element_count.to_le_bytes());
        out[12..].copy_from_slice(&self.overflow_count.to_le_bytes());
        out
    }

    /// Decodes the header of a page, which must have at least [`HEADER_BYTES`].
    pub(super) fn decode(page: &[u8]) -> Self {
        Self {
            id: u64_at(page, 0),
            kind: u16_at(page, 8),
            element_count: u16_at(page, 10),
            overflow_count: u32_at(page, 12),
        }
    }
}

/// Where a database's trees begin, and how many pages it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// The root bucket's first page.
    pub root: u64,
    /// All pages, the metas and free ones included.
    pub pages: u64,
}

impl Layout {
    /// Bytes of the whole database.
    pub fn bytes(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// Encodes the two meta pages with which the file starts.
    pub fn metas(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(METAS as usize * PAGE_BYTES);
        for id in 0..METAS {
            // Imitate a database after its first commit: page 0 holds transaction 2, and page 1 holds transaction 1.
            let meta = Meta { page_bytes: PAGE_BYTES as u64, layout: *self, transaction: METAS - id };
            out.extend_from_slice(&Header::new(id, Kind::Meta, 0, 0).encode());
            out.extend_from_slice(&meta.encode());
            out.resize((id as usize + 1) * PAGE_BYTES, 0);
        }
        out
    }
}

/// A meta page, which describes the whole database. The file starts with two of them.
///
/// | offset | field | offset | field |
/// | --- | --- | --- | --- |
/// | 0 | magic number | 24 | the root bucket's sequence number |
/// | 4 | version | 32 | page of the free list |
/// | 8 | bytes of a page | 40 | number of pages |
/// | 12 | flags | 48 | transaction |
/// | 16 | the root bucket's page | 56 | checksum |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Meta {
    pub(super) page_bytes: u64,
    pub(super) layout: Layout,
    pub(super) transaction: u64,
}

impl Meta {
    fn encode(&self) -> [u8; META_BYTES] {
        let mut out = Vec::with_capacity(META_BYTES);
        for number in [MAGIC, VERSION, self.page_bytes as u32, 0] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        // The root bucket's sequence number, which etcd does not use, is 0.
        for number in [self.layout.root, 0, NO_FREELIST, self.layout.pages, self.transaction] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&fnv(&out).to_le_bytes());

        out.try_into().expect("the fields add up to `META_BYTES`")
    }

    /// Decodes the meta in a page; `None` if it is damaged or not a meta.
    pub(super) fn decode(page: &[u8]) -> Option<Self> {
        let meta = page.get(HEADER_BYTES..HEADER_BYTES + META_BYTES)?;
        let is_meta = u32_at(meta, 0) == MAGIC && u32_at(meta, 4) == VERSION;
        if !is_meta || u64_at(meta, CHECKSUM_OFFSET) != fnv(&meta[..CHECKSUM_OFFSET]) {
            return None;
        }

        Some(Self {
            page_bytes: u32_at(meta, 8).into(),
            layout: Layout { root: u64_at(meta, 16), pages: u64_at(meta, 40) },
            transaction: u64_at(meta, 48),
        })
    }
}

fn u16_at(bytes: &[u8], offset: usize) -> u16 {
    u16::from_le_bytes(bytes[offset..offset + 2].try_into().expect("two bytes"))
}

pub(super) fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"))
}

pub(super) fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"))
}

/// The 64-bit FNV-1a hash.
fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}
