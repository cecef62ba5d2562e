//! The layout of pages. All numbers are little-endian.
//!
//! | bytes | of a page | bytes | of a leaf's element | bytes | of a branch's element |
//! | --- | --- | --- | --- | --- | --- |
//! | 8 | id | 4 | 1 if the value is a bucket | 4 | place of the key |
//! | 2 | kind | 4 | place of key and value | 4 | bytes of the key |
//! | 2 | number of elements | 4 | bytes of the key | 8 | id of the child |
//! | 4 | further pages | 4 | bytes of the value | | |
//!
//! Elements follow the header, then come their keys and values. A place counts from the beginning of its element.

/// Bytes of a page that this program writes; files from other machines may have another page size.
pub const PAGE_BYTES: usize = 4_096;

pub(super) const HEADER_BYTES: usize = 16;
pub(super) const ELEMENT_BYTES: usize = 16;

/// The number of metas, which are the first pages.
pub(super) const METAS: u64 = 2;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

/// Instead of a list of free pages: those that no tree reaches are free.
const NO_FREELIST: u64 = u64::MAX;

/// Bytes of a meta behind the page's header, and of that without its checksum.
const META_BYTES: usize = 64;
const SUMMED_BYTES: usize = 56;

/// What is in a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Branch = 1,
    Leaf = 2,
    Meta = 4,
}

/// Makes the header of a page with `further` overflow pages.
pub(super) fn header(id: u64, kind: Kind, elements: usize, further: usize) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&id.to_le_bytes());
    header[8..10].copy_from_slice(&(kind as u16).to_le_bytes());
    header[10..12].copy_from_slice(&(elements as u16).to_le_bytes());
    header[12..].copy_from_slice(&(further as u32).to_le_bytes());
    header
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

    /// Makes the first pages, which the trees follow.
    pub fn metas(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(METAS as usize * PAGE_BYTES);
        for id in 0..METAS {
            // As after the first commit: the second transaction is the newer one, and its meta is page 0.
            let meta = Meta { page_bytes: PAGE_BYTES as u64, layout: *self, transaction: METAS - id };
            out.extend_from_slice(&header(id, Kind::Meta, 0, 0));
            out.extend_from_slice(&meta.encode());
            out.resize((id as usize + 1) * PAGE_BYTES, 0);
        }
        out
    }
}

/// One of the first two pages.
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
        out.try_into().expect("all of its fields")
    }

    /// Decodes the meta in a page; `None` if it is damaged or not a meta.
    pub(super) fn decode(page: &[u8]) -> Option<Self> {
        let meta = page.get(HEADER_BYTES..HEADER_BYTES + META_BYTES)?;
        let u32_at = |at: usize| u32::from_le_bytes(meta[at..at + 4].try_into().expect("four bytes"));
        let u64_at = |at: usize| u64::from_le_bytes(meta[at..at + 8].try_into().expect("eight bytes"));
        let is_whole = u32_at(0) == MAGIC && u32_at(4) == VERSION && u64_at(SUMMED_BYTES) == fnv(&meta[..SUMMED_BYTES]);
        is_whole.then(|| Self {
            page_bytes: u32_at(8).into(),
            layout: Layout { root: u64_at(16), pages: u64_at(40) },
            transaction: u64_at(48),
        })
    }
}

/// The 64-bit FNV-1a hash.
fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}
