//! A set of controllers under one prefix and one election, and the call that runs it.

use crate::controller::Function;
use crate::effect::{Attempt, Performer};
use crate::error::{Error, Result};
use crate::kv::{Etcd, Kv, Range};
use crate::layout;
use crate::leader::{Leader, NewController, Observer};
use crate::object::{Object, Resource};
use crate::placement::{Placer, Releaser, Scheduler};
use crate::step::Step;
use mechi_client::Client;
use mechi_runtime::elect::{Elector, TTL_MS};
use mechi_runtime::host::Machine;
use mechi_runtime::metrics::Metrics;
use mechi_runtime::{http, replica};
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// The shortest and the longest lease. The former is etcd's minimum.
const LEASES: std::ops::RangeInclusive<Duration> = Duration::from_secs(2)..=Duration::from_hours(1);

/// Controllers, schedulers and effects for the objects below one prefix. Any number of replicas may run it. One of
/// them leads and acts.
#[derive(Clone)]
#[must_use]
pub struct ControlPlane {
    pub(crate) prefix: String,
    pub(crate) name: String,
    controllers: Vec<NewController>,
    /// The kind and the name of each type that has a controller.
    kinds: Vec<(&'static str, &'static str)>,
    /// The kind and the name of each effect.
    effects: Vec<(&'static str, String)>,
    lease: Duration,
    metrics_address: Option<SocketAddr>,
}

impl ControlPlane {
    /// A control plane for the keys below `prefix`, such as `/shop/`. It collects dependents, and does nothing else
    /// yet.
    pub fn new(prefix: &str) -> Self {
        Self {
            prefix: prefix.to_owned(),
            name: "main".to_owned(),
            controllers: Vec::new(),
            kinds: Vec::new(),
            effects: Vec::new(),
            lease: Duration::from_millis(TTL_MS),
            metrics_address: None,
        }
    }

    /// Names the election; the default is `main`. Different programs on one prefix need different names, or only one
    /// of them acts.
    pub fn named(self, name: &str) -> Self {
        Self { name: name.to_owned(), ..self }
    }

    /// Calls `reconcile` for each object of a kind, and again whenever the object or anything that the call has read
    /// changes. For a deleted object it is called only while finalizers remain.
    ///
    /// It must be quick, and act only through the [`Step`]. After an error or a panic nothing is written, and it is
    /// called again with a backoff from 5 ms to a minute.
    pub fn controller<T, F>(mut self, reconcile: F) -> Self
    where
        T: Resource,
        F: Fn(&mut Step<'_>, &Object<T>) -> Result + Send + Sync + 'static,
    {
        let path = std::any::type_name::<F>().trim_end_matches("::{{closure}}");
        let name = path.rsplit("::").next().unwrap_or(path).to_owned();
        let function = Arc::new(reconcile);
        self.add_kind::<T>();
        self.controllers.push(Arc::new(move || {
            Box::new(Function { name: name.clone(), function: function.clone(), kind: PhantomData })
        }));
        self
    }

    /// Adds a scheduler.
    pub fn scheduler<J: Resource, W: Resource>(mut self, scheduler: Scheduler<J, W>) -> Self {
        self.add_kind::<J>();
        self.add_kind::<W>();

        let copy = scheduler.clone();
        self.controllers.push(Arc::new(move || Box::new(Releaser(copy.clone()))));
        self.controllers.push(Arc::new(move || Box::new(Placer::new(scheduler.clone()))));
        self
    }

    /// Keeps something in the outside world in step with each object of a kind.
    ///
    /// `apply` runs for each new object and after each change of its spec, and its result becomes the status.
    /// `clean_up` runs when the object is deleted, also if `apply` never ended. A finalizer called `name` keeps the
    /// object until then. Both run **at least once**: after an error, a crash or
    /// [five minutes](crate::limits::EFFECT_MAX) they run again with the same [`Attempt::key`].
    pub fn effect<T: Resource, A, C>(
        mut self,
        name: &str,
        apply: impl Fn(Arc<Object<T>>, Attempt) -> A + Send + Sync + 'static,
        clean_up: impl Fn(Arc<Object<T>>, Attempt) -> C + Send + Sync + 'static,
    ) -> Self
    where
        A: Future<Output = Result<T::Status>> + Send + 'static,
        C: Future<Output = Result> + Send + 'static,
    {
        let performer = Performer {
            name: name.to_owned(),
            apply: Arc::new(move |object, attempt| Box::pin(apply(object, attempt))),
            clean_up: Arc::new(move |object, attempt| Box::pin(clean_up(object, attempt))),
        };
        self.add_kind::<T>();
        self.effects.push((T::KIND, name.to_owned()));
        self.controllers.push(Arc::new(move || Box::new(performer.clone())));
        self
    }

    /// Sets how long after a leader's crash another replica takes over: 2 s to an hour, and 15 s by default.
    pub fn lease(self, lease: Duration) -> Self {
        Self { lease, ..self }
    }

    /// Serves Prometheus' `/metrics`, and `/healthz`, at a loopback address.
    pub fn metrics(self, address: SocketAddr) -> Self {
        Self { metrics_address: Some(address), ..self }
    }

    /// Runs a replica on Mechi or etcd until SIGTERM or SIGINT, and then hands the leadership over.
    ///
    /// # Errors
    ///
    /// Fails only at the start: if a setting is invalid, or if the prefix cannot be read. Later failures of the store
    /// are logged with `tracing`, and outlasted.
    pub async fn run(self, client: Client) -> Result {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let stop = async move {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        };
        self.run_until(Etcd::new(client), stop).await
    }

    /// Like [`run`](Self::run), on any store, and until `stop` instead of a signal.
    pub async fn run_until(self, store: impl Kv, stop: impl Future<Output = ()>) -> Result {
        self.check()?;
        let (key, end) = layout::range(&self.prefix);
        let first = store.range(Range { key, end, limit: 1, revision: 0 }).await;
        first.map_err(|error| format!("read {}: {error}", self.prefix))?;

        let (metrics, server) = match self.metrics_address {
            None => (Arc::new(Metrics::off()), None),
            Some(address) => {
                let metrics = Arc::new(Metrics::default());
                let served = http::serve(address, metrics.clone()).await;
                let (address, server) = served.map_err(|error| format!("serve metrics at {address}: {error}"))?;
                tracing::info!(%address, "serves metrics");
                (metrics, Some(server))
            }
        };

        let identity = format!("{}-{}", rustix::system::uname().nodename().to_string_lossy(), std::process::id());
        let (leader, elector) = self.replica(&identity, metrics.clone(), Arc::new(|_, _, _| {}));
        replica::run(store, Machine::default(), leader, elector, metrics, stop).await;

        if let Some(server) = server {
            server.abort();
        }
        Ok(())
    }

    fn add_kind<T: Resource>(&mut self) {
        self.kinds.push((T::KIND, std::any::type_name::<T>()));
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        layout::check_prefix(&self.prefix)?;
        layout::check_name("the name of a control plane", &self.name)?;
        if !LEASES.contains(&self.lease) {
            return Err(Error::Invalid(format!("the lease is {:?}, and must be in {LEASES:?}", self.lease)));
        }

        for (kind, name) in &self.kinds {
            layout::check_name("a kind", kind)?;
            if let Some((_, other)) = self.kinds.iter().find(|(other_kind, other)| other_kind == kind && other != name)
            {
                return Err(Error::Invalid(format!("the types {name} and {other} are both of the kind {kind}")));
            }
        }
        for (position, effect @ (kind, name)) in self.effects.iter().enumerate() {
            layout::check_name("the name of an effect", name)?;
            if self.effects[..position].contains(effect) {
                return Err(Error::Invalid(format!("two effects for {kind} are called {name}")));
            }
        }
        Ok(())
    }

    pub(crate) fn replica(&self, identity: &str, metrics: Arc<Metrics>, observer: Observer) -> (Leader, Elector) {
        let leader = Leader::new(&self.prefix, &self.name, self.controllers.clone(), metrics, observer);
        // A store grants whole seconds.
        let elector = Elector::new(&self.name, identity, self.lease.as_secs() * 1_000).at(leader.election_key());
        (leader, elector)
    }
}
