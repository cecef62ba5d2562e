//! Real processes under faults: cells of the store, the control planes, and judges whose input is broken.

mod cells;
mod control;
mod jobs;
