//! Parses URLs as Go's `net/url` does. Rust's URL crates follow the WHATWG standard instead: they repair malformed
//! URLs, drop default ports, and reject a URL that is only a path.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use std::net::Ipv6Addr;

/// An absolute URL, or an absolute path. A part that it lacks is empty.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Url<'a> {
    pub(super) scheme: String,
    pub(super) user: Option<&'a str>,
    /// The host, including the port and the brackets around an IPv6 address.
    pub(super) host: &'a str,
    pub(super) path: &'a str,
    pub(super) query: &'a str,
}

impl<'a> Url<'a> {
    /// Parses the target of an HTTP request. A target has no fragment, so `#` is an ordinary character.
    pub(super) fn of_request(text: &'a str) -> Option<Self> {
        if text.contains(|character: char| character.is_ascii_control()) {
            return None;
        }

        let (scheme, rest) = text.split_once(':').filter(|(scheme, _)| is_scheme(scheme)).unwrap_or(("", text));
        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let has_scheme = !scheme.is_empty();
        let mut url = Self { scheme: scheme.to_ascii_lowercase(), path, query, ..Self::default() };

        // A URL such as `mailto:name` has no path. Without a scheme, such a text is a relative path, which is invalid.
        if !path.starts_with('/') && text != "*" {
            url.path = "";
            return has_scheme.then_some(url);
        }

        if has_scheme && let Some(after_slashes) = path.strip_prefix("//") {
            let (authority, own_path) = after_slashes.split_at(after_slashes.find('/').unwrap_or(after_slashes.len()));
            url.path = own_path;
            url.host = authority;
            if let Some((user, host)) = authority.rsplit_once('@') {
                url.user = Some(user);
                url.host = host;
            }
        }

        let is_valid = url.user.is_none_or(is_user) && is_host(url.host) && has_valid_escapes(url.path);
        is_valid.then_some(url)
    }

    /// Parses a URL, and drops its fragment. The URL must be valid both with and without the fragment.
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let (without_fragment, fragment) = text.split_once('#').unwrap_or((text, ""));
        if Self::of_request(text).is_none() || !has_valid_escapes(fragment) {
            return None;
        }
        Self::of_request(without_fragment)
    }

    pub(super) fn hostname_and_port(&self) -> (&'a str, &'a str) {
        let (name, port) = split_port(self.host);
        (name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name), port)
    }

    /// Returns the path as written if it is validly encoded, and re-encodes it otherwise.
    pub(super) fn escaped_path(&self) -> String {
        // An `AsciiSet` lists the characters to escape, so each `remove` exempts one character.
        const ALL_BUT_UNRESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
        const ALL_BUT_DELIMITERS: &AsciiSet =
            &ALL_BUT_UNRESERVED.remove(b'$').remove(b'&').remove(b'+').remove(b',').remove(b'/');
        const ESCAPED: &AsciiSet = &ALL_BUT_DELIMITERS.remove(b':').remove(b';').remove(b'=').remove(b'@');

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

/// Whether a text has only ASCII letters, digits and this punctuation.
fn has_only(text: &str, punctuation: &str) -> bool {
    text.chars().all(|character| character.is_ascii_alphanumeric() || punctuation.contains(character))
}

/// Whether two hexadecimal digits follow every `%`.
fn has_valid_escapes(text: &str) -> bool {
    text.split('%').skip(1).all(|after_percent| match after_percent.as_bytes() {
        [first, second, ..] => first.is_ascii_hexdigit() && second.is_ascii_hexdigit(),
        _ => false,
    })
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|character: char| character.is_ascii_alphabetic()) && has_only(text, "+-.")
}

fn is_user(text: &str) -> bool {
    has_only(text, "-._:~!$&'()*+,;=%@") && has_valid_escapes(text)
}

fn split_port(host: &str) -> (&str, &str) {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => (name, port),
        _ => (host, ""),
    }
}

fn is_host(host: &str) -> bool {
    let (name, _) = split_port(host);
    if let Some(bracketed) = name.strip_prefix('[') {
        // A zone may follow the address, after an escaped `%`.
        let address = bracketed.strip_suffix(']').and_then(|inner| inner.split("%25").next());
        return address.is_some_and(|address| address.parse::<Ipv6Addr>().is_ok());
    }

    let has_invalid_port = host.contains(':') && name.len() == host.len();
    if has_invalid_port || !name.chars().all(is_host_character) || !has_valid_escapes(name) {
        return false;
    }

    // Only `%` itself and bytes beyond ASCII may be escaped. The escape of an ASCII byte begins with 0 to 7.
    name.split('%')
        .skip(1)
        .all(|escape| escape.starts_with("25") || !escape.starts_with(|first: char| first.is_digit(8)))
}

fn is_host_character(character: char) -> bool {
    !character.is_ascii() || character.is_ascii_alphanumeric() || "-_.~!$&'()*+,;=:]<>\"%".contains(character)
}
