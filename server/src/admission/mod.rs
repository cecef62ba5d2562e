//! Keeps one client from using up the member's memory, or starving other clients.
//!
//! | what a client can pile up | its bound |
//! | --- | --- |
//! | input that it has begun and not finished | [`request_budget`] |
//! | requests that wait or run | [`fair_queue`] |
//! | responses and watch events that it does not read | [`response_budget`] |

pub mod request_budget;
pub mod fair_queue;
pub mod response_budget;
