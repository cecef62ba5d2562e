//! Detects that an undo would restore objects into a terminating namespace, where Kubernetes would delete them again.
//!
//! Only an undo of the whole namespace can restore such objects, since it tracks all of them and restores the
//! Namespace object too.

use super::layout::NAMESPACES;
use super::objects;
use super::plan::Change;
use super::source::retried;
use crate::commands::history::contains;
use crate::limits::UNDO_OWNERSHIPS_MAX;
use crate::output::complain;
use crate::quoting::shown;
use crate::session::Session;
use mechi_client::{Keys, Kind};
use std::collections::{BTreeSet, HashSet};

/// What a plan has shown about namespaces.
#[derive(Default)]
pub(super) struct Namespaces {
    /// The names of the selected namespaces that were terminating in the old state, or are now.
    terminating: Vec<Vec<u8>>,
    /// The hashed names of the namespaces that the plan restores, or into which it restores an object.
    affected: HashSet<u64>,
    /// The keys of affected namespaces, if they lie outside of the selection. The plan has not read these.
    unselected_keys: BTreeSet<Vec<u8>>,
}

impl Namespaces {
    /// Notes that the Namespace object at `key` was or is terminating.
    pub(super) fn add_terminating(&mut self, key: &[u8]) {
        if self.terminating.len() < UNDO_OWNERSHIPS_MAX {
            self.terminating.push(objects::name(key).to_vec());
        }
    }

    /// Notes the namespace that `change` restores, or into which it restores an object.
    pub(super) fn add_returning(&mut self, change: &Change, selection: &Keys) -> Result<(), String> {
        let Some(place) = change.place() else { return Ok(()) };
        let own_key = (place.resource == NAMESPACES).then(|| change.key.clone());
        let Some(namespace_key) = own_key.or(place.namespace_key()) else { return Ok(()) };

        self.affected.insert(objects::hash(objects::name(&namespace_key)));
        if !contains(selection, &namespace_key) {
            self.unselected_keys.insert(namespace_key.to_vec());
        }

        if self.affected.len().max(self.unselected_keys.len()) > UNDO_OWNERSHIPS_MAX {
            return Err(format!("more than {UNDO_OWNERSHIPS_MAX} namespaces: undo each --namespace by itself"));
        }
        Ok(())
    }

    /// The name of an affected namespace that is selected, and was or is terminating.
    pub(super) fn find_selected_terminating(&self) -> Option<&[u8]> {
        self.terminating.iter().map(Vec::as_slice).find(|name| self.affected.contains(&objects::hash(name)))
    }

    /// Fails if an affected namespace outside of the selection is terminating now.
    ///
    /// An undo needs permissions only for its selection, so a namespace that the user may not read causes a warning.
    pub(super) async fn check_unselected(&self, session: &Session) -> Result<(), String> {
        let mut unreadable_count = 0_u64;

        for key in &self.unselected_keys {
            match retried(session, async || session.client.get(key.clone()).await).await {
                Ok(Some(record)) if objects::is_terminating(&record.value) => {
                    return Err(format!(
                        "the namespace {} is being deleted, so its objects would not stay: undo that with --namespace \
                         and a --prefix that includes {}",
                        shown(objects::name(key)),
                        shown(key)
                    ));
                }
                Ok(_) => {}
                Err(error) if error.kind() == Kind::PermissionDenied => unreadable_count += 1,
                Err(error) => return Err(format!("read {}: {}", shown(key), session.error_message(&error))),
            }
        }

        if unreadable_count > 0 {
            complain("you may not read the objects' namespaces: if one is being deleted, its objects will not stay");
        }
        Ok(())
    }
}
