//! Compiles the `.proto` files with `protox`, so that no `protoc` must be installed.

/// Messages that hold a password or a token; `src/secrets.rs` prints them without it.
const SECRETS: [&str; 6] = [
    ".mechi.v1.JoinTokenResponse",
    ".authpb.User",
    ".etcdserverpb.AuthenticateRequest",
    ".etcdserverpb.AuthenticateResponse",
    ".etcdserverpb.AuthUserAddRequest",
    ".etcdserverpb.AuthUserChangePasswordRequest",
];

const PROTOS: [&str; 10] = [
    "kv.proto",
    "auth.proto",
    "rpc.proto",
    "lock.proto",
    "election.proto",
    "health.proto",
    "internal.proto",
    "peer.proto",
    "etcd.proto",
    "mechi.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=protos");
    let descriptors = protox::compile(PROTOS, ["protos"])?;
    let mut bare = descriptors.clone();
    bare.file.iter_mut().for_each(|file| file.source_code_info = None);
    std::fs::write(format!("{}/descriptors.bin", std::env::var("OUT_DIR")?), prost::Message::encode_to_vec(&bare))?;
    let has = |feature: &str| std::env::var_os(format!("CARGO_FEATURE_{feature}")).is_some();
    let (clients, servers) = (has("CLIENTS"), has("SERVICES"));
    let code = tonic_prost_build::configure().build_client(clients).build_server(servers);
    code.bytes(".").skip_debug(SECRETS).compile_fds(descriptors)?;
    Ok(())
}
