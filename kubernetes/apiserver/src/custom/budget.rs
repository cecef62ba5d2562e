//! Bounds the cost of checks that a user defines: schemas, patterns and CEL.
//!
//! Cost is counted in abstract units, not measured in time, and cached work is charged as if it were done again. A
//! request therefore always gets the same verdict.

use super::pattern::Matcher;
use crate::limits::{COMPILED_CACHED_MAX, COMPILER_STACK_BYTES, INLINE_COST_MAX};
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock, Mutex};
use tokio::runtime::{Handle, RuntimeFlavor};

/// The cost of one check so far, and the patterns and expressions whose compilation the check has already paid for.
#[derive(Default)]
pub(super) struct Budget {
    used: u64,
    limit: u64,
    pub(super) patterns: HashMap<String, Matcher>,
    pub(super) expressions: HashSet<String>,
}

impl Budget {
    pub(super) fn new(limit: u64) -> Self {
        Self { limit, ..Self::default() }
    }

    /// Runs a check with a limit.
    ///
    /// Most checks are cheap, so the first attempt runs directly on the async worker, limited to [`INLINE_COST_MAX`]. A
    /// check that needs more is restarted as blocking work, so that it does not stall the worker's other tasks.
    pub(super) fn run<T>(limit: u64, check: impl Fn(&mut Self) -> T) -> T {
        let mut inline_budget = Self::new(INLINE_COST_MAX);
        let result = check(&mut inline_budget);
        if !inline_budget.is_spent() {
            return result;
        }

        blocking(|| check(&mut Self::new(limit)))
    }

    /// Pays for work before it is done.
    ///
    /// # Errors
    ///
    /// Fails if the limit is exceeded, by this call or by an earlier one.
    pub(super) fn spend(&mut self, cost: u64) -> Result<(), String> {
        self.used = self.used.saturating_add(cost);
        if self.is_spent() { Err("cost limit exceeded".to_owned()) } else { Ok(()) }
    }

    /// Pays for reading or writing this many bytes.
    pub(super) fn spend_bytes(&mut self, bytes: usize) -> Result<(), String> {
        self.spend(1 + bytes as u64 / 10)
    }

    pub(super) fn used(&self) -> u64 {
        self.used
    }

    pub(super) fn is_spent(&self) -> bool {
        self.used > self.limit
    }

    /// Runs a part of the check with its own `limit`. Returns `None` if the part exceeds `limit` or the overall limit.
    pub(super) fn within<T>(&mut self, limit: u64, part: impl FnOnce(&mut Self) -> T) -> Option<T> {
        let outer_limit = self.limit;
        self.limit = outer_limit.min(self.used.saturating_add(limit));

        let result = part(self);
        let is_exceeded = self.is_spent();

        // A refused step did no work, so do not charge its full cost. Charge just enough to exceed the limit.
        self.used = self.used.min(self.limit + 1);
        self.limit = outer_limit;
        if is_exceeded { None } else { Some(result) }
    }
}

/// Runs slow work. On a multi-threaded runtime, other threads take over this thread's tasks in the meantime.
fn blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// The result of compiling a text, and its cost.
pub(super) type Compiled<T> = (Result<Arc<T>, String>, u64);

/// The compiled form of each text, and the sum of their costs, which bounds the cache's size.
pub(super) type Cache<T> = LazyLock<Mutex<(HashMap<String, Compiled<T>>, u64)>>;

/// Compiles a text, unless it is in the cache. Compilers recurse as deeply as the text nests, and the stack of the
/// caller's thread may be small, so they get a thread of their own.
pub(super) fn cached<T: Send + Sync>(
    cache: &Cache<T>,
    text: &str,
    compile: impl FnOnce() -> Compiled<T> + Send,
) -> Compiled<T> {
    let lock = || cache.lock().expect("no thread panics while it has the lock");
    {
        let (by_text, _) = &*lock();
        if let Some(found) = by_text.get(text) {
            return found.clone();
        }
    }

    let thread = std::thread::Builder::new().name("compiler".to_owned()).stack_size(COMPILER_STACK_BYTES);
    let joined =
        blocking(|| std::thread::scope(|scope| thread.spawn_scoped(scope, compile).map(|handle| handle.join())));
    let (result, cost) = match joined {
        Ok(Ok(compiled)) => compiled,
        Ok(Err(_)) => return (Err("the compiler panicked".to_owned()), INLINE_COST_MAX),
        Err(error) => return (Err(format!("start a thread for the compiler: {error}")), INLINE_COST_MAX),
    };

    // When the cache is full, evict everything.
    let (by_text, total_cost) = &mut *lock();
    if *total_cost > COMPILED_CACHED_MAX {
        *by_text = HashMap::new();
        *total_cost = 0;
    }
    *total_cost += cost;
    by_text.insert(text.to_owned(), (result.clone(), cost));
    (result, cost)
}
