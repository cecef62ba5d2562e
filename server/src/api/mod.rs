//! The network API for clients, probes and other members: listeners, connections, and etcd's services.

pub mod listener;
pub mod connection;
pub mod http;
pub mod grpc;
pub mod current_member;
pub mod join;
pub mod repair;
