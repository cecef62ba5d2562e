//! The switch: at most one known bug is on, for the current thread.

pub use crate::patch::{Finder, Mutant};
pub use crate::table::TABLE;

use std::cell::Cell;

thread_local! {
    /// The name of the mutant that is on; empty if none is.
    static ACTIVE: Cell<&'static str> = const { Cell::new("") };
}

/// Whether the mutant `name` is on. The patched code calls this.
pub fn active(name: &str) -> bool {
    ACTIVE.get() == name
}

/// Runs `body` with the mutant `name` switched on.
///
/// # Panics
///
/// There is no such mutant.
pub fn with<T>(name: &str, body: impl FnOnce() -> T) -> T {
    /// Restores the switch, also after a panic.
    struct Restore(&'static str);

    impl Drop for Restore {
        fn drop(&mut self) {
            ACTIVE.set(self.0);
        }
    }

    let mutant = TABLE.iter().find(|mutant| mutant.name == name).expect("the table has this mutant");
    let _restore = Restore(ACTIVE.replace(mutant.name));
    body()
}
