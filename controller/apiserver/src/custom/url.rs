//! URLs as Go reads them. Crates follow the standard of browsers, which repairs a URL, drops a default port, and has no
//! URL that is only a path.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use std::net::Ipv6Addr;

/// An absolute URL, or an absolute path. A part that it lacks is empty.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Url<'a> {
    pub(super) scheme: String,
    pub(super) user: Option<&'a str>,
    /// With its port, and the brackets of an IPv6 address.
    pub(super) host: &'a str,
    pub(super) path: &'a str,
    pub(super) query: &'a str,
}

impl<'a> Url<'a> {
    /// Parses the target of a request, in which `#` is a letter like others.
    pub(super) fn of_request(text: &'a str) -> Option<Self> {
        if text.contains(|at: char| at.is_ascii_control()) {
            return None;
        }
        let (scheme, rest) = text.split_once(':').filter(|(scheme, _)| is_scheme(scheme)).unwrap_or(("", text));
        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let mut url = Self { scheme: scheme.to_ascii_lowercase(), path, query, ..Self::default() };
        if !path.starts_with('/') && text != "*" {
            return (!scheme.is_empty()).then_some(Self { path: "", ..url });
        }
        if let Some(rest) = path.strip_prefix("//").filter(|_| !scheme.is_empty()) {
            let authority;
            (authority, url.path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            (url.user, url.host) =
                authority.rsplit_once('@').map_or((None, authority), |(user, host)| (Some(user), host));
        }
        let is_user = |user: &str| has_only(user, "-._:~!$&'()*+,;=%@") && has_valid_escapes(user);
        (url.user.is_none_or(is_user) && is_host(url.host) && has_valid_escapes(url.path)).then_some(url)
    }

    /// Parses a URL, and drops its fragment.
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let (rest, fragment) = text.split_once('#').unwrap_or((text, ""));
        Self::of_request(text).filter(|_| has_valid_escapes(fragment)).and(Self::of_request(rest))
    }

    pub(super) fn hostname_and_port(&self) -> (&'a str, &'a str) {
        let (name, port) = split_port(self.host);
        (name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name), port)
    }

    /// The path as it was written if that is a valid encoding, and else encoded anew.
    pub(super) fn escaped_path(&self) -> String {
        const UNRESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
        const DELIMITERS: &AsciiSet = &UNRESERVED.remove(b'$').remove(b'&').remove(b'+').remove(b',').remove(b'/');
        const ESCAPED: &AsciiSet = &DELIMITERS.remove(b':').remove(b';').remove(b'=').remove(b'@');
        if has_only(self.path, "-_.~$&+,/:;=@!'()*[]%") {
            return self.path.to_owned();
        }
        percent_encode(&percent_decode_str(self.path).collect::<Vec<u8>>(), ESCAPED).to_string()
    }

    /// The decoded names and values of the query, without malformed ones.
    pub(super) fn parameters(&self) -> impl Iterator<Item = (String, String)> {
        let pairs = self.query.split('&').filter(|pair| !pair.contains(';') && has_valid_escapes(pair));
        pairs.flat_map(|pair| form_urlencoded::parse(pair.as_bytes()).into_owned())
    }
}

fn has_only(text: &str, punctuation: &str) -> bool {
    text.chars().all(|at| at.is_ascii_alphanumeric() || punctuation.contains(at))
}

fn has_valid_escapes(text: &str) -> bool {
    text.split('%')
        .skip(1)
        .all(|rest| rest.as_bytes().get(..2).is_some_and(|two| two.iter().all(u8::is_ascii_hexdigit)))
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|at: char| at.is_ascii_alphabetic()) && has_only(text, "+-.")
}

fn split_port(host: &str) -> (&str, &str) {
    host.rsplit_once(':').filter(|(_, port)| port.bytes().all(|at| at.is_ascii_digit())).unwrap_or((host, ""))
}

fn is_host(host: &str) -> bool {
    let (name, _) = split_port(host);
    if let Some(inner) = name.strip_prefix('[') {
        let address = inner.strip_suffix(']').and_then(|inner| inner.split("%25").next());
        return address.is_some_and(|address| address.parse::<Ipv6Addr>().is_ok());
    }
    // Only bytes beyond ASCII may be escaped.
    let is_escape = |rest: &str| rest.starts_with("25") || !rest.starts_with(|at: char| at.is_digit(8));
    let is_letter = |at: char| !at.is_ascii() || at.is_ascii_alphanumeric() || "-_.~!$&'()*+,;=:]<>\"%".contains(at);
    (name.len() < host.len() || !host.contains(':'))
        && name.chars().all(is_letter)
        && has_valid_escapes(name)
        && name.split('%').skip(1).all(is_escape)
}
