//! Work in the outside world, which takes no part in a transaction.
//!
//! An effect has three steps. The first stores an *intent* and a finalizer in the object. The second acts, under a key
//! that follows from the intent. The third stores the result, and marks the intent as done. After a crash in between,
//! the next leader finds the intent, and acts again under the same key.

use crate::controller::{Controller, creates};
use crate::document::{Document, Intent, digest};
use crate::error::Result;
use crate::kv::Revision;
use crate::layout::Id;
use crate::object::{Object, Resource};
use crate::snapshot::{Change, Entry};
use crate::step::Step;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use mechi_runtime::reflector::ReflectorCache as _;
use serde_json::Value;
use std::sync::Arc;

/// Identifies one piece of work in the outside world.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Attempt {
    /// The same whenever this work is repeated, and different for all other work. Use it for idempotence.
    pub key: String,
    /// The leader's fencing token. A former leader may still be acting, so the outside world should refuse a token
    /// below the highest that it has seen.
    pub token: Revision,
}

pub(crate) type Action<T, R> = Arc<dyn Fn(Arc<Object<T>>, Attempt) -> BoxFuture<'static, Result<R>> + Send + Sync>;

/// Runs an effect for each object of a kind.
#[derive(Clone)]
pub(crate) struct Performer<T: Resource> {
    /// Also the name of the intent and of the finalizer.
    pub(crate) name: String,
    pub(crate) apply: Action<T, T::Status>,
    pub(crate) clean_up: Action<T, ()>,
}

impl<T: Resource> Controller for Performer<T> {
    fn name(&self) -> &str {
        &self.name
    }

    fn discover(&mut self, change: &Change, found: &mut dyn FnMut(Id)) {
        if creates::<T>(change) {
            found(change.id.clone());
        }
    }

    fn reconcile(&mut self, step: &mut Step<'_>, subject: &str, performed: Option<Bytes>) -> Result {
        let Some(entry) = step.read(subject) else { return Ok(()) };
        let document = entry.document()?;
        let has_finalizer = document.finalizers.contains(&self.name);
        let digest = format!("{:016x}", digest(document.spec.to_string().as_bytes()));
        let intent = document.effects.get(&self.name).filter(|intent| has_finalizer && intent.digest == digest);

        let work = match intent {
            _ if document.deleting && !has_finalizer => return Ok(()),
            _ if document.deleting => format!("clean-up-{}", entry.created),
            Some(Intent { done: true, .. }) => return Ok(()),
            Some(intent) => intent.revision.to_string(),
            None => {
                let mut new = document.clone();
                new.finalizers.insert(self.name.clone());
                new.effects.insert(self.name.clone(), Intent { revision: entry.modified, digest, done: false });
                return Ok(step.put(subject, Some(new))?);
            }
        };
        let key = format!("{}{subject}/{}/{work}", step.snapshot.prefix(), self.name);

        // The object may have changed while the effect ran. Its result is then for other work.
        match performed.map(|bytes| serde_json::from_slice::<(String, Value)>(&bytes)).transpose()? {
            Some((performed_key, status)) if performed_key == key => self.finish(step, entry, status),
            _ => self.start(step, entry, key),
        }
    }
}

impl<T: Resource> Performer<T> {
    fn start(&self, step: &mut Step<'_>, entry: &Entry, key: String) -> Result {
        let object = entry.object::<T>()?;
        let attempt = Attempt { key: key.clone(), token: step.token };
        let Self { apply, clean_up, .. } = self.clone();

        let work = async move {
            let status = if object.is_deleting {
                clean_up(object, attempt).await.map(|()| Value::Null)?
            } else {
                serde_json::to_value(apply(object, attempt).await?)?
            };
            Result::<Bytes>::Ok(serde_json::to_vec(&(key, status))?.into())
        };
        step.effect = Some(Box::pin(async { work.await.map_err(|error| error.to_string()) }));
        Ok(())
    }

    fn finish(&self, step: &mut Step<'_>, entry: &Entry, status: Value) -> Result {
        if entry.document()?.deleting {
            return Ok(
                step.update_named::<T>(entry.name(), |object| object.finalizers.retain(|name| *name != self.name))?
            );
        }

        let status = serde_json::from_value(status)?;
        step.update_named::<T>(entry.name(), |object| object.status = status)?;

        let mut new: Document = step.current(&entry.id)?.expect("the step has not removed it").into_owned();
        new.effects.get_mut(&self.name).expect("the effect had an intent").done = true;
        Ok(step.put(&entry.id, Some(new))?)
    }
}
