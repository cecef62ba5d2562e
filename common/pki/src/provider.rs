//! Chooses the cryptography behind rustls, for every connection of every program.

use tokio_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs};
use tokio_rustls::rustls::{ClientConfig, ConfigBuilder, ServerConfig, WantsVerifier};

const HAS_DEFAULT_VERSIONS: &str = "AWS-LC has cipher suites for TLS 1.2 and 1.3";

/// All of AWS-LC's cipher suites and key exchanges that rustls offers by default.
pub fn provider() -> CryptoProvider {
    aws_lc_rs::default_provider()
}

/// Begins the configuration of a client for TLS 1.2 and 1.3.
pub fn client_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    let builder = ClientConfig::builder_with_provider(provider().into());
    builder.with_safe_default_protocol_versions().expect(HAS_DEFAULT_VERSIONS)
}

/// Begins the configuration of a server for TLS 1.2 and 1.3.
pub fn server_builder() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    let builder = ServerConfig::builder_with_provider(provider().into());
    builder.with_safe_default_protocol_versions().expect(HAS_DEFAULT_VERSIONS)
}
