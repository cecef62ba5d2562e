//! A thin, Kubernetes-like control plane on top of any etcd: objects, controllers, a scheduler, simulated nodes, and an
//! auditor.
//!
//! # A controller of your own
//!
//! This library has structs for five kinds: Namespace, Node, Pod, ReplicaSet and Deployment. For any other kind, such
//! as a ConfigMap or a custom resource, use a Kubernetes client against `mechi-control up`.
//!
//! A controller follows the store in a cache, queues the keys of the objects that change, and reconciles each key with
//! a transaction. The cache may be stale, so the transaction guards what it was computed from. This controller gives
//! every pod a label:
//!
//! ```
//! use mechi_controller::api::change::{self, UpdateScope};
//! use mechi_controller::api::{self, Api, status::Status};
//! use mechi_controller::cache::{Cache, Reflector, ReflectorCache, Request};
//! use mechi_controller::keys::{Kind, ObjectKey, ROOT, prefix_end};
//! use mechi_controller::kv::{Kv, Local, Outcome, Txn, Watch};
//! use mechi_controller::queue::{Priority, Queue};
//! use mechi_controller::types::{node::Namespace, pod::Pod, time::Time};
//!
//! /// Builds the transaction that brings a pod to its desired state; `None` if it is there already, or gone.
//! fn reconcile(cache: &Cache, key: &ObjectKey) -> Result<Option<Txn>, Status> {
//!     let Some(pod) = cache.get::<Pod>(key.namespace(), key.name()) else { return Ok(None) };
//!     let mut desired = pod.to_object();
//!     desired.metadata.labels.insert("team".into(), key.namespace().into());
//!     change::update(pod, desired, UpdateScope::Spec)
//! }
//!
//! # tokio::runtime::Runtime::new()?.block_on(async {
//! // A store in memory, with one pod.
//! let store = Local::new(1);
//! let objects = Api::new(store.clone());
//! let now = Time(1_800_000_000);
//! let is_strict = true;
//! objects.create(api::read::<Namespace>(br#"{"metadata": {"name": "shop"}}"#, is_strict)?, now).await?;
//! let pod = br#"{
//!     "metadata": {"namespace": "shop", "name": "web"},
//!     "spec": {"containers": [{"name": "web", "image": "web:1"}]}
//! }"#;
//! objects.create(api::read::<Pod>(pod, is_strict)?, now).await?;
//!
//! let mut cache = Cache::default();
//! let mut reflector = Reflector::default();
//! let mut queue = Queue::default();
//! let now_ms = 0;
//!
//! // A real controller loops for ever. This one stops when its cache shows the label.
//! while !cache.all::<Pod>().any(|pod| pod.metadata.labels.contains_key("team")) {
//!     // 1. Follow the store: first with a list, and then with a watch.
//!     let changes = match reflector.next_request(&cache) {
//!         Request::List(range) => reflector.listed(&mut cache, store.range(range).await)?.unwrap_or_default(),
//!         Request::Watch(from) => {
//!             let mut watch = store.watch(ROOT.into(), prefix_end(ROOT).into(), from).await?;
//!             reflector.watched(&mut cache, watch.next().await)?
//!         }
//!     };
//!
//!     // 2. Queue the pods that have changed.
//!     for changed in changes.objects {
//!         if changed.key.kind == Kind::Pod {
//!             queue.add(changed.key, Priority::Change);
//!         }
//!     }
//!     queue.reached(cache.at());
//!
//!     // 3. Reconcile them.
//!     while let Some(key) = queue.take(now_ms) {
//!         let Some(txn) = reconcile(&cache, &key)? else {
//!             queue.done(&key, None);
//!             continue;
//!         };
//!         match store.txn(&txn).await? {
//!             Outcome::Committed(revision) => queue.done(&key, Some(revision)),
//!             // The pod has changed since the cache saw it. The watch delivers that change, which queues it again.
//!             Outcome::Refused { .. } => queue.done(&key, None),
//!         }
//!     }
//! }
//!
//! assert_eq!(objects.get::<Pod>("shop", "web").await?.metadata.labels["team"], "shop");
//! # anyhow::Ok(()) })?;
//! # anyhow::Ok(())
//! ```
//!
//! In [`api::change`], `make` and `delete` build the transactions that create and delete an object.
//!
//! To run the controller on Mechi or etcd, replace `Local::new(1)` by the following store. For a first try, start
//! `mechi local`, and then `mechi-control up --endpoints 127.0.0.1:2379`. Your program depends on `mechi-controller`
//! and `mechi-client`, which both do without their default features here, and on `tokio`. The examples also use
//! `anyhow`.
//!
//! ```no_run
//! use mechi_client::{Client, Config};
//! use mechi_controller::{format, kv::Etcd};
//!
//! # tokio::runtime::Runtime::new()?.block_on(async {
//! // A member without a leader then ends the watch, so that the cache does not go stale unnoticed.
//! let config = Config::new(["127.0.0.1:2379"]).require_leader();
//!
//! let store = Etcd::new(Client::connect(config).await?);
//! format::check(&store).await?;
//! # anyhow::Ok(()) })?;
//! # anyhow::Ok(())
//! ```
//!
//! A controller for production keeps its watch open, and does not stop at an error: it waits and asks the reflector
//! again, or passes the key to [`Queue::failed`](queue::Queue::failed). With several replicas it also takes part in an
//! [election](elect), and fences its transactions.
//!
//! To retry in time, wait for the watch only until [`Queue::next_due_ms`](queue::Queue::next_due_ms).
//!
//! A watch does not notice that its cluster was replaced, unless the new cluster has already compacted the watch's
//! revision. So restart your controller after you have replaced the cluster with a new one.
//!
//! # Where to look
//!
//! | job | modules |
//! | --- | --- |
//! | read and write objects | [`api`], [`types`] |
//! | write a controller | [`cache`], [`queue`], [`elect`], [`events`] |
//! | reach a store, or simulate one | [`kv`], [`keys`] |
//! | run the built-in controllers and the scheduler | [`controllers`], [`scheduler`] |
//! | test with simulated nodes, and check every revision | [`simulated_nodes`], [`audit`] |
//! | check and migrate the stored data | [`format`](mod@format), [`migrate`] |
//!
//! The cache, the queue, the elector, the controllers and the scheduler do no I/O and read no clock. Each returns the
//! request that it wants to send to the store, and receives the response and the time as arguments, so a simulation can
//! delay, lose or repeat any of them.
//!
//! This crate is the stable interface. It re-exports the crates below `controller/`, which are internal.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

#[doc(inline)]
pub use mechi_runtime::{elect, kv, queue};

#[cfg(feature = "kubernetes")]
#[doc(inline)]
pub use mechi_builtin::{audit, controllers, events, scheduler, simulated_nodes};
#[cfg(feature = "kubernetes")]
#[doc(hidden)]
pub use mechi_model::json;
#[cfg(feature = "kubernetes")]
#[doc(inline)]
pub use mechi_model::{api, cache, format, identity, keys, limits, migrate, types};
