//! An async client for Mechi and for etcd.
//!
//! Most programs read a key, change it unless another client was faster, and follow the changes of others:
//!
//! ```
//! use mechi_client::{Client, Compare, Config, Put, Txn, WatchOptions};
//!
//! # mechi_harness::fixtures::doc_test(async |client| {
//! # let endpoints = client.endpoints().to_vec();
//! // For example ["127.0.0.1:2379", "127.0.0.1:22379"].
//! let client = Client::connect(Config::new(endpoints)).await?;
//! # let client = client.with_timeout(mechi_harness::fixtures::CALL_MAX);
//!
//! client.put("greeting", "hello").await?;
//! let found = client.get("greeting").await?.expect("the key was just written");
//!
//! // The watch delivers every later change once and in order, even when servers fail.
//! let mut watch = client.watch(WatchOptions::key("greeting")).await?;
//!
//! // The transaction writes only if the key has not changed since it was read.
//! let guarded = Txn::new()
//!     .when(Compare::mod_revision("greeting").equal(found.mod_revision))
//!     .and_then(Put::new("greeting", "good morning"));
//! assert!(client.txn(guarded).await?.succeeded);
//!
//! let batch = watch.next().await.expect("the watch is open")?;
//! assert_eq!(batch.events()[0].kv.as_ref().unwrap().value, "good morning");
//! # Ok(()) });
//! ```
//!
//! # Overview
//!
//! | to | use |
//! | --- | --- |
//! | read, write, delete | [`Client::get`], [`put`](Client::put), [`delete`](Client::delete) |
//! | the same with options | [`Client::get_with`] takes a [`Get`], `put_with` a [`Put`], `delete_with` a [`Delete`] |
//! | write several keys atomically, or under conditions | [`Client::txn`] with [`Txn`] and [`Compare`] |
//! | list many keys at one revision | [`Client::get_pages`], [`get_stream`](Client::get_stream) |
//! | watch changes | [`Client::watch`] with [`WatchOptions`], [`Watch`] |
//! | let keys expire | [`Client::lease_grant`], [`lease_keep_alive`](Client::lease_keep_alive), [`KeepAlive`] |
//! | send requests to one member | [`Client::at`], then [`status`](Client::status), [`hash_kv`](Client::hash_kv), [`defragment`](Client::defragment) … |
//! | manage members, users, roles, locks | the methods of [`Client`] with the names of etcd's calls |
//! | configure TLS, users, timeouts | [`Config`], [`Tls`] |
//! | distinguish errors | [`Error`], [`Kind`], [`Error::outcome`] |
//!
//! Responses are the protocol's messages ([`pb`]), with all fields.
//!
//! # Guarantees
//!
//! - **A write is sent once.** It is sent again only if no server can have received it, or if a server refused it
//!   because the token was invalid or because that server is a learner. Without a response the error is
//!   [`Error::OutcomeUnknown`].
//! - **Reads are retried**, first on another endpoint, while servers are unavailable and until the timeout.
//! - **Endpoints** are used one at a time. The next one takes over when an endpoint is unavailable, has no leader,
//!   breaks its connection, or is silent during a whole call. The client then avoids it for 25 ms to 1 s, with jitter.
//! - **A watch** delivers every change once and in order, over broken connections and failed members, or ends with
//!   [`Error::WatchCompacted`]. A slow reader uses bounded memory and does not delay others, see [`Watch`].
//! - **A lease's handle** reports the lease as lost at the latest when its TTL has passed since the last successful
//!   renewal.
//! - **Everything is bounded**, by the constants in [`limits`].
//!
//! # Features
//!
//! `cli`, on by default, builds the program `mechictl` with its dependencies. Libraries use `default-features = false`.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

pub mod limits;
mod endpoint;
mod config;
mod error;
mod kind;
mod backoff;
mod tls;
mod connection;
mod pool;
mod token;
mod call;
mod client;
mod keys;
mod ops;
mod txn;
mod kv;
mod pages;
mod list;
mod watch;
mod keep_alive;
mod services;
mod member;

pub use client::Client;
pub use config::{Config, Credentials, FixedToken, Identity, IdentityFiles, Tls};
pub use endpoint::without_password;
pub use error::{Code, Error, LeaseEnd, Outcome, ServerError};
pub use keep_alive::KeepAlive;
pub use keys::{FROM_KEY, Keys, prefix_end};
pub use kind::Kind;
pub use list::Listing;
pub use mechi_proto as proto;
pub use mechi_proto::etcdserverpb as pb;
pub use ops::{Delete, Get, Put, SortOrder, SortTarget};
pub use pages::Pages;
#[doc(hidden)] // For mechictl alone.
pub use tls::AnyServer;
pub use tonic::Streaming;
pub use txn::{Compare, Comparing, Op, Txn};
pub use watch::{Batch, Watch, WatchOptions};
