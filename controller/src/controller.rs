//! The interface between the leader and everything that reconciles, and its implementation for a user's function.

use crate::error::Result;
use crate::layout::{self, Id};
use crate::object::{Object, Resource};
use crate::snapshot::{Change, Snapshot};
use crate::step::Step;
use bytes::Bytes;
use std::marker::PhantomData;
use std::sync::Arc;

/// Reconciles *subjects*, which are usually the ids of objects. A leader creates its controllers anew after each list.
pub(crate) trait Controller: Send {
    /// Its name in logs, metrics and stories.
    fn name(&self) -> &str;

    /// Names the subjects that a change brings about. After a list, each object counts as created. A subject that was
    /// reconciled before needs no naming, since what it has read runs it again.
    fn discover(&mut self, change: &Change, found: &mut dyn FnMut(Id));

    /// Names further subjects after a list.
    fn review(&mut self, _: &Snapshot, _found: &mut dyn FnMut(Id)) {}

    /// Reconciles a subject. `performed` is the result of the effect that the subject's last step has started.
    fn reconcile(&mut self, step: &mut Step<'_>, subject: &str, performed: Option<Bytes>) -> Result;
}

/// Whether a change creates an object of this kind.
pub(crate) fn creates<T: Resource>(change: &Change) -> bool {
    change.old.is_none() && layout::split(&change.id).0 == T::KIND
}

/// Calls a function for each object of a kind.
pub(crate) struct Function<T, F> {
    pub(crate) name: String,
    pub(crate) function: Arc<F>,
    pub(crate) kind: PhantomData<fn(T)>,
}

impl<T: Resource, F: Fn(&mut Step<'_>, &Object<T>) -> Result + Send + Sync> Controller for Function<T, F> {
    fn name(&self) -> &str {
        &self.name
    }

    fn discover(&mut self, change: &Change, found: &mut dyn FnMut(Id)) {
        if creates::<T>(change) {
            found(change.id.clone());
        }
    }

    fn reconcile(&mut self, step: &mut Step<'_>, subject: &str, _: Option<Bytes>) -> Result {
        let Some(entry) = step.read(subject) else { return Ok(()) };

        // Such an object belongs to the collector. The function would create again the dependents that it removes.
        let document = entry.document()?;
        if document.deleting && document.finalizers.is_empty() {
            return Ok(());
        }
        (self.function)(step, &*entry.object()?)
    }
}
