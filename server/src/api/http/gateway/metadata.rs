//! Makes the metadata of a gRPC call from the headers of an HTTP request.
//!
//! A browser cannot set the headers of a WebSocket. So, as in etcd, a WebSocket's token may also come as a subprotocol
//! or in a cookie.

use http::{HeaderMap, HeaderValue, header};

/// The WebSocket subprotocol that announces a token. A browser offers the token itself as a second subprotocol.
pub(super) const BEARER: &str = "Bearer";

/// The HTTP headers that are forwarded, each with its gRPC metadata key. If two headers map to the same key, the later
/// entry wins.
const FORWARDED: [(&str, &str); 5] = [
    ("authorization", "authorization"),
    ("grpc-timeout", "grpc-timeout"),
    ("grpc-metadata-token", "token"),
    ("grpc-metadata-authorization", "authorization"),
    ("grpc-metadata-hasleader", "hasleader"),
];

/// The metadata for a request with these headers.
pub(super) fn from_headers(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();

    if let Some(token) = token_in_subprotocols(headers).or_else(|| token_in_cookie(headers))
        && let Ok(token) = HeaderValue::from_bytes(token.trim().as_bytes())
    {
        metadata.insert(header::AUTHORIZATION, token);
    }

    for (http_name, grpc_name) in FORWARDED {
        if let Some(value) = headers.get(http_name) {
            metadata.insert(grpc_name, value.clone());
        }
    }
    metadata
}

/// The token in `Sec-WebSocket-Protocol: Bearer, TOKEN`.
fn token_in_subprotocols(headers: &HeaderMap) -> Option<&str> {
    let subprotocols = headers.get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    subprotocols.strip_prefix(BEARER)?.strip_prefix(',')
}

/// The value of the cookie `token`, which only a WebSocket may use.
fn token_in_cookie(headers: &HeaderMap) -> Option<&str> {
    let is_websocket = headers.contains_key(header::SEC_WEBSOCKET_KEY);
    if !is_websocket {
        return None;
    }

    let cookies = headers.get(header::COOKIE)?.to_str().ok()?;
    cookies.split(';').find_map(|cookie| cookie.trim().strip_prefix("token="))
}
