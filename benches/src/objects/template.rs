//! Templates of the keys and values that kube-apiserver stores.
//!
//! Each line of `templates.txt` is one recorded write: its step, its key and its value, separated by spaces. `%xx` is
//! a byte in hexadecimal. `<SCOPE:LABEL:KIND:WIDTH>` is a hole for something that differs between objects, such as a
//! name, a UID or a time. A hole has the width of the recorded bytes, so all lengths in the protobuf stay valid.
//!
//! A hole's content depends only on its label, and on the number of the namespace, app, pod, node or write that its
//! scope names. So a pod keeps its UID in all its rewrites and events, and the pods of one app share their image.

use crate::load::wire::write_padded;
use anyhow::{Context, Result, bail};
use bytes::Bytes;
use mechi_harness::rng::Rng;

const HEX: &[u8] = b"0123456789abcdef";

/// The characters of the names that Kubernetes generates.
const NAME: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// The first characters of a name, which are unique among the 14 million first numbers of its scope.
const UNIQUE_CHARACTERS: usize = 5;

/// A large prime. Its multiples look unrelated, but repeat no remainder early.
const SCATTER: u64 = 2_654_435_761;

/// The Unix time at which the cluster starts.
const START_SECONDS: u64 = 1_800_000_000;

/// The numbers that select the content of the holes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Identity {
    pub namespace: u64,
    pub app: u64,
    pub pod: u64,
    pub node: u64,
    pub write: u64,
    /// The age of the cluster.
    pub seconds: u64,
}

/// One recorded write.
pub(super) struct Recorded {
    pub step: &'static str,
    pub key: Template,
    pub value: Template,
}

/// All recorded writes. Those of one step are in their order of time.
pub(super) fn recorded() -> Result<Vec<Recorded>> {
    let mut writes = Vec::new();
    for line in include_str!("templates.txt").lines().filter(|line| !line.starts_with('#')) {
        let [step, key, value] = line.split(' ').collect::<Vec<_>>()[..] else { bail!("not three words: {line}") };
        writes.push(Recorded { step, key: Template::parse(key)?, value: Template::parse(value)? });
    }
    Ok(writes)
}

/// A key or a value with holes.
pub(super) struct Template {
    bytes: Vec<u8>,
    holes: Vec<Hole>,
}

impl Template {
    fn parse(mut text: &str) -> Result<Self> {
        let mut bytes = Vec::new();
        let mut holes = Vec::new();
        while let Some(at) = text.find(['%', '<']) {
            let (literal, special) = text.split_at(at);
            bytes.extend(literal.bytes());

            if let Some(escaped) = special.strip_prefix('%') {
                let (digits, rest) = escaped.split_at_checked(2).context("an incomplete escape")?;
                bytes.push(u8::from_str_radix(digits, 16)?);
                text = rest;
            } else {
                let (description, rest) = special[1..].split_once('>').context("a hole without an end")?;
                let hole = Hole::parse(description, bytes.len())?;
                bytes.resize(hole.place.end, 0);
                holes.push(hole);
                text = rest;
            }
        }

        bytes.extend(text.bytes());
        Ok(Self { bytes, holes })
    }

    pub(super) fn fill(&self, identity: &Identity) -> Bytes {
        let mut bytes = self.bytes.clone();
        for hole in &self.holes {
            hole.fill(&mut bytes[hole.place.clone()], identity);
        }
        bytes.into()
    }
}

struct Hole {
    place: std::ops::Range<usize>,
    scope: fn(&Identity) -> u64,
    /// A hash of the hole's description.
    salt: u64,
    kind: Kind,
}

#[derive(Clone, Copy)]
enum Kind {
    Hex,
    Name,
    Uid,
    Ip,
    Seconds,
    Nanos,
}

impl Hole {
    fn parse(text: &str, offset: usize) -> Result<Self> {
        let [scope, _label, kind, width] = text.split(':').collect::<Vec<_>>()[..] else { bail!("no hole: {text}") };
        let scope: fn(&Identity) -> u64 = match scope {
            "namespace" => |identity| identity.namespace,
            "app" => |identity| identity.app,
            "pod" => |identity| identity.pod,
            "node" => |identity| identity.node,
            "write" => |identity| identity.write,
            _ => bail!("an unknown scope in {text}"),
        };
        let kind = match kind {
            "hex" => Kind::Hex,
            "name" => Kind::Name,
            "uid" => Kind::Uid,
            "ip" => Kind::Ip,
            "seconds" => Kind::Seconds,
            "nanos" => Kind::Nanos,
            _ => bail!("an unknown kind in {text}"),
        };

        let salt = text.bytes().fold(0, |salt, byte| Rng::new(salt ^ u64::from(byte)).next_u64());
        Ok(Self { place: offset..offset + width.parse::<usize>()?, scope, salt, kind })
    }

    fn fill(&self, place: &mut [u8], identity: &Identity) {
        let number = (self.scope)(identity);
        let mut rng = Rng::new(self.salt ^ number);

        match self.kind {
            Kind::Hex => place.fill_with(|| *rng.pick(HEX)),
            Kind::Name => {
                place.fill_with(|| *rng.pick(NAME));
                let mut digits = number * SCATTER + self.salt % SCATTER;
                for character in &mut place[..UNIQUE_CHARACTERS] {
                    *character = NAME[(digits % NAME.len() as u64) as usize];
                    digits /= NAME.len() as u64;
                }
            }
            Kind::Uid => {
                for (character, pattern) in place.iter_mut().zip(b"xxxxxxxx-xxxx-4xxx-axxx-xxxxxxxxxxxx") {
                    *character = if *pattern == b'x' { *rng.pick(HEX) } else { *pattern };
                }
            }
            Kind::Ip => {
                let mut three_digits = || 100 + rng.below(155);
                let address = format!("10.{}.{}.{}", three_digits(), three_digits(), three_digits());
                place.copy_from_slice(address.as_bytes());
            }
            Kind::Seconds => write_padded(place, START_SECONDS + identity.seconds),
            Kind::Nanos => write_padded(place, rng.below(1_000_000) * 1_000),
        }
    }
}
