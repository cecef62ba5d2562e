//! The client library over TLS, with Mechi and with etcd.

use mechi_client::{Client, Error, Tls, WatchOptions};
use mechi_harness::certificates::Authority;
use mechi_harness::fixtures::config;
use mechi_harness::on_both;
use mechi_harness::process::{Kind, Server};
use mechi_harness::wait::until;

/// Starts a server that serves TLS; returns that endpoint.
fn start(kind: Kind, authority: &Authority, names: &[&str], flags: &[&str]) -> (Server, String) {
    let mut server = Server::temporary(kind, flags).expect("a folder");
    server.certify(authority, names);
    let secure = server.client_url();
    (server.started(), secure)
}

fn refusal(error: Error) -> String {
    match error {
        Error::Unavailable { last } => last,
        other => panic!("{other:?}"),
    }
}

on_both!(the_servers_certificate_is_checked, a_client_certificate_is_sent);

async fn the_servers_certificate_is_checked(kind: Kind) {
    let authority = Authority::new("ca");
    let (_server, secure) = start(kind, &authority, &["127.0.0.1", "etcd.example"], &[]);
    let client = Client::connect(config([secure.clone()]).tls(Tls::ca(authority.pem()))).await.expect("trusts it");
    client.put("k", "v").await.expect("writes");
    let mut watch = client.watch(WatchOptions::key("k")).await.expect("watches");
    client.put("k", "w").await.expect("writes");
    assert_eq!(watch.next().await.expect("goes on").expect("a batch").events().len(), 1);

    let other = Authority::new("other");
    let error = Client::connect(config([secure.clone()]).tls(Tls::ca(other.pem()))).await.expect_err("is another's");
    let text = refusal(error);
    assert!(text.contains("certificate"), "{text}");
    let named = |name: &str| config([secure.clone()]).tls(Tls::ca(authority.pem()).server_name(name));
    Client::connect(named("etcd.example")).await.expect("is one of its names");
    let text = refusal(Client::connect(named("else.example")).await.expect_err("is none of its names"));
    assert!(text.contains("certificate"), "{text}");
    // Without TLS to a TLS port, and with TLS to a plain one.
    let plain = secure.replace("https://", "http://");
    let hasty =
        Client::lazy(config([plain]).request_timeout(std::time::Duration::from_secs(1))).expect("is an endpoint");
    assert!(hasty.get("k").await.is_err());
}

async fn a_client_certificate_is_sent(kind: Kind) {
    let authority = Authority::new("ca");
    let (_server, secure) = start(kind, &authority, &["127.0.0.1"], &["--client-cert-auth"]);
    let me = authority.issue("me", &["client.example"]);
    let with = |tls: Tls| config([secure.clone()]).tls(tls);
    let client = Client::connect(with(Tls::ca(authority.pem()).identity(me.certificate, me.key))).await;
    client.expect("is known").put("k", "v").await.expect("writes");
    // With TLS 1.3 the client may connect before the server refuses its certificate; no request succeeds.
    let hasty = with(Tls::ca(authority.pem())).request_timeout(std::time::Duration::from_secs(3));
    let stranger = Client::lazy(hasty).expect("is a configuration");
    until("the server's alert arrives before the deadline", async || {
        let error = stranger.get("k").await.expect_err("it has no certificate");
        if format!("{error:?}").contains("requires a client certificate") { Ok(()) } else { Err(error) }
    })
    .await;
    let broken =
        Client::lazy(with(Tls::ca(authority.pem()).identity("no PEM", "no PEM"))).expect_err("is no certificate");
    assert!(matches!(&broken, Error::Config(text) if text.contains("client certificate")), "{broken:?}");
}
