//! The keys and values, which a seed chooses.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use mechi_harness::client::{Client, revision};
use mechi_harness::rng::Rng;
use mechi_harness::wire::put_op;
use mechi_proto::etcdserverpb as pb;
use std::fmt;
use std::str::FromStr;

/// The prefix of all keys.
pub(super) const PREFIX: &str = "/app/";

/// The number of *folders*, the prefixes with a hundredth of the keys.
pub(super) const FOLDERS: usize = 100;

/// Puts of one txn, and the number of different phrases in values.
const TXN_PUTS: usize = 100;
const PHRASES: usize = 64;

/// Bounds of a size. A txn of larger values exceeds the limit of a request, and more bytes the limit of a response.
const VALUE_BYTES_MAX: usize = 8_000;
const BYTES_MAX: usize = 1_500_000_000;

/// The amount of data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// The number of keys; a multiple of 100.
    pub keys: usize,
    /// The mean size of a value. The sizes spread evenly from half of this to one and a half times.
    pub value_bytes: usize,
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}x{}", self.keys, self.value_bytes)
    }
}

impl FromStr for Size {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let numbers = text.split_once('x').and_then(|(keys, bytes)| Some((keys.parse().ok()?, bytes.parse().ok()?)));
        let (keys, value_bytes): (usize, usize) = numbers.context("expected KEYSxBYTES, such as 2000x100")?;
        ensure!(keys > 0 && keys.is_multiple_of(FOLDERS), "the keys must be a positive multiple of {FOLDERS}");
        ensure!((1..=VALUE_BYTES_MAX).contains(&value_bytes), "a value must have 1 to {VALUE_BYTES_MAX} bytes");
        ensure!(keys.saturating_mul(value_bytes + 100) <= BYTES_MAX, "a list would exceed {BYTES_MAX} bytes");
        Ok(Self { keys, value_bytes })
    }
}

pub(super) struct Data {
    size: Size,
    rng: Rng,
    /// The keys of each folder.
    folders: Vec<Vec<Bytes>>,
    phrases: Vec<String>,
    /// The number of folders that operations have taken.
    taken: usize,
}

/// Some folders that no other operation has taken.
pub(super) struct Part {
    /// The range of their keys.
    pub(super) key: Bytes,
    pub(super) range_end: Bytes,
    /// Their keys, in random order.
    pub(super) keys: Vec<Bytes>,
}

impl Data {
    pub(super) fn new(size: Size, seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let mut key = |folder: usize, number: usize| {
            let length = 4 + rng.below(20) as usize;
            Bytes::from(format!("{}{}-{number}", folder_prefix(folder), letters(&mut rng, length)))
        };
        let folders = (0..FOLDERS).map(|folder| (0..size.keys / FOLDERS).map(|n| key(folder, n)).collect()).collect();

        let phrase = |_| format!(r#""{}":"{}","#, letters(&mut rng, 12), letters(&mut rng, 24));
        let phrases = (0..PHRASES).map(phrase).collect();
        Self { size, rng, folders, phrases, taken: 0 }
    }

    pub(super) fn keys(&self) -> usize {
        self.size.keys
    }

    /// A new value. A tenth of it is random, and the rest is phrases that all values share, so it compresses much as
    /// Kubernetes' objects do.
    pub(super) fn value(&mut self) -> Bytes {
        let bytes = self.size.value_bytes / 2 + self.rng.below(self.size.value_bytes as u64 + 1) as usize;
        let mut value = letters(&mut self.rng, bytes / 10);
        while value.len() < bytes {
            value += self.rng.pick(&self.phrases);
        }
        value.truncate(bytes);
        value.into()
    }

    /// Writes every key, in random order. Returns the last revision.
    pub(super) async fn write_all(&mut self, client: &mut Client) -> Result<i64> {
        let mut last = 0;
        for keys in self.shuffled(self.folders.concat()).chunks(TXN_PUTS) {
            let success = keys.iter().map(|key| put_op(key.clone(), self.value())).collect();
            last = revision(client.kv.txn(pb::TxnRequest { success, ..Default::default() }).await?.get_ref().header);
        }
        Ok(last)
    }

    /// Takes the next `count` folders.
    pub(super) fn take(&mut self, count: usize) -> Part {
        let folders = self.taken..self.taken + count;
        self.taken = folders.end;
        let (key, range_end) = (folder_prefix(folders.start).into(), folder_prefix(folders.end).into());
        Part { key, range_end, keys: self.shuffled(self.folders[folders].concat()) }
    }

    fn shuffled(&mut self, mut keys: Vec<Bytes>) -> Vec<Bytes> {
        for last in (1..keys.len()).rev() {
            keys.swap(last, self.rng.below(last as u64 + 1) as usize);
        }
        keys
    }
}

impl Part {
    /// A request for all its keys.
    pub(super) fn range(&self) -> pb::RangeRequest {
        pb::RangeRequest { key: self.key.clone(), range_end: self.range_end.clone(), ..Default::default() }
    }

    /// Up to `count` of its keys.
    pub(super) fn some(&self, count: usize) -> &[Bytes] {
        &self.keys[..count.min(self.keys.len())]
    }
}

fn folder_prefix(folder: usize) -> String {
    format!("{PREFIX}tenant-{folder:03}/")
}

fn letters(rng: &mut Rng, count: usize) -> String {
    rng.bytes(count).into_iter().map(|byte| char::from(b'a' + byte % 26)).collect()
}
