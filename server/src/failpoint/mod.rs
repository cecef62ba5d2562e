//! Failpoints: named places in the code at which a test can make this process crash, wait, or get an error.
//!
//! They are compiled only with the feature `failpoints`. Without it, `failpoint!` expands to nothing, and the program
//! does not even contain their names. The core has no failpoints, because only the server does I/O.
//! `docs/internals/failpoints.md` lists them all.

#[cfg(feature = "failpoints")]
mod control;
#[cfg(feature = "failpoints")]
mod sites;

#[cfg(feature = "failpoints")]
pub use control::{Refused, allow, arm, begin};
#[cfg(feature = "failpoints")]
pub use sites::{SITES, hit, is_hit};

/// Marks a failpoint.
///
/// - At `failpoint!("name")`, the process may crash or wait.
/// - With `failpoint!("name", |text| value)`, the action `return(text)` also makes the enclosing function return
///   `value`.
/// - `failpoint!(if condition, "name")` acts only if the condition holds. Without the feature, the condition is not
///   compiled.
macro_rules! failpoint {
    (if $condition:expr, $($place:tt)+) => {
        #[cfg(feature = "failpoints")]
        if $condition {
            $crate::failpoint::failpoint!($($place)+);
        }
    };
    ($name:literal) => {
        #[cfg(feature = "failpoints")]
        let _ = $crate::failpoint::hit($name);
    };
    ($name:literal, |$text:pat_param| $value:expr) => {
        #[cfg(feature = "failpoints")]
        if let Some($text) = $crate::failpoint::hit($name) {
            return $value;
        }
    };
}

pub(crate) use failpoint;

/// Adds the failpoint routes to a listener's router, if the listener is local.
#[cfg(feature = "failpoints")]
pub(crate) fn with_routes(router: axum::Router, address: &str) -> axum::Router {
    if control::serves_at(address) { router.merge(control::routes()) } else { router }
}

/// Without the feature, adds no routes.
#[cfg(not(feature = "failpoints"))]
pub(crate) fn with_routes(router: axum::Router, _address: &str) -> axum::Router {
    router
}

/// Without the feature, no failpoint is ever hit.
#[cfg(not(feature = "failpoints"))]
pub(crate) fn is_hit() -> bool {
    false
}
