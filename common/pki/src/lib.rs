//! Certificates and keys for all of Mechi's programs. We verify them by Go's rules, to match etcd and Kubernetes.
//!
//! We cannot use rustls' own verifier, which follows the rules of the Web PKI. It rejects many certificates that
//! OpenSSL creates by default, and ignores the validity period and constraints of roots. Our deliberate differences
//! from Go are listed in `docs/reference/tls.md`.
//!
//! | question | where |
//! | --- | --- |
//! | How does a handshake use all this? | [`Verifier`], in `handshake.rs` |
//! | Which cryptography does it run on? | [`provider()`] |
//! | Is a certificate trusted? | [`Roots::verify`], in `chain.rs`, with `name_constraints.rs` and `policy.rs` |
//! | Is it for this host? | [`Certificate::is_for`], in `names.rs` |
//! | What does it say? | [`Certificate`], with `extensions.rs` |
//! | Is a signature valid, and how is one made? | [`PublicKey`], [`PrivateKey`], and [`jwt`] for tokens |
//! | What is in this file? | [`file`](mod@file), with `der.rs` |

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

mod certificate;
mod chain;
mod der;
mod extensions;
pub mod file;
mod handshake;
pub mod jwt;
pub mod limits;
mod multi_prime;
mod name_constraints;
mod names;
mod policy;
mod private_key;
mod provider;
mod public_key;

pub use certificate::{Certificate, Usage};
pub use chain::{Refusal, Roots};
pub use handshake::{Check, Verifier, certified_key, server_name};
pub use private_key::PrivateKey;
pub use provider::{client_builder, provider, server_builder};
pub use public_key::{Algorithm, Curve, Hash, PublicKey};
