//! Compiles the `.proto` files with `protox`, so that the build does not need `protoc`.

/// Messages that contain a password or a token. `src/secrets.rs` implements `Debug` for them, and hides the secret.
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
    let mut without_comments = descriptors.clone();
    for file in &mut without_comments.file {
        file.source_code_info = None;
    }
    std::fs::write(
        format!("{}/descriptors.bin", std::env::var("OUT_DIR")?),
        prost::Message::encode_to_vec(&without_comments),
    )?;

    let has_feature = |feature: &str| std::env::var_os(format!("CARGO_FEATURE_{feature}")).is_some();
    let code =
        tonic_prost_build::configure().build_client(has_feature("CLIENTS")).build_server(has_feature("SERVICES"));
    // The path "." selects all fields.
    code.bytes(".").skip_debug(SECRETS).compile_fds(descriptors)?;
    Ok(())
}
