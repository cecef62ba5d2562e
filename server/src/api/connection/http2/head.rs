//! Reduces the headers of a request to those that the server reads, in a form that `h2` accepts.
//!
//! `h2` refuses a request with any invalid header, while grpc-go ignores the headers that it does not read. So a gRPC
//! call keeps only its method, path, content type and known metadata. A request for the HTTP routes also keeps its
//! other headers, which must then be valid.
//!
//! The content type distinguishes the two kinds of request, but may be the last header. Until it has been seen, the
//! other headers are set aside.
//!
//! The rewritten block uses neither HPACK's dynamic table nor its Huffman code.

use super::hpack::{Decoder, put_field, put_string};
use crate::config::limits::{FIELDS_BYTES_MAX, FIELDS_EXPANSION_BYTES};
use crate::limits::TOKEN_BYTES_MAX;
use http::{HeaderName, Method};

/// The metadata that the server reads from a gRPC call. Handlers see no other header, and only the first value of each
/// name.
const METADATA: [&[u8]; 9] = [
    b"grpc-timeout",
    b"grpc-encoding",
    b"hasleader",
    b"client-api-version",
    b"token",
    b"authorization",
    b"grpcgateway-accept",
    b"traceparent",
    b"tracestate",
];

/// Headers that `h2` checks, and that neither grpc-go nor the routes read.
const IGNORED: [&[u8]; 7] =
    [b"te", b"content-length", b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"];

/// The pseudo-headers that a request may have.
const PSEUDO: [&[u8]; 5] = [b":method", b":scheme", b":path", b":authority", b":protocol"];

// Whole fields of HPACK's static table, encoded.
const SCHEME_HTTP: u8 = 0x86;
const METHOD_POST: u8 = 0x83;

// Names of the static table, encoded. A value must follow.
const PATH_NAME: u8 = 0x04;
const CONTENT_TYPE_NAME: [u8; 2] = [0x0f, 0x10];

/// The meaning of a header block.
pub(super) enum Head {
    /// A request, with its rewritten header block.
    Request(Vec<u8>),
    /// A block without any pseudo-header.
    Trailers,
    /// An invalid request, with the reason. Its stream must be reset.
    Malformed(String),
}

/// Decodes a client's header block, and rewrites it.
///
/// # Errors
///
/// The block cannot be decoded, so the connection must end.
pub(super) fn read(decoder: &mut Decoder, block: &[u8]) -> Result<Head, &'static str> {
    let mut rewriter = Rewriter::new(block.len());

    // Decoding goes on after a malformed field, because later blocks may refer to the fields that follow it.
    let mut malformed = None;
    decoder.decode(block, |name, value| {
        if malformed.is_none() {
            malformed = rewriter.add(name, value).err();
        }
    })?;

    match malformed {
        Some(why) => Ok(Head::Malformed(why)),
        None => Ok(rewriter.finish().unwrap_or_else(Head::Malformed)),
    }
}

/// Builds the header block for `h2`, field by field. An error of its methods says why the request is malformed.
#[derive(Default)]
struct Rewriter {
    /// The encoded fields that every request keeps.
    block: Vec<u8>,

    /// The remaining fields, encoded. They are kept only if the request is not a gRPC call. They are not checked yet.
    others: Vec<u8>,
    others_bytes_max: usize,
    has_too_many_others: bool,

    /// For each name in [`PSEUDO`], whether it has been seen.
    has_pseudo: [bool; PSEUDO.len()],
    /// For each name in [`METADATA`], whether it has been seen.
    has_metadata: [bool; METADATA.len()],
    /// Whether a regular header, as opposed to a pseudo-header, has been seen.
    has_regular: bool,
    is_grpc: bool,
}

impl Rewriter {
    /// Begins to rewrite a block of `received_bytes`.
    fn new(received_bytes: usize) -> Self {
        let mut block = Vec::with_capacity(256);
        block.push(SCHEME_HTTP);

        // In HPACK, one byte can stand for a field of 4 KiB. This bound keeps a small block from taking much memory.
        let others_bytes_max = FIELDS_BYTES_MAX.min(FIELDS_EXPANSION_BYTES + 2 * received_bytes);
        Self { block, others_bytes_max, ..Self::default() }
    }

    fn add(&mut self, name: &[u8], value: &[u8]) -> Result<(), String> {
        if name.starts_with(b":") {
            return self.add_pseudo(name, value);
        }
        self.has_regular = true;

        let is_grpc_content_type = name == b"content-type" && value.starts_with(b"application/grpc");
        if is_grpc_content_type && !self.is_grpc {
            self.is_grpc = true;
            self.block.extend(CONTENT_TYPE_NAME);
            put_string(&mut self.block, check_value(name, truncated(value))?);
        } else if let Some(position) = METADATA.iter().position(|known| *known == name) {
            // grpc-go treats an empty timeout or compression as absent.
            let is_absent = value.is_empty() && name.starts_with(b"grpc-");
            if !is_absent && !self.has_metadata[position] {
                self.has_metadata[position] = true;
                put_field(&mut self.block, name, check_value(name, truncated(value))?);
            }
        } else if !self.is_grpc && !IGNORED.contains(&name) {
            self.add_other(name, value);
        }
        Ok(())
    }

    fn add_pseudo(&mut self, name: &[u8], value: &[u8]) -> Result<(), String> {
        let refuse = |why: &str| Err(format!("the pseudo-header {} {why}", quoted(name)));

        let Some(position) = PSEUDO.iter().position(|known| *known == name) else { return refuse("is unknown") };
        if self.has_pseudo[position] {
            return refuse("is repeated");
        }
        if self.has_regular {
            return refuse("follows a regular header");
        }
        self.has_pseudo[position] = true;

        match name {
            b":method" if value == b"POST" => self.block.push(METHOD_POST),
            b":method" if Method::from_bytes(value).is_ok() => put_field(&mut self.block, name, value),
            b":path" if value.starts_with(b"/") && value.iter().all(u8::is_ascii_graphic) => {
                self.block.push(PATH_NAME);
                put_string(&mut self.block, value);
            }
            b":method" | b":path" => return refuse("is invalid"),
            // gRPC clients put any text here, so `h2` must not parse it. It is passed to the HTTP routes as the first
            // `host` header instead.
            b":authority" => self.add_other(b"host", value),
            _ => {}
        }
        Ok(())
    }

    /// Sets a field aside, in case the request turns out not to be a gRPC call.
    fn add_other(&mut self, name: &[u8], value: &[u8]) {
        if self.others.len() + name.len() + value.len() > self.others_bytes_max {
            self.has_too_many_others = true;
        }
        if !self.has_too_many_others {
            self.others.reserve(128);
            put_field(&mut self.others, name, value);
        }
    }

    fn finish(mut self) -> Result<Head, String> {
        if !self.has_pseudo.contains(&true) {
            return Ok(Head::Trailers);
        }
        let [has_method, _has_scheme, has_path, ..] = self.has_pseudo;
        if !has_method || !has_path {
            return Err("the request lacks :method or :path".to_owned());
        }

        if !self.is_grpc {
            self.check_others()?;
            self.block.append(&mut self.others);
        }
        Ok(Head::Request(self.block))
    }

    /// Checks the fields that were set aside. If several are invalid, the error names the last.
    fn check_others(&self) -> Result<(), String> {
        if self.has_too_many_others {
            return Err(format!("the headers of the request exceed {} bytes", self.others_bytes_max));
        }

        let mut result = Ok(());
        Decoder::default().decode(&self.others, |name, value| {
            if HeaderName::from_lowercase(name).is_err() {
                result = Err(format!("the header name {} is invalid", quoted(name)));
            } else if let Err(why) = check_value(name, value) {
                result = Err(why);
            }
        })?;
        result
    }
}

/// Truncates a value to bound its memory. It keeps one byte more than the longest valid token, so that an overlong
/// token, timeout or trace header is still recognised as invalid.
fn truncated(value: &[u8]) -> &[u8] {
    &value[..value.len().min(TOKEN_BYTES_MAX + 1)]
}

/// Returns the value, unless it contains a control character. The error omits the value, which may be a secret.
fn check_value<'a>(name: &[u8], value: &'a [u8]) -> Result<&'a [u8], String> {
    if value.iter().any(|byte| byte.is_ascii_control() && *byte != b'\t') {
        return Err(format!("the value of the header {} has a control character", quoted(name)));
    }
    Ok(value)
}

/// The beginning of a header's name, escaped for a log line.
fn quoted(name: &[u8]) -> String {
    format!("\"{}\"", name[..name.len().min(64)].escape_ascii())
}
