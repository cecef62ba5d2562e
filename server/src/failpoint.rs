//! Failpoints: named places at which a test makes this process end, wait, or meet an error that it cannot cause otherwise.
//!
//! They are compiled with the feature `failpoints` alone; without it `failpoint!` expands to nothing, and no name of a
//! place is in the program. The core has none: the server carries out its effects, so failures happen here.
//! `docs/internals/failpoints.md` has the table of places.

#[cfg(feature = "failpoints")]
mod control;
#[cfg(feature = "failpoints")]
mod sites;

#[cfg(feature = "failpoints")]
pub use control::{Refused, allow, arm, begin};
#[cfg(feature = "failpoints")]
pub use sites::{SITES, hit, is_hit};

/// `failpoint!("name")` is a place at which the process may end or wait.
///
/// With `|text| value` behind the name, the action `return(text)` makes the function around it return that value. With
/// `if condition` before the name it is a place only while that holds; the condition is not compiled without the feature.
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
pub(crate) fn beside(router: axum::Router, address: &str) -> axum::Router {
    if control::serves_at(address) { router.merge(control::routes()) } else { router }
}

/// Without the feature, adds no routes.
#[cfg(not(feature = "failpoints"))]
pub(crate) fn beside(router: axum::Router, _address: &str) -> axum::Router {
    router
}

/// Without the feature, no failpoint is ever hit.
#[cfg(not(feature = "failpoints"))]
pub(crate) fn is_hit() -> bool {
    false
}
