//! etcd's wire API and Mechi's internal messages; no logic.
//!
//! The build generates everything here from the `.proto` files in `protos/`.
//! All `bytes` fields are [`bytes::Bytes`], so decoding does not copy keys and values out of the buffer.
#![allow(clippy::all, clippy::unwrap_used, unreachable_pub)]

macro_rules! generated {
    ($package:literal) => {
        include!(concat!(env!("OUT_DIR"), "/", $package, ".rs"));
    };
}

mod secrets;

/// All messages and services, as an encoded `FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Bytes before each gRPC message: the compression flag and the length.
pub const PREFIX_BYTES: usize = 5;

/// Keys, values and events (`protos/kv.proto`).
pub mod mvccpb {
    generated!("mvccpb");
}

/// Users, roles and permissions (`protos/auth.proto`).
pub mod authpb {
    generated!("authpb");
}

/// The client API (`protos/rpc.proto`).
pub mod etcdserverpb {
    generated!("etcdserverpb");
}

/// The lock service (`protos/lock.proto`).
pub mod v3lockpb {
    generated!("v3lockpb");
}

/// The election service (`protos/election.proto`).
pub mod v3electionpb {
    generated!("v3electionpb");
}

/// The gRPC health service (`protos/health.proto`).
pub mod health {
    generated!("grpc.health.v1");
}

/// The entries of the log, and internal data of the store (`protos/internal.proto`).
pub mod mechipb {
    generated!("mechipb");
}

/// The messages between members (`protos/peer.proto`).
pub mod mechipeerpb {
    generated!("mechipeerpb");
}

/// What etcd keeps in its own files (`protos/etcd.proto`).
pub mod etcdfilepb {
    generated!("etcdfilepb");
}

/// What Mechi offers beside etcd's services (`protos/mechi.proto`).
pub mod mechi {
    /// Its first version.
    pub mod v1 {
        generated!("mechi.v1");
    }
}
