//! Parses endpoints.

use crate::error::Error;
use std::fmt;

/// One endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    /// The configured text, for errors.
    pub(crate) text: String,
    pub(crate) address: Address,
    /// Whether the connection uses TLS.
    pub(crate) is_secure: bool,
}

/// The address of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Address {
    /// A host's name or address (without brackets) and a port.
    Tcp(String, u16),
    /// A unix socket's path.
    Unix(String),
}

impl Endpoint {
    /// Parses `host:port`, `http://host:port`, `https://host:port`, `unix:path`, `unix://path` or `unixs://path`.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the endpoint is invalid. The message quotes the endpoint with its password masked.
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        Self::try_parse(text)
            .map_err(|problem| Error::Config(format!("endpoint {:?}: {problem}", without_password(text))))
    }

    fn try_parse(text: &str) -> Result<Self, Problem> {
        let (scheme, rest) = split_scheme(text)?;
        let address = match scheme {
            None => parse_tcp(rest, None)?,
            Some(Scheme::Http) => parse_tcp(without_path(rest), Some(80))?,
            Some(Scheme::Https) => parse_tcp(without_path(rest), Some(443))?,
            Some(Scheme::Unix | Scheme::Unixs) => parse_unix(rest)?,
        };

        let is_secure = matches!(scheme, Some(Scheme::Https | Scheme::Unixs));
        Ok(Self { text: text.to_owned(), address, is_secure })
    }

    /// The host name that the server's certificate must contain.
    pub(crate) fn host(&self) -> &str {
        match &self.address {
            Address::Tcp(host, _) => host,
            Address::Unix(_) => "localhost",
        }
    }

    /// The value of the HTTP/2 `:authority` header for requests to this endpoint.
    pub(crate) fn authority(&self) -> String {
        match &self.address {
            Address::Tcp(host, port) if host.contains(':') => format!("[{host}]:{port}"),
            Address::Tcp(host, port) => format!("{host}:{port}"),
            Address::Unix(_) => "localhost".to_owned(),
        }
    }
}

#[derive(Clone, Copy)]
enum Scheme {
    Http,
    Https,
    Unix,
    Unixs,
}

/// What is wrong with an endpoint, in words for the user.
type Problem = &'static str;

/// Splits an endpoint into its scheme, if it has one, and the rest.
fn split_scheme(text: &str) -> Result<(Option<Scheme>, &str), Problem> {
    if let Some(rest) = text.strip_prefix("unixs:") {
        return Ok((Some(Scheme::Unixs), rest));
    }
    if let Some(rest) = text.strip_prefix("unix:") {
        return Ok((Some(Scheme::Unix), rest));
    }

    match text.split_once("://") {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => Ok((Some(Scheme::Http), rest)),
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => Ok((Some(Scheme::Https), rest)),
        Some(_) => Err("the scheme must be http, https, unix or unixs"),
        None => Ok((None, text)),
    }
}

/// Removes the path from a URL, since etcd's client ignores it too. If an `@` follows the slash, the slash may be part
/// of a password instead. Such a URL is returned unchanged, so that `parse_tcp` refuses it.
fn without_path(url: &str) -> &str {
    match url.split_once('/') {
        Some((authority, path)) if !path.contains('@') => authority,
        _ => url,
    }
}

fn parse_unix(text: &str) -> Result<Address, Problem> {
    let path = text.strip_prefix("//").unwrap_or(text);
    if path.is_empty() {
        return Err("no path");
    }
    Ok(Address::Unix(path.to_owned()))
}

/// Parses `host:port`. The port defaults to `default_port`, if given. `:port` alone means localhost.
fn parse_tcp(text: &str, default_port: Option<u16>) -> Result<Address, Problem> {
    let authority = text.trim_end_matches('/');
    if authority.contains(['/', '?', '#', '@']) {
        // The message mentions commas because `--endpoints` splits a socket's path at them, and the tail arrives here.
        return Err("only a host and a port, no path and no user; a socket needs unix:// and a path without a comma");
    }

    let (host, port) = split_port(authority)?;
    let host = match (host, port) {
        ("", Some(_)) => "localhost",
        ("", None) => return Err("no host"),
        (host, _) => host,
    };
    let port = match port {
        Some(port) => port.parse().map_err(|_| "the port is no number up to 65535")?,
        None => default_port.ok_or("no port")?,
    };
    Ok(Address::Tcp(host.to_owned(), port))
}

/// Splits an authority into its host, without brackets, and its port.
fn split_port(authority: &str) -> Result<(&str, Option<&str>), Problem> {
    if let Some(bracketed) = authority.strip_prefix('[') {
        let (host, rest) = bracketed.split_once(']').ok_or("no closing bracket")?;
        return Ok((host, rest.strip_prefix(':')));
    }

    match authority.split_once(':') {
        Some((_, rest)) if rest.contains(':') => Err("an IPv6 address stands in brackets"),
        Some((host, port)) => Ok((host, Some(port))),
        None => Ok((authority, None)),
    }
}

/// Returns a URL or an endpoint with `xxxxx` instead of its password, for errors and logs.
///
/// # Examples
///
/// ```
/// assert_eq!(mechi_client::without_password("http://root:secret@10.0.0.1:2379"), "http://root:xxxxx@10.0.0.1:2379");
/// ```
pub fn without_password(url: &str) -> String {
    let scheme_length = url.find("://").map_or(0, |start| start + "://".len());
    let (scheme, rest) = url.split_at(scheme_length);

    // The last `@` ends the password, which may contain one itself.
    if let Some((user_info, host)) = rest.rsplit_once('@')
        && let Some((user, _password)) = user_info.split_once(':')
    {
        return format!("{scheme}{user}:xxxxx@{host}");
    }
    url.to_owned()
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_parsed_in_all_forms() {
        let tcp = |host: &str, port| Address::Tcp(host.to_owned(), port);
        let rows = [
            ("127.0.0.1:2379", tcp("127.0.0.1", 2379), false),
            ("localhost:1", tcp("localhost", 1), false),
            ("http://a.example:2379/", tcp("a.example", 2379), false),
            ("https://a.example:2379", tcp("a.example", 2379), true),
            ("https://a.example", tcp("a.example", 443), true),
            ("HTTPS://a.example:2379/v3", tcp("a.example", 2379), true),
            (":2379", tcp("localhost", 2379), false),
            ("http://[::1]:2379", tcp("::1", 2379), false),
            ("unix:///tmp/a", Address::Unix("/tmp/a".to_owned()), false),
            ("unix:a", Address::Unix("a".to_owned()), false),
            ("unixs:///tmp/a", Address::Unix("/tmp/a".to_owned()), true),
        ];
        for (text, address, is_secure) in rows {
            let read = Endpoint::parse(text).unwrap();
            assert_eq!((&read.address, read.is_secure), (&address, is_secure), "{text}");
        }
        assert_eq!(Endpoint::parse("http://[::1]:2379").unwrap().authority(), "[::1]:2379");
    }

    #[test]
    fn an_invalid_endpoint_is_reported_without_its_password() {
        for (given, shown) in [
            ("http://root:secret@a:1", "http://root:xxxxx@a:1"),
            ("root:sec/ret@x@a:1", "root:xxxxx@a:1"),
            ("http://root@a:1", "http://root@a:1"),
        ] {
            let error = Endpoint::parse(given).unwrap_err().to_string();
            assert!(error.contains(&format!("{shown:?}")) && !error.contains("sec"), "{error}");
        }
        assert_eq!(without_password("http://a:1"), "http://a:1");
    }

    #[test]
    fn an_invalid_endpoint_is_reported_with_its_text() {
        let rows = ["", "a", "a:b", "a:70000", "::1:2379", "[::1", "ftp://a:1", "a:1/path", "http://u@a:1", "unix://"];
        for text in rows {
            let error = Endpoint::parse(text).unwrap_err().to_string();
            assert!(error.contains(&format!("{text:?}")), "{text}: {error}");
        }
    }
}
