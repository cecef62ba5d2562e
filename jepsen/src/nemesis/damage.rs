//! Damage to one file: a flipped bit, a zeroed page, a page from elsewhere in the file, a truncation.

use crate::limits::DAMAGED_BYTES_MAX;
use anyhow::{Context, Result, ensure};
use mechi_harness::rng::Rng;
use std::fmt;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

const PAGE_BYTES: u64 = 4096;

/// How a file is damaged. `at` and `from` are offsets in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Damage {
    /// One of the eight bits of a byte is flipped.
    Bit { at: u64, bit: u8 },
    /// A page is zeroed.
    Zeros { at: u64 },
    /// A page has the content of another page, as after a misdirected write.
    Stale { at: u64, from: u64 },
    /// The file is truncated.
    Cut { at: u64 },
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bit { at, bit } => write!(f, "bit {bit} of byte {at} is flipped"),
            Self::Zeros { at } => write!(f, "the page at byte {at} is zeroed"),
            Self::Stale { at, from } => write!(f, "the page at byte {at} has the content of the page at byte {from}"),
            Self::Cut { at } => write!(f, "truncated to {at} bytes"),
        }
    }
}

impl Damage {
    /// Draws a damage within the first `bytes` of a file.
    pub(super) fn draw(rng: &mut Rng, bytes: u64) -> Self {
        let page = |rng: &mut Rng| rng.below(bytes.div_ceil(PAGE_BYTES)) * PAGE_BYTES;
        match rng.below(10) {
            0..5 => Self::Bit { at: rng.below(bytes), bit: rng.below(8) as u8 },
            5..7 => Self::Zeros { at: page(rng) },
            7..9 => Self::Stale { at: page(rng), from: page(rng) },
            _ => Self::Cut { at: rng.below(bytes) },
        }
    }

    /// Damages the file, and returns whether any byte has changed.
    pub(super) fn apply(self, path: &Path) -> Result<bool> {
        let file = File::options().read(true).write(true).open(path).with_context(|| format!("{}", path.display()))?;
        match self {
            Self::Bit { at, bit } => change_page(&file, at, |page| {
                if let Some(byte) = page.first_mut() {
                    *byte ^= 1 << bit;
                }
            }),
            Self::Zeros { at } => change_page(&file, at, |page| page.fill(0)),
            Self::Stale { at, from } => {
                let mut other = read_page(&file, from)?;
                change_page(&file, at, |page| {
                    other.resize(page.len(), 0);
                    page.copy_from_slice(&other);
                })
            }
            Self::Cut { at } => {
                let length = file.metadata()?.len();
                file.set_len(at)?;
                Ok(at < length)
            }
        }
    }
}

/// Rewrites the bytes from `offset` on, at most a page of them. Returns whether they have changed.
fn change_page(file: &File, offset: u64, change: impl FnOnce(&mut [u8])) -> Result<bool> {
    let old = read_page(file, offset)?;
    let mut new = old.clone();
    change(&mut new);

    file.write_all_at(&new, offset)?;
    Ok(new != old)
}

/// Reads the bytes from `offset` on, at most a page of them.
fn read_page(file: &File, offset: u64) -> Result<Vec<u8>> {
    let length = file.metadata()?.len().saturating_sub(offset).min(PAGE_BYTES);
    let mut page = vec![0; length as usize];
    file.read_exact_at(&mut page, offset)?;
    Ok(page)
}

/// The length of a file without the zeros at its end. A segment of the WAL is allocated in full before it is written.
pub(super) fn used_bytes(path: &Path) -> Result<u64> {
    let file = File::open(path)?;
    let mut end = file.metadata()?.len();
    ensure!(end <= DAMAGED_BYTES_MAX, "{} has {end} bytes", path.display());

    // Search backwards, one buffer at a time.
    let mut buffer = vec![0; 1 << 20];
    while end > 0 {
        let start = end.saturating_sub(buffer.len() as u64);
        let chunk = &mut buffer[..(end - start) as usize];
        file.read_exact_at(chunk, start)?;

        if let Some(last) = chunk.iter().rposition(|byte| *byte != 0) {
            return Ok(start + last as u64 + 1);
        }
        end = start;
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_damage_changes_only_its_own_bytes() {
        let home = tempfile::tempdir().expect("a folder");
        let path = home.path().join("file");
        let whole: Vec<u8> = (0..10_000_u32).map(|n| (n % 251) as u8 + 1).collect();
        let after = |damage: Damage| {
            std::fs::write(&path, &whole).expect("writes");
            assert!(damage.apply(&path).expect("applies"), "{damage}");
            std::fs::read(&path).expect("reads")
        };
        let changed = |now: &[u8]| (0..now.len()).filter(|n| now[*n] != whole[*n]).collect::<Vec<_>>();
        let now = after(Damage::Bit { at: 77, bit: 3 });
        assert_eq!((changed(&now), now[77]), (vec![77], whole[77] ^ 8));
        let now = after(Damage::Zeros { at: 8192 });
        assert_eq!((changed(&now), now.len()), ((8192..10_000).collect(), 10_000));
        let now = after(Damage::Stale { at: 4096, from: 0 });
        assert_eq!(now[4096..8192], whole[..4096]);
        assert_eq!((&now[..4096], &now[8192..]), (&whole[..4096], &whole[8192..]));
        assert_eq!(after(Damage::Cut { at: 5 }), whole[..5]);
        std::fs::write(&path, [0; 100]).expect("writes");
        assert!(!Damage::Zeros { at: 0 }.apply(&path).expect("applies"), "no byte changes");
    }

    #[test]
    fn used_bytes_end_at_the_last_nonzero_byte() {
        let home = tempfile::tempdir().expect("a folder");
        let path = home.path().join("file");
        for (length, last) in [(3 << 20, Some(1_500_000)), (100, Some(0)), (100, Some(99)), (100, None), (0, None)] {
            let mut bytes = vec![0_u8; length];
            if let Some(last) = last {
                bytes[last] = 7;
            }
            std::fs::write(&path, &bytes).expect("writes");
            assert_eq!(used_bytes(&path).expect("reads"), last.map_or(0, |last: usize| last as u64 + 1));
        }
    }

    #[test]
    fn a_drawn_damage_is_within_the_file() {
        for seed in 0..500 {
            let at = match Damage::draw(&mut Rng::new(seed), 5_000) {
                Damage::Bit { at, .. } | Damage::Zeros { at } | Damage::Stale { at, .. } | Damage::Cut { at } => at,
            };
            assert!(at < 5_000);
        }
    }
}
