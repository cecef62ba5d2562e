//! The network API for clients, probes and other members: listeners, connections, and etcd's services.

pub mod listeners;
pub mod listen;
pub mod http;
pub mod grpc;
pub mod current;
pub mod join;
pub mod repair;
