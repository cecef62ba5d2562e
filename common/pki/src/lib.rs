//! Certificates and keys for all programs of Mechi, judged as Go judges them, and so as etcd and Kubernetes do.
//!
//! rustls' own verifier follows the rules of the web. It refuses much of what OpenSSL makes by default, and it trusts a
//! root whatever its dates and constraints say. The deliberate differences from Go are in `docs/operate/tls.md`.
//!
//! In reading order: [`Verifier`] (handshakes), `chain` (the rules), `names`, `policy`, [`Certificate`], [`PublicKey`],
//! [`PrivateKey`], [`file`](mod@file) (PEM and DER), `der`, [`jwt`].

mod certificate;
mod chain;
mod der;
pub mod file;
mod handshake;
pub mod jwt;
pub mod limits;
mod names;
mod policy;
mod private_key;
mod public_key;

pub use certificate::{Certificate, Usage};
pub use chain::{Refusal, Roots};
pub use handshake::{Check, Verifier, certified_key, server_name};
pub use private_key::PrivateKey;
pub use public_key::{Algorithm, Curve, Hash, PublicKey};
