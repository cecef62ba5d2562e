//! Deprecated method names from version 0.1.0, kept so that existing programs still compile. The deprecation warning
//! gives the new name. Aliases for renamed types are defined next to the types.

use crate::cache::{Cache, Cached, Object, Reflector, ReflectorCache, Request};
use crate::elect::{self, Elector};
use crate::keys::{Kind, ObjectKey};
use crate::kv::{Batch, Error, KeyValue, Revision};
use crate::types::meta::ObjectMeta;
use crate::types::pod::Pod;
use crate::types::resource::Stored;
use crate::types::workload::{Deployment, ReplicaSet};

/// Defines deprecated methods. The string before each method is the name of its replacement.
#[doc(hidden)]
#[macro_export]
macro_rules! renamed {
    ($($new:literal: fn $old:ident($($arguments:tt)*) $(-> $result:ty)? = $call:expr;)*) => {$(
        #[doc = concat!("The name of `", $new, "` in version 0.1.0.")]
        #[deprecated(note = $new)]
        pub fn $old($($arguments)*) $(-> $result)? {
            $call
        }
    )*};
}

impl ObjectMeta {
    renamed! { "is_terminating": fn is_going(&self) -> bool = self.is_terminating(); }
}

impl Pod {
    renamed! {
        "has_ended": fn is_over(&self) -> bool = self.has_ended();
        "is_running": fn runs(&self) -> bool = self.is_running();
    }
}

impl ReplicaSet {
    renamed! { "desired_replicas": fn wanted(&self) -> i32 = self.desired_replicas(); }
}

impl Deployment {
    renamed! { "desired_replicas": fn wanted(&self) -> i32 = self.desired_replicas(); }
}

impl Cache {
    renamed! {
        "keys_in_namespace": fn keys_within(&self, kind: Kind, namespace: &str) -> impl Iterator<Item = (&ObjectKey, &Object)>
            = self.keys_in_namespace(kind, namespace);
    }

    /// The name of `in_namespace` in version 0.1.0.
    #[deprecated(note = "in_namespace")]
    pub fn within<T: Cached>(&self, namespace: &str) -> impl Iterator<Item = &Stored<T>> {
        self.in_namespace(namespace)
    }
}

impl<M: ReflectorCache> Reflector<M> {
    renamed! {
        "next_request": fn ask(&self, cache: &M) -> Request = self.next_request(cache);
        "watched": fn heard(&mut self, cache: &mut M, batch: Result<Batch, Error>) -> Result<M::Changes, Error>
            = self.watched(cache, batch);
    }
}

impl Elector {
    renamed! {
        "next_request": fn ask(&mut self, held: Option<&KeyValue>, at: Revision, now_ms: u64) -> Option<elect::Request>
            = self.next_request(held, at, now_ms);
    }
}
