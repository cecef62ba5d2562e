//! The TLS files of test members, and handshakes between them.

use super::Tls;
use crate::config::tls::{File, Pair, Protocol, Tls as Settings};
use std::path::PathBuf;
use std::sync::Arc;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

pub(crate) use mechi_harness::certificates::{Authority, Made, Wanted};

/// The files and the settings of one side.
pub(crate) struct Ends {
    dir: TempDir,
    pub(crate) made: Made,
    pub(crate) settings: Settings,
}

impl Ends {
    /// A member that trusts `authority`, and has a certificate signed by it.
    pub(crate) fn peer(authority: &Authority) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let made = authority.issue_with(Wanted::default());

        let file = |flag, name: &str| File { flag, path: dir.path().join(name) };
        let pair = Pair { certificate: file("peer-cert-file", "cert.pem"), key: file("peer-key-file", "key.pem") };
        let settings = Settings {
            dialling: Some(pair.clone()),
            pair,
            generated: None,
            ca_key: None,
            authorities: Some(file("peer-trusted-ca-file", "ca.pem")),
            revoked: None,
            common_names: Vec::new(),
            host_names: Vec::new(),
            names_users: false,
            checks_address: true,
            protocol: Protocol { tls12: true, tls13: true, suites: Vec::new() },
        };

        let ends = Self { dir, made, settings };
        ends.write("cert.pem", &ends.made.certificate);
        ends.write("key.pem", &ends.made.key);
        ends.write("ca.pem", &authority.pem());
        ends.write("crl.pem", &authority.revoke(&[]));
        ends
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).unwrap();
    }

    pub(crate) fn load(&self) -> Arc<Tls> {
        Tls::load(&self.settings, Vec::new(), Vec::new()).unwrap()
    }

    pub(crate) fn load_with_revocations(&self) -> Arc<Tls> {
        let revoked = Some(File { flag: "peer-crl-file", path: self.path("crl.pem") });
        Tls::load(&Settings { revoked, ..self.settings.clone() }, Vec::new(), Vec::new()).unwrap()
    }
}

/// Runs a handshake, and sends a byte in each direction. An error contains the results of both ends.
pub(crate) async fn shake(server: &Tls, client: &Tls) -> Result<(), String> {
    let (near, far) = tokio::io::duplex(16 << 10);
    let answering = async {
        let mut stream = server.accept(far).await?;
        stream.write_all(b"a").await?;
        stream.read_u8().await
    };
    let asking = async {
        let mut stream = client.connect("127.0.0.1", near, b"h2").await?;
        stream.write_all(b"b").await?;
        stream.read_u8().await
    };

    match tokio::join!(answering, asking) {
        (Ok(b'b'), Ok(b'a')) => Ok(()),
        (server, client) => Err(format!("server: {server:?}; client: {client:?}")),
    }
}
