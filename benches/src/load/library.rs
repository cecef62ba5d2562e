//! Puts through `mechi-client`, which can do what the load generator cannot: TLS and logins.

use super::pool::on_this_thread;
use super::work::{VALUE_BYTES, key};
use anyhow::Result;
use mechi_client::{Client, Config, Tls};
use mechi_harness::certificates::Authority;
use mechi_harness::port::Port;
use mechi_harness::process::Server;
use std::time::Duration;
use tokio::task::JoinSet;

/// Gives a server a second client URL, with TLS. Returns the settings of a client whose certificate names the user `user`.
pub fn add_tls_listener(server: &mut Server, port: &Port) -> Result<Config> {
    let authority = Authority::new("ca");
    let own = authority.issue("user", &["127.0.0.1"]);
    own.write(&server.home, "own");
    std::fs::write(server.home.join("ca.crt"), authority.pem())?;
    let (folder, plain, secure) = (server.home.display(), server.endpoint(), format!("https://127.0.0.1:{port}"));
    server.flags.extend([
        format!("--listen-client-urls=http://{plain},{secure}"),
        format!("--cert-file={folder}/own.crt"),
        format!("--key-file={folder}/own.key"),
        format!("--trusted-ca-file={folder}/ca.crt"),
        "--client-cert-auth".into(),
    ]);
    Ok(Config::new([secure])
        .dial_timeout(Duration::from_secs(60))
        .tls(Tls::ca(authority.pem()).identity(own.certificate, own.key)))
}

/// Writes `count` keys over one connection, with `clients` requests at a time.
pub fn puts(config: Config, clients: u64, count: u64) -> Result<()> {
    on_this_thread(async {
        let client = Client::connect(config).await?;
        let mut writers = JoinSet::new();
        for first in 0..clients {
            let client = client.clone();
            writers.spawn(async move {
                for number in (first..count).step_by(clients as usize) {
                    client.put(key(number), vec![b'v'; VALUE_BYTES]).await?;
                }
                anyhow::Ok(())
            });
        }
        writers.join_all().await.into_iter().collect()
    })
}
