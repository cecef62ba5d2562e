//! Explains a fault in one sentence: what happened, and what a correct program does about it.

use super::{Injected, Kind, StepClass};
use crate::limits::{FAULT_DELAY, FAULT_OUTAGE};
use std::fmt;

impl fmt::Display for Injected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.fault.fault;
        let nth = self.fault.nth;
        let code = kind.refusal_code().unwrap_or_default();
        let noun = match kind.class() {
            StepClass::Event => "watch event",
            StepClass::Write => "write",
            StepClass::Read => "read",
        };

        // Replace control characters, so that a name cannot inject terminal escape sequences.
        let object = self.fault.object.replace(char::is_control, " ");
        let step = format!("{nth}{} {noun} of {object} ({})", ordinal_suffix(nth), self.step);

        match kind {
            Kind::Delay => write!(
                f,
                "The {step} arrived {FAULT_DELAY:?} late: a cache may lag behind other caches and behind your own \
                 writes, so reconcile again when it catches up, or read from the API."
            ),
            Kind::Lose => write!(
                f,
                "The {step} and those behind it never arrived, and {FAULT_DELAY:?} later the watch ended with 410: \
                 expect a stale cache until then, list again, and treat objects that the list lacks as deleted."
            ),
            Kind::Close => write!(
                f,
                "The server ended the watch after the {step}: watch again from the last resourceVersion, or expect \
                 every object to be ADDED once more."
            ),
            Kind::Compact => write!(
                f,
                "The watch ended with 410 after the {step}: list again, and expect objects in the list that you have \
                 handled already."
            ),
            Kind::DeadNode => write!(
                f,
                "At the {step} the pod's node died for {FAULT_OUTAGE:?}: expect pods to start late, and a ready pod to \
                 become unready and ready again."
            ),
            Kind::LostNode => write!(
                f,
                "At the {step} the pod's node died and never returned: its pods are evicted only after their \
                 toleration (see mechi-control advance) and then stay terminating, so do not wait for them."
            ),
            Kind::Conflict => write!(
                f,
                "The {step} got 409, because another client had just rewritten the object: read it again and retry, or \
                 act on the event of that write even though nothing but resourceVersion changed."
            ),
            Kind::Stall => write!(
                f,
                "The {step} was applied {FAULT_DELAY:?} late, so other writes could overtake it: send the \
                 resourceVersion that you read, and do not assume that a write is applied before its response."
            ),
            Kind::Restart => write!(
                f,
                "The {step} was processed, but the program's connections closed before the response: retry in a way \
                 that is safe to repeat (fixed names; 409 and 404 can mean success), and restart your watches."
            ),
            Kind::Timeout => write!(
                f,
                "The {step} was processed, but the response was 504: an error does not mean that nothing was \
                 written, so the retry must be safe to repeat, and must do the rest of the work."
            ),
            Kind::CrashBefore => write!(
                f,
                "The operator was killed instead of its {step}: after a restart it must find unfinished work from the \
                 objects alone, and not from its memory or from events."
            ),
            Kind::CrashAfter => write!(
                f,
                "The operator was killed right after its {step}: after a restart it must find unfinished work from \
                 the objects alone, so record the intent before a change, or mark the work as done last."
            ),
            Kind::Refuse429 | Kind::Refuse500 | Kind::Refuse503 => write!(
                f,
                "The {step} was refused with {code}, and not applied: no event follows a failed write, so check its \
                 error, and queue the work again."
            ),
            Kind::RefuseRead429 | Kind::RefuseRead500 | Kind::RefuseRead503 => write!(
                f,
                "The {step} was refused with {code}: only 404 means that an object is absent, so draw no conclusion \
                 from another error, and read again later."
            ),
        }
    }
}

fn ordinal_suffix(number: u64) -> &'static str {
    match (number % 100, number % 10) {
        (11..=13, _) => "th",
        (_, 1) => "st",
        (_, 2) => "nd",
        (_, 3) => "rd",
        _ => "th",
    }
}
