//! A simulated replica's store and machine, which inject the faults.

use super::faults::{Call, Fault};
use super::world::{Arrival, Shared};
use crate::host::{Effect, Host, Moment};
use crate::kv::{Batch, Error, Kv, LeaseId, Outcome, Page, Range, Revision, Txn, Watch};
use bytes::Bytes;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a request takes on its way to the store.
const LATENCY: Duration = Duration::from_millis(1);

/// The text of an injected error.
const INJECTED: &str = "a simulated fault";

/// A replica's store and machine.
#[derive(Clone)]
pub(super) struct Link {
    pub(super) world: Shared,
    pub(super) replica: usize,
}

/// Removes a timer whose future is dropped.
struct Timer<'a>(&'a Shared, (u64, u64));

impl Drop for Timer<'_> {
    fn drop(&mut self) {
        self.0.lock().timers.remove(&self.1);
    }
}

impl Link {
    /// Takes a request to its server, with the fault that it draws. `execute` is not called if the request is lost.
    async fn call<T>(&self, call: Call, execute: impl AsyncFnOnce(Option<Fault>) -> T) -> Option<T> {
        let _running = self.world.lock().calls.clone();
        let fault = self.world.lock().inject(self.replica, call);
        let delay = if let Some(Fault::Slow(ms)) = fault { Duration::from_millis(ms) } else { Duration::ZERO };
        self.sleep(LATENCY + delay).await;
        if fault == Some(Fault::LostRequest) {
            return None;
        }

        let response = execute(fault).await;
        if fault == Some(Fault::Crash) {
            self.world.lock().has_crashed = true;
            std::future::pending::<()>().await;
        }
        (fault != Some(Fault::LostResponse)).then_some(response)
    }
}

impl Host for Link {
    fn now(&self) -> Moment {
        self.world.lock().now()
    }

    async fn sleep_until(&self, ms: u64) {
        let timer = Timer(&self.world, (ms, self.world.lock().next_serial()));
        poll_fn(|context| {
            let mut world = self.world.lock();
            if world.now_ms >= ms {
                return Poll::Ready(());
            }
            world.timers.insert(timer.1, context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn perform(&self, effect: Effect) -> Effect {
        let link = self.clone();
        Box::pin(async move {
            let execute = async |_| {
                link.world.lock().story.tell(|| format!("replica {} acts in the outside world", link.replica));
                effect.await
            };
            let result = link.call(Call::Effect, execute).await;
            result.unwrap_or_else(|| Err(INJECTED.to_owned()))
        })
    }
}

impl Kv for Link {
    type Watch = LinkWatch;

    async fn range(&self, range: Range) -> Result<Page, Error> {
        self.sleep(LATENCY).await;
        self.world.lock().store.range(&range)
    }

    async fn txn(&self, txn: &Txn) -> Result<Outcome, Error> {
        let unknown = || Err(Error::Unknown(INJECTED.to_owned()));
        let execute = async |fault| {
            let arrival = |response| Arrival { replica: self.replica, txn: txn.clone(), response };
            match fault {
                Some(Fault::Unavailable) => Err(Error::Unavailable(INJECTED.to_owned())),
                Some(Fault::Late(ms)) => {
                    self.world.lock().send(ms, arrival(None));
                    unknown()
                }
                _ => {
                    let (tx, rx) = oneshot::channel();
                    self.world.lock().send(0, arrival(Some(tx)));
                    rx.await.expect("each transaction that arrives is answered")
                }
            }
        };
        self.call(Call::Txn, execute).await.unwrap_or_else(unknown)
    }

    async fn watch(&self, key: Bytes, end: Bytes, from: Revision) -> Result<LinkWatch, Error> {
        Ok(LinkWatch { link: self.clone(), key, end, from, due_ms: None })
    }

    async fn grant(&self, ttl: Duration) -> Result<LeaseId, Error> {
        let mut world = self.world.lock();
        let now_ms = world.now_ms;
        let lease = world.store.grant(ttl.as_millis() as u64, now_ms);
        world.leases.insert(self.replica, lease);
        Ok(lease)
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<(), Error> {
        let mut world = self.world.lock();
        let now_ms = world.now_ms;
        world.store.keep_alive(lease, now_ms)
    }

    async fn revoke(&self, lease: LeaseId) -> Result<(), Error> {
        self.world.lock().store.revoke(lease)
    }
}

/// Delivers one revision at a time.
pub(super) struct LinkWatch {
    link: Link,
    key: Bytes,
    end: Bytes,
    from: Revision,
    /// When the next revision arrives, once it is on its way.
    due_ms: Option<u64>,
}

impl Watch for LinkWatch {
    async fn next(&mut self) -> Result<Batch, Error> {
        let Link { world, replica } = &self.link;
        if self.due_ms.is_none() {
            poll_fn(|context| {
                let mut world = world.lock();
                if world.store.revision() >= self.from {
                    return Poll::Ready(());
                }
                world.watches.insert(*replica, (self.from, context.waker().clone()));
                Poll::Pending
            })
            .await;

            let mut world = world.lock();
            let delay_ms = match world.inject(*replica, Call::Watch) {
                Some(Fault::Compaction) => return Err(Error::Unavailable(INJECTED.to_owned())),
                Some(Fault::Slow(ms) | Fault::Frozen(ms)) => ms,
                _ => 0,
            };
            self.due_ms = Some(world.now_ms + delay_ms);
        }

        self.link.sleep_until(self.due_ms.expect("it was set above")).await;
        self.due_ms = None;
        let batch = world.lock().store.events(&self.key, &self.end, self.from, 1)?;
        self.from = batch.through + 1;
        Ok(batch)
    }
}
