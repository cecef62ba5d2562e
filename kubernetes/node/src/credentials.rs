//! Obtains the certificates of the kubelet and of kube-proxy. Private keys are generated on the node, and never leave
//! it.

use super::client::{Client, Identity};
use super::layout::Layout;
use super::limits::{CA_PUBLISH_TIMEOUT, EXPIRY_WARNING_DAYS, POLL_INTERVAL};
use crate::files::replace;
use anyhow::{Context as _, Error, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use mechi_model::json::Json;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use serde_json::{Value, json};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::{Instant, sleep};

// Files in the node's folder.
pub(super) const KUBELET: &str = "kubelet.kubeconfig";
pub(super) const PROXY: &str = "kube-proxy.kubeconfig";
pub(super) const SERVING: &str = "kubelet.pem";
pub(super) const AUTHORITY: &str = "ca.crt";

const SIGNING_REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const PUBLISHED_CA: &str = "/api/v1/namespaces/kube-system/configmaps/kube-root-ca.crt";
const DAY_SECONDS: u64 = 86_400;

/// Requests and approves new certificates with an administrator's client, and stores them in the node's folder. The
/// administrator's own credentials are not stored.
pub(super) async fn issue(administrator: &Client, layout: &Layout) -> Result<()> {
    let node_user = format!("system:node:{}", layout.name);
    let node_subject = [(DnType::OrganizationName, "system:nodes"), (DnType::CommonName, &node_user)];
    let proxy_subject = [(DnType::CommonName, "system:kube-proxy")];

    let kubelet = request(administrator, "kube-apiserver-client-kubelet", &node_subject, Vec::new()).await?;
    let serving = request(administrator, "kubelet-serving", &node_subject, vec![layout.address.to_string()]).await?;
    let proxy = request(administrator, "kube-apiserver-client", &proxy_subject, Vec::new()).await?;
    let authority = find_issuer(administrator, &kubelet.certificate).await?;

    // Write the kubelet's kubeconfig last: a later start assumes that all credentials exist if this file does.
    replace(&layout.folder.join(AUTHORITY), &authority)?;
    replace(&layout.folder.join(SERVING), &(serving.certificate + &serving.key))?;
    replace(&layout.folder.join(PROXY), &administrator.kubeconfig(&proxy))?;
    replace(&layout.folder.join(KUBELET), &administrator.kubeconfig(&kubelet))
}

/// Finds the CA that has signed a client's certificate, in PEM.
///
/// The kubelet must trust that CA, because it also signs the certificate with which the API calls the kubelet.
async fn find_issuer(api: &Client, certificate: &str) -> Result<String> {
    let chain = mechi_pki::file::certificates(certificate.as_bytes()).map_err(Error::msg)?;
    let leaf = chain.first().context("the API has returned no certificate")?;
    let has_issuer = |pem: &str| {
        let roots = mechi_pki::Roots::of_pem(pem.as_bytes());
        roots.is_some_and(|roots| roots.0.iter().any(|root| root.subject == leaf.issuer))
    };
    if has_issuer(&api.authority) {
        return Ok(api.authority.clone());
    }

    // If the API runs with --tls-cert, the kubeconfig trusts a different CA than the one that signs client
    // certificates. A controller publishes the signing CA in a ConfigMap.
    let config_map = wait_for_published_ca(api).await?;
    let pem = config_map["data"]["ca.crt"].as_str().filter(|pem| has_issuer(pem));
    pem.map(str::to_owned).with_context(|| format!("{PUBLISHED_CA} lacks the CA {:?}", leaf.issuer))
}

async fn wait_for_published_ca(api: &Client) -> Result<Value> {
    let deadline = Instant::now() + CA_PUBLISH_TIMEOUT;
    loop {
        if let Some(config_map) = api.get(PUBLISHED_CA).await? {
            return Ok(config_map);
        }
        ensure!(Instant::now() < deadline, "no controller has published the cluster's CA in {PUBLISHED_CA}");
        sleep(POLL_INTERVAL).await;
    }
}

/// Generates a key and gets it signed. Returns a server certificate for `hosts`, or a client certificate if `hosts` is
/// empty.
async fn request(api: &Client, signer: &str, subject: &[(DnType, &str)], hosts: Vec<String>) -> Result<Identity> {
    let usage = if hosts.is_empty() { "client auth" } else { "server auth" };
    let mut parameters = CertificateParams::new(hosts)?;
    parameters.distinguished_name = DistinguishedName::new();
    for (attribute, value) in subject {
        parameters.distinguished_name.push(attribute.clone(), *value);
    }

    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let request = json!({
        "metadata": {"generateName": "node-"},
        "spec": {
            "request": BASE64_STANDARD.encode(parameters.serialize_request(&key)?.pem()?),
            "signerName": format!("kubernetes.io/{signer}"),
            "usages": ["digital signature", usage],
        },
    });
    let created = api.send_json("POST", SIGNING_REQUESTS, &request).await?.context("the API signs no certificates")?;

    // The request is deleted even if it was not signed.
    let path = format!("{SIGNING_REQUESTS}/{}", created.name());
    let approved = approve(api, &path, created).await;
    let deleted = api.send_json("DELETE", &path, &Value::Null).await;

    let certificate = approved.with_context(|| format!("get a certificate from {signer}"))?;
    deleted?;
    Ok(Identity { certificate, key: key.serialize_pem() })
}

/// Approves a signing request, and returns its certificate. Mechi's API signs as part of the approval, so there is no
/// need to wait.
async fn approve(api: &Client, path: &str, mut request: Value) -> Result<String> {
    request.push("status.conditions", json!({"type": "Approved", "status": "True", "reason": "MechiControlNode"}));
    let signed =
        api.send_json("PUT", &format!("{path}/approval"), &request).await?.context("the request was deleted")?;

    ensure!(signed.has("status.certificate"), "it is not signed: {:?}", signed.condition("Failed").text("message"));
    Ok(String::from_utf8(BASE64_STANDARD.decode(signed.text("status.certificate"))?)?)
}

/// Checks that the credentials from an earlier start match the node's current name and address.
pub(super) fn check_stored(kubelet: &Client, layout: &Layout) -> Result<()> {
    let user = kubelet.certificate.as_ref().map_or("", |certificate| &certificate.common_name);
    ensure!(user == format!("system:node:{}", layout.name), "they are those of {user:?}");

    let serving_pem = std::fs::read(layout.folder.join(SERVING)).with_context(|| format!("read {SERVING}"))?;
    let serving_chain = mechi_pki::file::certificates(&serving_pem).map_err(Error::msg)?;
    let address = layout.address.to_string();
    let has_address = serving_chain.first().is_some_and(|leaf| leaf.is_for(&address));
    ensure!(has_address, "they are not for the address {address}");
    Ok(())
}

/// Logs a daily warning once the certificates are close to expiry.
pub(super) async fn warn_of_expiry(kubelet: Client) {
    loop {
        if let Some(certificate) = &kubelet.certificate {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64;
            let days = (certificate.not_after - now) / DAY_SECONDS as i64;
            if days < EXPIRY_WARNING_DAYS {
                tracing::warn!(days, "the node's certificates expire soon; a start with --kubeconfig renews them");
            }
        }
        sleep(Duration::from_secs(DAY_SECONDS)).await;
    }
}
