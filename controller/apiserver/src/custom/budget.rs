//! Bounds the cost of checks that a user defines: schemas, patterns and CEL.
//!
//! Cost is counted and not timed, and what a cache saves is counted too, so a request always gets the same verdict.

use super::pattern::Matcher;
use crate::limits::{COMPILED_CACHED_MAX, COMPILER_STACK_BYTES, INLINE_COST_MAX};
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock, Mutex};
use tokio::runtime::{Handle, RuntimeFlavor};

/// The cost of one check so far, and what it has paid for already.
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

    /// Runs a check with a limit. An expensive one starts again once this thread's other tasks have moved away.
    pub(super) fn run<T>(limit: u64, check: impl Fn(&mut Self) -> T) -> T {
        let mut small = Self::new(INLINE_COST_MAX);
        let result = check(&mut small);
        if small.is_spent() { blocking(|| check(&mut Self::new(limit))) } else { result }
    }

    /// Pays for work before it is done.
    ///
    /// - Errors: the limit is exceeded, by this call or an earlier one.
    pub(super) fn spend(&mut self, cost: u64) -> Result<(), String> {
        self.used = self.used.saturating_add(cost);
        if self.is_spent() { Err("cost limit exceeded".to_owned()) } else { Ok(()) }
    }

    /// Pays for reading or writing so many bytes.
    pub(super) fn spend_bytes(&mut self, bytes: usize) -> Result<(), String> {
        self.spend(1 + bytes as u64 / 10)
    }

    pub(super) fn used(&self) -> u64 {
        self.used
    }

    pub(super) fn is_spent(&self) -> bool {
        self.used > self.limit
    }

    /// Runs a part of the check under a limit of its own; `None` if it exceeds that one or the whole check's.
    pub(super) fn within<T>(&mut self, limit: u64, part: impl FnOnce(&mut Self) -> T) -> Option<T> {
        let whole = self.limit;
        self.limit = whole.min(self.used.saturating_add(limit));
        let result = Some(part(self)).filter(|_| !self.is_spent());
        // The step that was refused has cost nothing.
        (self.used, self.limit) = (self.used.min(self.limit + 1), whole);
        result
    }
}

/// A runtime with one thread has no other to take over its tasks.
fn blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// The result of compiling a text, and its cost.
pub(super) type Compiled<T> = (Result<Arc<T>, String>, u64);

/// Compiled texts, and the sum of their costs.
pub(super) type Cache<T> = LazyLock<Mutex<(HashMap<String, Compiled<T>>, u64)>>;

/// Compiles a text, unless it is in the cache. Compilers recurse as deeply as the text nests, and the stack of the
/// caller's thread may be small, so they get a thread of their own.
pub(super) fn cached<T: Send + Sync>(
    cache: &Cache<T>,
    text: &str,
    compile: impl FnOnce() -> Compiled<T> + Send,
) -> Compiled<T> {
    let lock = || cache.lock().expect("no thread panics while it has the lock");
    if let Some(found) = lock().0.get(text) {
        return found.clone();
    }
    let thread = std::thread::Builder::new().name("compiler".to_owned()).stack_size(COMPILER_STACK_BYTES);
    let compiled =
        match blocking(|| std::thread::scope(|scope| thread.spawn_scoped(scope, compile).map(|it| it.join()))) {
            Ok(Ok(compiled)) => compiled,
            Ok(Err(_)) => return (Err("the compiler panicked".to_owned()), INLINE_COST_MAX),
            Err(error) => return (Err(format!("start a thread for the compiler: {error}")), INLINE_COST_MAX),
        };
    let (all, cost) = &mut *lock();
    if *cost > COMPILED_CACHED_MAX {
        (*all, *cost) = Default::default();
    }
    *cost += compiled.1;
    all.insert(text.to_owned(), compiled.clone());
    compiled
}
