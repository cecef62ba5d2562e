//! Reads the listen URLs together with their TLS settings, because whether a URL is safe depends on both.

use super::addresses::{self, Audience};
use super::flag_reader::FlagReader;
use super::flags::Flags;
use super::notice::Notice;
use super::tls::{self, Tls};
use super::urls::{self, Url};
use std::path::Path;

/// The TLS settings of the two sides, clients and peers. A side is `None` if it has no TLS, or if its settings are
/// refused.
pub(super) struct Security {
    pub(super) clients: Option<Tls>,
    pub(super) peers: Option<Tls>,
    /// Whether the settings of a side are refused.
    is_refused: bool,
}

/// The TLS settings of a side are refused, and the reader has recorded why.
struct Refused;

/// The listeners for clients, health probes and metrics.
pub(super) struct ClientListeners {
    pub(super) urls: Vec<Url>,
    pub(super) http_urls: Vec<Url>,
    pub(super) metrics_urls: Vec<Url>,
    /// Whether other machines can connect without a certificate, so that password authentication must be enabled.
    pub(super) requires_authentication: bool,
}

impl Security {
    /// Reads the settings, and calls `check` to load their files.
    pub(super) fn read(reader: &mut FlagReader<'_>, data_dir: &Path, check: tls::Check) -> Self {
        let flags = reader.flags;
        for (auto, certificate) in [("auto-tls", "cert-file"), ("peer-auto-tls", "peer-cert-file")] {
            if reader.boolean(auto) && reader.text(certificate).is_some() {
                reader.note(Notice::warn(format!("--{auto} is ignored, since --{certificate} names a certificate")));
            }
        }

        // A generated certificate names the hosts of these URLs.
        let client_urls =
            valid_urls(flags, &["listen-client-urls", "listen-client-http-urls", "advertise-client-urls"]);
        let peer_urls = valid_urls(flags, &["listen-peer-urls", "initial-advertise-peer-urls"]);

        let clients = check_side(reader, tls::clients(flags, data_dir, &client_urls), check);
        let peers = check_side(reader, tls::peers(flags, data_dir, &peer_urls), check);

        let is_refused = clients.is_err() || peers.is_err();
        let clients = clients.unwrap_or(None);
        let peers = peers.unwrap_or(None);

        let weak_suites = tls::suites_not_offered(flags);
        let has_tls = clients.is_some() || peers.is_some();
        if has_tls && !weak_suites.is_empty() {
            let notice = Notice::warn("these cipher suites are not offered, since they are weak");
            reader.note(notice.with("cipher-suites", weak_suites.join(",")));
        }

        Self { clients, peers, is_refused }
    }

    /// Reads `--listen-peer-urls`.
    pub(super) fn peer_listeners(&self, reader: &mut FlagReader<'_>) -> Vec<Url> {
        let insecure = reader.boolean("insecure-peers");
        let urls = self.listeners(reader, "listen-peer-urls", Audience::Members { insecure });

        if insecure {
            let notice = Notice::warn(
                "--insecure-peers allows peer URLs without certificates: every machine that reaches such a URL can act \
                 as a member, and so read and change all data, also while authentication is on",
            );
            reader.note(if urls.is_empty() { notice } else { notice.with("urls", addresses::join(&urls)) });
        }
        urls
    }

    /// Reads the listen URLs for clients and metrics. `may_have_users` means that the cluster is not new, so
    /// authentication may already be enabled.
    pub(super) fn client_listeners(&self, reader: &mut FlagReader<'_>, may_have_users: bool) -> ClientListeners {
        let insecure = reader.boolean("insecure-listen");
        let audience = Audience::Clients { insecure, may_have_users };
        let urls = self.listeners(reader, "listen-client-urls", audience);
        let http_urls = self.listeners(reader, "listen-client-http-urls", audience);
        let metrics_urls = self.listeners(reader, "listen-metrics-urls", Audience::Everyone);

        let remote: Vec<Url> = urls.iter().chain(&http_urls).filter(|url| !url.is_local()).cloned().collect();
        let asks_for_certificates = self.clients.as_ref().is_some_and(|tls| tls.authorities.is_some());
        let is_unprotected = !remote.is_empty() && !asks_for_certificates;
        if insecure {
            warn_of_open_urls(reader, remote, asks_for_certificates);
        }

        ClientListeners { urls, http_urls, metrics_urls, requires_authentication: is_unprotected && !insecure }
    }

    fn listeners(&self, reader: &mut FlagReader<'_>, name: &str, audience: Audience) -> Vec<Url> {
        let tls = if matches!(audience, Audience::Members { .. }) { &self.peers } else { &self.clients };
        let urls = match addresses::listeners(reader.flags, name, audience, tls.as_ref()) {
            // Suppress the error, since it may be a mere consequence of the invalid TLS settings, which have been
            // reported.
            Err(_) if self.is_refused => Vec::new(),
            result => reader.unwrap_or_refuse(&[name], result),
        };

        let asks_for_certificates = tls.as_ref().is_some_and(|tls| tls.authorities.is_some());
        if asks_for_certificates && audience != Audience::Everyone {
            warn_of_unchecked_urls(reader, name, &urls);
        }
        urls
    }
}

/// Returns the `settings` of one side if they are valid and `check` can load their files. A side without TLS is `None`.
fn check_side(
    reader: &mut FlagReader<'_>,
    settings: Result<Option<Tls>, tls::Fault>,
    check: tls::Check,
) -> Result<Option<Tls>, Refused> {
    let settings = match settings {
        Ok(Some(settings)) => settings,
        Ok(None) => return Ok(None),
        Err((flag, reason)) => {
            reader.refuse(&[flag], reason);
            return Err(Refused);
        }
    };

    if let Err((flag, reason)) = check(&settings) {
        reader.refuse_file(flag, reason);
        return Err(Refused);
    }
    Ok(Some(settings))
}

/// The URLs of the flags called `names`. An invalid list is left out here, and reported where its flag is read.
fn valid_urls(flags: &Flags, names: &[&str]) -> Vec<Url> {
    names.iter().flat_map(|name| urls::parse_list(flags.get(name)).unwrap_or_default()).collect()
}

/// Warns of those `urls` of the flag `name` at which the configured CAs protect nothing.
fn warn_of_unchecked_urls(reader: &mut FlagReader<'_>, name: &str, urls: &[Url]) {
    let without_tls: Vec<Url> = urls.iter().filter(|url| !url.is_secure()).cloned().collect();
    if !without_tls.is_empty() {
        let notice = Notice::warn(format!("--{name} has URLs without TLS, at which no certificate is checked"));
        reader.note(notice.with("urls", addresses::join(&without_tls)));
    }
}

/// Warns of those `remote` client URLs that `--insecure-listen` opens to every machine.
fn warn_of_open_urls(reader: &mut FlagReader<'_>, remote: Vec<Url>, asks_for_certificates: bool) {
    let (with_tls, without_tls): (Vec<Url>, Vec<Url>) = remote.into_iter().partition(Url::is_secure);

    if !without_tls.is_empty() {
        let notice = Notice::warn(
            "--insecure-listen serves clients of other machines without TLS: every machine that reaches these URLs can \
             read and change all data, and passwords cross the network in clear text",
        );
        reader.note(notice.with("urls", addresses::join(&without_tls)));
    }

    if !with_tls.is_empty() && !asks_for_certificates {
        let notice = Notice::warn(
            "--insecure-listen serves clients of other machines without certificates: until authentication is on, \
             every machine that reaches these URLs can read and change all data",
        );
        reader.note(notice.with("urls", addresses::join(&with_tls)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::findings::Findings;

    fn notices(args: &[&str]) -> Vec<String> {
        let args: Vec<String> = args.iter().map(ToString::to_string).collect();
        let mut findings = Findings::default();
        let flags = Flags::parse(&args, &mut findings).unwrap();

        let mut reader = FlagReader::new(&flags, &mut findings);
        let security = Security::read(&mut reader, Path::new("/d"), |_| Ok(()));
        security.peer_listeners(&mut reader);
        security.client_listeners(&mut reader, false);
        findings.notices.iter().map(Notice::to_string).collect()
    }

    #[test]
    fn a_url_without_tls_beside_a_ca_is_warned_of() {
        let clients = ["--cert-file=a", "--key-file=b", "--trusted-ca-file=c"];
        let urls =
            ["--listen-client-urls=https://127.0.0.1:1,http://127.0.0.1:2", "--listen-metrics-urls=http://[::1]:3"];
        assert_eq!(
            notices(&[&clients[..], &urls].concat()),
            ["--listen-client-urls has URLs without TLS, at which no certificate is checked urls=http://127.0.0.1:2"]
        );
        assert_eq!(notices(&[&clients[..2], &urls].concat()), [""; 0]);

        let peers = ["--peer-cert-file=a", "--peer-key-file=b", "--peer-trusted-ca-file=c"];
        assert_eq!(
            notices(&peers),
            ["--listen-peer-urls has URLs without TLS, at which no certificate is checked urls=http://localhost:2380"]
        );
    }
}
