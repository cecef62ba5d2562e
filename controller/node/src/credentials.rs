//! The identities of the kubelet and of kube-proxy. Their keys are made on the node, and never leave it.

use super::client::Client;
use super::layout::Layout;
use super::limits::{EXPIRY_WARNING_DAYS, LOOK_EVERY, PUBLISHING_MAX};
use crate::files::replace;
use anyhow::{Context as _, Error, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use mechi_model::json::Json;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use serde_json::{Value, json};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::{Instant, sleep};

/// Files in the node's folder.
pub(super) const KUBELET: &str = "kubelet.kubeconfig";
pub(super) const PROXY: &str = "kube-proxy.kubeconfig";
pub(super) const SERVING: &str = "kubelet.pem";
pub(super) const AUTHORITY: &str = "ca.crt";

const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const PUBLISHED: &str = "/api/v1/namespaces/kube-system/configmaps/kube-root-ca.crt";
const DAY_SECONDS: u64 = 86_400;

/// Gets new certificates as the administrator, whose own credentials are not stored.
pub(super) async fn issue(administrator: &Client, layout: &Layout) -> Result<()> {
    let node = format!("system:node:{}", layout.name);
    let node = [(DnType::OrganizationName, "system:nodes"), (DnType::CommonName, &node)];
    let proxy = [(DnType::CommonName, "system:kube-proxy")];
    let kubelet = sign(administrator, "kube-apiserver-client-kubelet", &node, Vec::new()).await?;
    let serving = sign(administrator, "kubelet-serving", &node, vec![layout.address.to_string()]).await?;
    let proxy = sign(administrator, "kube-apiserver-client", &proxy, Vec::new()).await?;
    replace(&layout.folder.join(AUTHORITY), &issuer(administrator, &kubelet.0).await?)?;
    replace(&layout.folder.join(SERVING), &(serving.0 + &serving.1))?;
    replace(&layout.folder.join(PROXY), &administrator.kubeconfig(&proxy.0, &proxy.1))?;
    replace(&layout.folder.join(KUBELET), &administrator.kubeconfig(&kubelet.0, &kubelet.1))
}

/// The CA that signed a client's certificate. The kubelet trusts it, since it also signs the one that the API shows.
async fn issuer(api: &Client, certificate: &str) -> Result<String> {
    let certificate = mechi_pki::file::certificates(certificate.as_bytes()).map_err(Error::msg)?;
    let leaf = certificate.first().context("the API has returned no certificate")?;
    let signs = |pem: &str| {
        mechi_pki::Roots::of_pem(pem.as_bytes())
            .is_some_and(|roots| roots.0.iter().any(|root| root.subject == leaf.issuer))
    };
    if signs(&api.authority) {
        return Ok(api.authority.clone());
    }
    // With --tls-cert, the kubeconfig has another CA.
    let end = Instant::now() + PUBLISHING_MAX;
    loop {
        if let Some(published) = api.send("GET", PUBLISHED, &Value::Null).await? {
            let pem = published["data"]["ca.crt"].as_str().filter(|pem| signs(pem));
            return pem.map(str::to_owned).with_context(|| format!("{PUBLISHED} lacks the CA {:?}", leaf.issuer));
        }
        ensure!(Instant::now() < end, "no controller has published the cluster's CA in {PUBLISHED}");
        sleep(LOOK_EVERY).await;
    }
}

/// Returns a certificate and its key in PEM. With `hosts` it is for a server, and otherwise for a client.
async fn sign(api: &Client, signer: &str, subject: &[(DnType, &str)], hosts: Vec<String>) -> Result<(String, String)> {
    let usage = if hosts.is_empty() { "client auth" } else { "server auth" };
    let (mut wanted, key) = (CertificateParams::new(hosts)?, KeyPair::generate()?);
    wanted.distinguished_name = DistinguishedName::new();
    subject.iter().for_each(|(part, text)| wanted.distinguished_name.push(part.clone(), *text));
    let request = json!({
        "metadata": {"generateName": "node-"},
        "spec": {
            "request": BASE64_STANDARD.encode(wanted.serialize_request(&key)?.pem()?),
            "signerName": format!("kubernetes.io/{signer}"),
            "usages": ["digital signature", usage],
        },
    });
    let request = api.send("POST", REQUESTS, &request).await?.context("the API signs no certificates")?;
    let path = format!("{REQUESTS}/{}", request.name());
    let certificate = approve(api, &path, request).await.with_context(|| format!("get a certificate from {signer}"));
    let deleted = api.send("DELETE", &path, &Value::Null).await;
    Ok((certificate?, deleted.map(|_| key.serialize_pem())?))
}

async fn approve(api: &Client, path: &str, mut request: Value) -> Result<String> {
    request.push("status.conditions", json!({"type": "Approved", "status": "True", "reason": "MechiControlNode"}));
    let signed = api.send("PUT", &format!("{path}/approval"), &request).await?.context("the request was deleted")?;
    ensure!(signed.has("status.certificate"), "it is not signed: {:?}", signed.condition("Failed").text("message"));
    Ok(String::from_utf8(BASE64_STANDARD.decode(signed.text("status.certificate"))?)?)
}

/// Checks that the credentials of an earlier start are those of this name and address.
pub(super) fn check_stored(kubelet: &Client, layout: &Layout) -> Result<()> {
    let user = kubelet.certificate.as_ref().map_or("", |certificate| &certificate.common_name);
    ensure!(user == format!("system:node:{}", layout.name), "they are those of {user:?}");
    let serving = std::fs::read(layout.folder.join(SERVING)).with_context(|| format!("read {SERVING}"))?;
    let serving = mechi_pki::file::certificates(&serving).map_err(Error::msg)?;
    let address = layout.address.to_string();
    ensure!(serving.first().is_some_and(|one| one.is_for(&address)), "they are not for the address {address}");
    Ok(())
}

/// Warns once a day before the certificates expire.
pub(super) async fn warn_of_expiry(kubelet: Client) {
    loop {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64;
        let days = kubelet.certificate.as_ref().map_or(i64::MAX, |one| (one.not_after - now) / DAY_SECONDS as i64);
        if days < EXPIRY_WARNING_DAYS {
            tracing::warn!(days, "the node's certificates expire soon; a start with --kubeconfig renews them");
        }
        sleep(Duration::from_secs(DAY_SECONDS)).await;
    }
}
