//! Listen URLs and advertised URLs, in etcd's syntax.

use super::pasted_text::without_passwords;
use std::fmt;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::PathBuf;

/// The scheme of a URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Scheme {
    Http,
    Https,
    Unix,
    Unixs,
}

/// One URL. For `http` and `https` it has a host and a port and no path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Url {
    text: String,
    scheme: Scheme,
    host: String,
    port: String,
    path: String,
}

impl Url {
    /// Reads one URL.
    ///
    /// # Errors
    ///
    /// A wrong scheme, a missing port or a path, in etcd's words (`client/pkg/types/urls.go`).
    pub fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let shown = without_passwords(text);
        let (scheme, rest) = split_scheme(text, &shown)?;

        let (authority, path) = match rest.strip_prefix("//") {
            Some(rest) => rest.split_at(rest.find('/').unwrap_or(rest.len())),
            None => ("", rest),
        };
        let (host, port) = match scheme {
            // A socket's file name may look like a host and a port, as in `unix://localhost:20000`.
            Scheme::Unix | Scheme::Unixs => {
                if authority.is_empty() && path.is_empty() {
                    return Err(format!("URL names no socket file: {text}"));
                }
                (authority, "")
            }
            Scheme::Http | Scheme::Https => {
                if authority.contains('@') {
                    return Err(format!("URL must not contain a user or a password: {shown}"));
                }
                let form = || format!("URL address does not have the form \"host:port\": {text}");
                let (host, port) = split_host_port(authority).ok_or_else(form)?;
                if !port.is_empty() && port.parse::<u16>().is_err() {
                    return Err(format!("invalid port {port:?} in URL: {text}"));
                }
                if !path.is_empty() {
                    return Err(format!("URL must not contain a path: {text}"));
                }
                (host, port)
            }
        };

        // Convert the scheme to lower case, as etcd does. A member's id is a hash of this text, so the text must equal
        // etcd's.
        let text = text[..text.len() - rest.len()].to_ascii_lowercase() + rest;
        Ok(Self { text, scheme, host: host.into(), port: port.into(), path: path.into() })
    }

    /// Whether TLS is asked for.
    pub fn is_secure(&self) -> bool {
        matches!(self.scheme, Scheme::Https | Scheme::Unixs)
    }

    /// The URL's scheme.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// The host, without the brackets of an IPv6 address.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The port; 0 asks the system for a free one.
    pub fn port(&self) -> u16 {
        self.port.parse().unwrap_or(0)
    }

    /// The socket's file, for `unix` and `unixs`: host and path together, relative to the working directory.
    pub fn socket_path(&self) -> Option<PathBuf> {
        match self.scheme {
            Scheme::Unix | Scheme::Unixs => Some(format!("{}{}", self.host, self.path).into()),
            Scheme::Http | Scheme::Https => None,
        }
    }

    /// The address to bind, for `http` and `https`; `localhost` is always 127.0.0.1, whatever the hosts file says.
    ///
    /// # Errors
    ///
    /// The host is a DNS name, which could later resolve to another machine's address. The message uses etcd's wording.
    pub fn bind_ip(&self) -> Result<Option<IpAddr>, String> {
        match self.scheme {
            Scheme::Unix | Scheme::Unixs => Ok(None),
            _ if self.host == "localhost" => Ok(Some(IpAddr::from([127, 0, 0, 1]))),
            _ => match self.host.parse() {
                Ok(ip) => Ok(Some(ip)),
                Err(_) => Err(format!("expected IP in URL for binding ({self})")),
            },
        }
    }

    /// Whether both can be served by one socket: they name the same address and port. URLs with port 0 never share one.
    pub fn shares_socket(&self, other: &Self) -> bool {
        let (Ok(Some(ip)), Ok(Some(other_ip))) = (self.bind_ip(), other.bind_ip()) else { return false };
        ip == other_ip && self.port() == other.port() && self.port() != 0
    }

    /// Whether both URLs refer to the same address, even if they spell it differently. If only their hosts differ, this
    /// blocks on DNS lookups.
    fn names_same_address(&self, other: &Self) -> bool {
        if self == other {
            return true;
        }
        if self.socket_path().is_some() || self.scheme != other.scheme || self.port() != other.port() {
            return false;
        }
        if self.host.eq_ignore_ascii_case(&other.host) {
            return true;
        }

        let own_ips = self.look_up();
        other.look_up().iter().any(|ip| own_ips.contains(ip))
    }

    /// The addresses of the host; none if the lookup fails. It blocks.
    fn look_up(&self) -> Vec<IpAddr> {
        let addresses = (self.host(), 0).to_socket_addrs().into_iter().flatten();
        addresses.map(|address| address.ip().to_canonical()).collect()
    }

    /// Whether only this machine can reach it.
    pub fn is_local(&self) -> bool {
        match self.bind_ip() {
            Ok(Some(IpAddr::V6(ip))) => ip.to_ipv4_mapped().map_or(ip.is_loopback(), |ip| ip.is_loopback()),
            Ok(Some(ip)) => ip.is_loopback(),
            Ok(None) => true,
            Err(_) => false,
        }
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Splits a URL into its scheme and the rest after the colon. `shown` is the URL without its password, for errors.
fn split_scheme<'a>(text: &'a str, shown: &str) -> Result<(Scheme, &'a str), String> {
    let wrong_scheme = || format!("URL scheme must be http, https, unix, or unixs: {shown}");
    let (name, rest) = text.split_once(':').ok_or_else(wrong_scheme)?;

    // These two are errors of Go's URL parser, which runs before etcd checks the scheme.
    if name.is_empty() {
        return Err(format!("parse {shown:?}: missing protocol scheme"));
    }
    let is_well_formed = name.starts_with(|first: char| first.is_ascii_alphabetic())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.'));
    if !is_well_formed && !name.contains('/') {
        return Err(format!("parse {shown:?}: first path segment in URL cannot contain colon"));
    }

    let scheme = match name.to_ascii_lowercase().as_str() {
        "http" => Scheme::Http,
        "https" => Scheme::Https,
        "unix" => Scheme::Unix,
        "unixs" => Scheme::Unixs,
        _ => return Err(wrong_scheme()),
    };
    Ok((scheme, rest))
}

/// Splits `host:port` or `[host]:port`. An IPv6 address needs the brackets.
fn split_host_port(authority: &str) -> Option<(&str, &str)> {
    let (host, port) = authority.rsplit_once(':')?;
    if let Some(inner) = host.strip_prefix('[') {
        return Some((inner.strip_suffix(']')?, port));
    }
    (!host.contains(':')).then_some((host, port))
}

/// Whether both lists name the same addresses. This may block on DNS lookups, for URLs that differ only in their host.
pub fn name_same_addresses(one: &[Url], other: &[Url]) -> bool {
    let covers = |wanted: &[Url], list: &[Url]| {
        wanted.iter().all(|url| list.contains(url) || list.iter().any(|listed| url.names_same_address(listed)))
    };
    one.len() == other.len() && covers(one, other) && covers(other, one)
}

/// Parses a comma-separated list of URLs. As in etcd, the result is sorted, and has no duplicates. Empty text is an
/// empty list.
pub fn parse_list(text: &str) -> Result<Vec<Url>, String> {
    let mut urls = mechi_text::list(text).map(Url::parse).collect::<Result<Vec<_>, _>>()?;
    if urls.is_empty() && !text.is_empty() {
        return Err(format!("the list {text:?} has no URL"));
    }
    urls.sort();
    urls.dedup();
    Ok(urls)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_only_commas_is_refused_and_an_empty_one_is_not() {
        assert_eq!(parse_list(","), Err("the list \",\" has no URL".into()));
        assert_eq!(parse_list(""), Ok(Vec::new()));
    }

    #[test]
    fn refused_urls_are_refused_in_etcds_words() {
        for (text, reason) in [
            ("foo", "URL scheme must be http, https, unix, or unixs: foo"),
            ("localhost:1", "URL scheme must be http, https, unix, or unixs: localhost:1"),
            ("127.0.0.1:1", "parse \"127.0.0.1:1\": first path segment in URL cannot contain colon"),
            ("a/b:1", "URL scheme must be http, https, unix, or unixs: a/b:1"),
            ("://127.0.0.1:1", "parse \"://127.0.0.1:1\": missing protocol scheme"),
            ("ftp://127.0.0.1:1", "URL scheme must be http, https, unix, or unixs: ftp://127.0.0.1:1"),
            ("http://127.0.0.1", "URL address does not have the form \"host:port\": http://127.0.0.1"),
            ("http://127.0.0.1:1/path", "URL must not contain a path: http://127.0.0.1:1/path"),
            ("http://::1:1", "URL address does not have the form \"host:port\": http://::1:1"),
            ("http://127.0.0.1:99999", "invalid port \"99999\" in URL: http://127.0.0.1:99999"),
            ("unix://", "URL names no socket file: unix://"),
            ("http://root:hunter2@a:1", "URL must not contain a user or a password: http://xxxxx@a:1"),
            ("ftp://root:hunter2@a:1", "URL scheme must be http, https, unix, or unixs: ftp://xxxxx@a:1"),
        ] {
            assert_eq!(Url::parse(text).err().as_deref(), Some(reason), "{text}");
        }
    }

    #[test]
    fn socket_files_are_host_and_path() {
        let path = |text| Url::parse(text).unwrap().socket_path().unwrap().display().to_string();
        assert_eq!(path("unix://localhost:20000"), "localhost:20000");
        assert_eq!(path("unix://etcd.unix:1"), "etcd.unix:1");
        assert_eq!(path("unix:///run/etcd.sock"), "/run/etcd.sock");
        assert_eq!(path("unix:/run/etcd.sock"), "/run/etcd.sock");
    }

    #[test]
    fn only_loopback_and_sockets_are_local() {
        for (text, local) in [
            ("http://localhost:0", true),
            ("http://127.0.0.9:1", true),
            ("http://[::1]:1", true),
            ("http://[::ffff:127.0.0.1]:1", true),
            ("unix://a:1", true),
            ("http://0.0.0.0:1", false),
            ("http://[::]:1", false),
            ("http://:1", false),
            ("http://10.0.0.1:1", false),
            ("http://localhost.example.com:1", false),
        ] {
            assert_eq!(Url::parse(text).unwrap().is_local(), local, "{text}");
        }
    }

    #[test]
    fn http_and_https_with_one_address_and_port_share_a_socket() {
        let shares = |a, b| Url::parse(a).unwrap().shares_socket(&Url::parse(b).unwrap());
        assert!(shares("http://localhost:2379", "https://127.0.0.1:2379"));
        for (a, b) in [
            ("http://a:1", "https://a:1"),
            ("http://[::1]:1", "https://[::1]:2"),
            ("http://127.0.0.1:0", "https://127.0.0.1:0"),
            ("unix://a", "unixs://a"),
        ] {
            assert!(!shares(a, b), "{a} {b}");
        }
    }

    #[test]
    fn lists_are_sorted_and_without_repeats() {
        let urls = parse_list("http://b:2, http://a:1,http://b:2").unwrap();
        assert_eq!(urls.iter().map(Url::to_string).collect::<Vec<_>>(), ["http://a:1", "http://b:2"]);
        assert!(parse_list("").unwrap().is_empty());
    }
}
