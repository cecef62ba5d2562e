//! Damage to one file: a flipped bit, a zeroed page, a page from elsewhere in the file, a truncation.

use crate::limits::DAMAGED_BYTES_MAX;
use anyhow::{Context, Result, ensure};
use mechi_harness::rng::Rng;
use std::fmt;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

const PAGE_BYTES: u64 = 4096;

/// How a file is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Damage {
    /// One bit is flipped.
    Bit {
        /// Where.
        at: u64,
        /// Which of the eight.
        bit: u8,
    },
    /// A page is zeroed.
    Zeros {
        /// Where.
        at: u64,
    },
    /// A page has the content of another page, as after a misdirected write.
    Stale {
        /// Where.
        at: u64,
        /// The other page.
        from: u64,
    },
    /// The file is truncated.
    Cut {
        /// Where.
        at: u64,
    },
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

    /// Damages the file; returns whether any byte has changed.
    pub(super) fn apply(self, path: &Path) -> Result<bool> {
        let file = File::options().read(true).write(true).open(path).with_context(|| format!("{}", path.display()))?;
        let bytes = file.metadata()?.len();
        let page = |at: u64| -> Result<Vec<u8>> {
            let mut page = vec![0; bytes.saturating_sub(at).min(PAGE_BYTES) as usize];
            file.read_exact_at(&mut page, at)?;
            Ok(page)
        };
        let (at, old, new) = match self {
            Self::Bit { at, bit } => {
                let old = page(at)?;
                let mut new = old.clone();
                if let Some(byte) = new.first_mut() {
                    *byte ^= 1 << bit;
                }
                (at, old, new)
            }
            Self::Zeros { at } => {
                let old = page(at)?;
                (at, old.clone(), vec![0; old.len()])
            }
            Self::Stale { at, from } => {
                let (old, mut new) = (page(at)?, page(from)?);
                new.resize(old.len(), 0);
                (at, old, new)
            }
            Self::Cut { at } => {
                file.set_len(at)?;
                return Ok(at < bytes);
            }
        };
        file.write_all_at(&new, at)?;
        Ok(old != new)
    }
}

/// Length of a file without the zeros at its end: a log segment is allocated in full.
pub(super) fn used_bytes(path: &Path) -> Result<u64> {
    let file = File::open(path)?;
    let mut end = file.metadata()?.len();
    ensure!(end <= DAMAGED_BYTES_MAX, "{} has {end} bytes", path.display());
    let mut piece = vec![0; 1 << 20];
    while end > 0 {
        let from = end.saturating_sub(piece.len() as u64);
        let piece = &mut piece[..(end - from) as usize];
        file.read_exact_at(piece, from)?;
        if let Some(last) = piece.iter().rposition(|byte| *byte != 0) {
            return Ok(from + last as u64 + 1);
        }
        end = from;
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
            last.into_iter().for_each(|last: usize| bytes[last] = 7);
            std::fs::write(&path, &bytes).expect("writes");
            assert_eq!(used_bytes(&path).expect("reads"), last.map_or(0, |last| last as u64 + 1));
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
