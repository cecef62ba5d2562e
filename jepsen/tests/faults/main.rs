//! Real processes under faults: cells of the store, the control plane, and judges whose input is broken.

mod cells;
mod control;
