//! An undo's plan: the writes that turn the present keys back into their old state.
//!
//! The plan is stored in an unnamed temporary file, including the old values. So it need not fit into memory, and the
//! undo writes exactly what it has shown to the user.

use super::layout::Place;
use super::objects::{self, Object};
use crate::limits::UNDO_OWNERSHIPS_MAX;
use bytes::Bytes;
use mechi_client::proto::mvccpb::KeyValue;
use prost::Message;
use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};

/// One write.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Change {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    /// The key's revision when it was compared; 0 if it did not exist.
    #[prost(int64, tag = "2")]
    pub(super) seen: i64,
    /// `None` deletes the key.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub(super) value: Option<Bytes>,
    #[prost(int64, tag = "4")]
    pub(super) lease: i64,
    /// Whether this write brings back a Kubernetes object, as opposed to reverting one that is not being deleted.
    #[prost(bool, tag = "5")]
    pub(super) is_returning: bool,
    /// Whether the key already had this value, but is in a terminating container. Such a key is written only if
    /// Kubernetes deletes it during the undo.
    #[prost(bool, tag = "6")]
    pub(super) is_kept: bool,
    /// Whether the object must be read back through the API once it is written.
    #[prost(bool, tag = "7")]
    pub(super) is_unverified: bool,
    /// For an object of Kubernetes, the length of its key's root; otherwise 0.
    #[prost(uint32, tag = "8")]
    pub(super) root_bytes: u32,
    /// The value that the key had when it was compared.
    #[prost(bytes = "bytes", optional, tag = "9")]
    pub(super) replaced: Option<Bytes>,
    #[prost(int64, tag = "10")]
    pub(super) replaced_lease: i64,
}

impl Change {
    /// Whether the key is as this change would leave it.
    pub(super) fn is_in_effect(&self, now: Option<&KeyValue>) -> bool {
        now.map(|now| (&now.value, now.lease)) == self.value.as_ref().map(|value| (value, self.lease))
    }

    /// Whether `now` holds any version of the object that this change writes, and that object has not begun terminating
    /// since.
    pub(super) fn is_same_object(&self, now: Option<&KeyValue>) -> bool {
        self.object().is_some_and(|object| object.is_stored_in(now))
    }

    /// For a value that cannot be read as an object: whether it still comes from Kubernetes.
    pub(super) fn is_opaque(&self) -> bool {
        self.value.as_ref().is_some_and(|value| objects::is_opaque(&self.key, value))
    }

    pub(super) fn object(&self) -> Option<Object> {
        Object::read(self.value.as_ref()?)
    }

    /// The parts of the key, if this change writes an object of Kubernetes.
    pub(super) fn place(&self) -> Option<Place<'_>> {
        let root = self.key.get(..self.root_bytes as usize).filter(|root| !root.is_empty())?;
        Place::parse(root, &self.key)
    }
}

/// All writes, in the order of their keys.
pub(super) struct Plan {
    pub(super) changes: u64,
    file: BufWriter<File>,
    /// Whether any of the plan's values is a Kubernetes object, be it encrypted.
    pub(super) has_objects: bool,
    pub(super) has_unverified: bool,
    /// The number of values that come from Kubernetes but cannot be decoded, such as encrypted ones.
    pub(super) opaque: u64,
    /// The hashed uids of the objects that the plan brings back.
    pub(super) returning: HashSet<u64>,
    pub(super) ownerships: Vec<Ownership>,
}

/// An object of the plan and one of its owners, by their hashed uids.
pub(super) struct Ownership {
    pub(super) dependent: u64,
    pub(super) owner: u64,
}

impl Plan {
    pub(super) fn new() -> Result<Self, String> {
        Ok(Self {
            changes: 0,
            file: BufWriter::new(tempfile::tempfile().map_err(temporary_file_error)?),
            has_objects: false,
            has_unverified: false,
            opaque: 0,
            returning: HashSet::new(),
            ownerships: Vec::new(),
        })
    }

    /// Appends a change. For a Kubernetes object, also records its uid and owners, which determine the order of the
    /// writes. No change may be added once the plan has been read.
    pub(super) fn add(&mut self, change: &Change) -> Result<(), String> {
        write_record(&mut self.file, change).map_err(temporary_file_error)?;
        self.changes += 1;
        self.has_objects |= change.root_bytes > 0;
        self.has_unverified |= change.is_unverified;

        let Some(object) = change.object() else {
            self.opaque += u64::from(change.is_opaque());
            return Ok(());
        };
        self.has_objects = true;
        if change.is_returning {
            self.returning.insert(object.uid);
        }
        for &owner in &object.owners {
            self.ownerships.push(Ownership { dependent: object.uid, owner });
        }

        if self.returning.len().max(self.ownerships.len()) > UNDO_OWNERSHIPS_MAX {
            return Err(format!("more than {UNDO_OWNERSHIPS_MAX} objects or owners: undo each --namespace by itself"));
        }
        Ok(())
    }

    /// Reads all changes from the beginning. An earlier reader must not be used afterwards.
    pub(super) fn read(&mut self) -> Result<impl Iterator<Item = Result<Change, String>> + use<>, String> {
        let mut reader = BufReader::new(self.rewound().map_err(temporary_file_error)?);
        Ok((0..self.changes).map(move |_| read_record(&mut reader).map_err(temporary_file_error)))
    }

    /// Appends the changes to `out`, as records.
    pub(super) fn copy_to(&mut self, out: &mut File) -> io::Result<()> {
        io::copy(&mut self.rewound()?, out).map(drop)
    }

    fn rewound(&mut self) -> io::Result<File> {
        self.file.rewind()?;
        self.file.get_ref().try_clone()
    }
}

/// Writes a protobuf message, prefixed with its length.
pub(super) fn write_record(out: &mut impl Write, record: &impl Message) -> io::Result<()> {
    out.write_all(&[&(record.encoded_len() as u64).to_le_bytes()[..], &record.encode_to_vec()].concat())
}

/// Reads a message that [`write_record`] has written.
pub(super) fn read_record<T: Message + Default>(from: &mut impl Read) -> io::Result<T> {
    let mut length = [0; 8];
    from.read_exact(&mut length)?;
    let length = u64::from_le_bytes(length);

    let mut bytes = Vec::new();
    if from.take(length).read_to_end(&mut bytes)? as u64 != length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(T::decode(Bytes::from(bytes))?)
}

fn temporary_file_error(error: io::Error) -> String {
    format!("keep the plan in a temporary file (TMPDIR): {error}")
}
