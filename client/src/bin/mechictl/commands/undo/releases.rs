//! Finds the objects that were deleted with a Helm release, but lie outside of the container that the undo restores.
//!
//! A ClusterRole or a definition is in no namespace, and an application that comes back without it does not work.

use super::objects::{self, Object};
use crate::limits::UNDO_SERIES_BYTES_MAX;
use mechi_client::proto::mvccpb::KeyValue;
use std::collections::HashSet;

#[derive(Default)]
pub(super) struct Releases {
    /// The releases of which the container has lost an object.
    lost: HashSet<String>,
    /// The missing objects outside of the container, each with its release.
    outside: Vec<(String, KeyValue)>,
    outside_bytes: usize,
}

impl Releases {
    /// Notes the old value of an object that the container has lost.
    pub(super) fn add_inside(&mut self, value: &[u8]) {
        self.lost.extend(release_of(value));
    }

    /// Notes a key of the old state that is missing now, and is not in the container.
    pub(super) fn add_outside(&mut self, record: KeyValue) -> Result<(), String> {
        let Some(release) = release_of(&record.value) else { return Ok(()) };
        self.outside_bytes += record.key.len() + record.value.len();
        if self.outside_bytes > UNDO_SERIES_BYTES_MAX {
            return Err(format!(
                "other releases have lost over {UNDO_SERIES_BYTES_MAX} bytes: give a narrower --prefix"
            ));
        }

        // The record shares the buffer of a whole page.
        let (key, value) = (record.key.to_vec().into(), record.value.to_vec().into());
        self.outside.push((release, KeyValue { key, value, ..KeyValue::default() }));
        Ok(())
    }

    /// The missing objects outside whose release has also lost one inside.
    pub(super) fn missing_outside(&self) -> impl Iterator<Item = &KeyValue> {
        self.outside.iter().filter(|(release, _)| self.lost.contains(release)).map(|(_, record)| record)
    }
}

/// The namespace and the name of the release that has created an object. A dependent has none, although controllers
/// copy the annotations to it.
fn release_of(value: &[u8]) -> Option<String> {
    Object::read(value).filter(|object| object.owners.is_empty())?;
    let object = objects::json(value)?;

    let annotation = |name| object["metadata"]["annotations"][name].as_str();
    Some(format!("{}/{}", annotation("meta.helm.sh/release-namespace")?, annotation("meta.helm.sh/release-name")?))
}
