//! Keeps one client from taking the member's memory or its turn from the others.
//!
//! | what a client can pile up | its bound |
//! | --- | --- |
//! | input that it has begun and not finished | [`request_budget`] |
//! | requests that wait or run | [`fair_queue`] |
//! | responses and watch events that it does not read | [`response_budget`] |

pub mod request_budget;
pub mod fair_queue;
pub mod response_budget;
