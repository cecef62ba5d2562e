//! Predicts whether a start could listen on its URLs. A rehearsal cannot simply try, since etcd still holds the ports.

use crate::config::Config;
use crate::config::urls::Url;
use anyhow::{Result, ensure};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, TcpListener};

/// A listen URL, with the flag that names it.
#[derive(Clone, Copy)]
struct Listened<'a> {
    flag: &'static str,
    url: &'a Url,
}

impl Listened<'_> {
    /// `None` for a unix socket.
    fn ip(self) -> Option<IpAddr> {
        self.url.bind_ip().ok().flatten()
    }

    /// Whether the two need sockets that the kernel does not allow at the same time.
    fn collides_with(self, other: Self) -> bool {
        let (Some(ip), Some(other_ip)) = (self.ip(), other.ip()) else { return false };
        if self.url.port() == 0 || self.url.port() != other.url.port() {
            return false;
        }

        // The URLs of one flag share a socket if they have the same address.
        let is_same_address = ip == other_ip || (ip.is_unspecified() && other_ip.is_unspecified());
        if is_same_address {
            return self.flag != other.flag;
        }

        // A wildcard takes all IPv4 addresses. It leaves IPv6 to a listener that needs it.
        let covers = |wildcard: IpAddr, specific: IpAddr| wildcard.is_unspecified() && specific.is_ipv4();
        covers(ip, other_ip) || covers(other_ip, ip)
    }
}

/// Checks what does not depend on other processes: that each URL's address or folder exists, and that no two URLs
/// collide.
pub(super) fn check(config: &Config) -> Result<()> {
    let all = all_listened(config);
    for (position, one) in all.iter().enumerate() {
        check_place_exists(*one)?;

        for other in &all[..position] {
            ensure!(
                config.socket.reuse_port || !one.collides_with(*other),
                "cannot listen on both --{}={} and --{}={}: they need the same port",
                other.flag,
                other.url,
                one.flag,
                one.url
            );
        }
    }
    Ok(())
}

/// Checks that each port is free, unless it is among the `etcds_ports`, which will be free at the start.
pub(super) fn check_ports_are_free(config: &Config, etcds_ports: &BTreeSet<u16>) -> Result<()> {
    for listened in all_listened(config) {
        let Some(ip) = listened.ip() else { continue };
        let port = listened.url.port();
        if config.socket.reuse_port || etcds_ports.contains(&port) {
            continue;
        }

        if let Err(error) = TcpListener::bind((ip, port)) {
            let is_certain = matches!(error.kind(), ErrorKind::AddrInUse | ErrorKind::PermissionDenied);
            ensure!(!is_certain, "cannot listen on --{}={}: {error}", listened.flag, listened.url);
        }
    }
    Ok(())
}

/// Checks that the other members would reach this one. If they did not, writes would stop with the second member's
/// etcd, and the switch would never come.
pub(super) fn check_peer_port(config: &Config, etcds_ports: &BTreeSet<u16>) -> Result<()> {
    for advertised in &config.advertise_peer_urls {
        // If etcd does not listen on the advertised port either, something forwards that port.
        let port = advertised.port();
        let is_listened = config.listen_peer_urls.iter().any(|url| url.port() == port);
        ensure!(
            is_listened || !etcds_ports.contains(&port),
            "the other members call {advertised}, and --listen-peer-urls lacks that port: give it etcd's value"
        );
    }
    Ok(())
}

/// Those of the `etcds_ports` on which the member would not listen.
pub(super) fn dropped_ports(config: &Config, etcds_ports: &BTreeSet<u16>) -> Vec<u16> {
    let own_ports: BTreeSet<u16> = all_listened(config).iter().map(|listened| listened.url.port()).collect();
    etcds_ports.difference(&own_ports).copied().collect()
}

fn all_listened(config: &Config) -> Vec<Listened<'_>> {
    let flags = [
        ("listen-client-urls", &config.listen_client_urls),
        ("listen-peer-urls", &config.listen_peer_urls),
        ("listen-client-http-urls", &config.listen_client_http_urls),
        ("listen-metrics-urls", &config.listen_metrics_urls),
    ];
    flags.into_iter().flat_map(|(flag, urls)| urls.iter().map(move |url| Listened { flag, url })).collect()
}

fn check_place_exists(listened: Listened<'_>) -> Result<()> {
    let url = listened.url;
    if let Some(path) = url.socket_path()
        && let Some(folder) = path.parent().filter(|folder| !folder.as_os_str().is_empty())
    {
        ensure!(folder.is_dir(), "cannot listen on {url}: {} is no folder", folder.display());
    }

    // Port 0 tries the address alone.
    if let Some(ip) = listened.ip().filter(|ip| !ip.is_unspecified()) {
        let is_missing = TcpListener::bind((ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable);
        ensure!(!is_missing, "cannot listen on {url}: this machine does not have the address {ip}");
    }
    Ok(())
}
