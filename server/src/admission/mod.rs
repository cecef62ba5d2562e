//! Keeps one client from using up the member's memory, or starving other clients.
//!
//! | what a client can pile up | its bound |
//! | --- | --- |
//! | requests, and responses and watch events that it does not read | the [`pool`] of memory |
//! | input that it has begun and not finished | also the deadline of [`request_budget`] |
//! | requests that wait or run | also the seats of [`fair_queue`] |

pub mod pool;
pub mod request_budget;
pub mod fair_queue;
