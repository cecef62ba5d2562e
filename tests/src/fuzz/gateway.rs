//! Bodies of the JSON gateway, in pieces as they arrive.

use super::parts::{join, split};
use bytes::Bytes;
use mechi_server::api::http::gateway::{Splitter, from_protobuf, requests, to_protobuf};
use std::sync::LazyLock;

/// The pieces of one body that are read.
const PIECES: usize = 16;

/// Cuts a body into requests and translates them. The flags choose the method, and the parts are the pieces.
///
/// - Panics: the requests depend on the pieces, a byte is lost, or a request changes on its way to JSON and back.
pub fn gateway(input: &[u8]) {
    static KINDS: LazyLock<Vec<prost_reflect::MessageDescriptor>> = LazyLock::new(requests);
    let input = split(input, PIECES);
    let (kind, body) = (&KINDS[usize::from(input.flags) % KINDS.len()], input.parts.concat());
    let texts = objects(&input.parts);
    assert_eq!(texts, objects(&[&body]), "the pieces matter");
    let visible = |text: &[u8]| text.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect::<Vec<_>>();
    assert_eq!(visible(&texts.concat()), visible(&body), "a part of the body is lost");
    for text in texts {
        let Ok(message) = to_protobuf(kind.clone(), text) else { continue };
        let json = match from_protobuf(kind.clone(), message) {
            Ok(json) => json,
            Err(status) if status.message().contains("recursion limit") => continue,
            Err(status) => panic!("the translation is no {}: {status}", kind.name()),
        };
        let again = to_protobuf(kind.clone(), json.clone().into()).and_then(|again| from_protobuf(kind.clone(), again));
        assert_eq!(again.ok(), Some(json));
    }
}

fn objects(pieces: &[&[u8]]) -> Vec<Bytes> {
    let (mut splitter, mut objects) = (Splitter::default(), Vec::new());
    for piece in pieces {
        splitter.push(piece);
        objects.extend(std::iter::from_fn(|| splitter.next_object()));
    }
    objects.extend(splitter.into_rest());
    objects
}

/// The generated inputs of the corpus.
pub(super) fn inputs() -> Vec<(String, Vec<u8>)> {
    let bodies = [
        ("RangeRequest", r#"{"key":"YQ==","rangeEnd":"-_8","limit":"1e1","sort_order":"DESCEND","sort_target":2.0}"#),
        (
            "PutRequest",
            "\u{feff}{\"key\":\"YWJj\\nZA==\\n\",\"lease\":-7.5e3,\"prev_kv\":true,\"other\":[{\"a\":\"}\"}]}",
        ),
        (
            "TxnRequest",
            r#"{"compare":[{"key":"YQ==","version":0,"value":null}],"failure":[{"request_txn":{"success":[{}]}}]}"#,
        ),
        ("WatchRequest", r#"{"create_request":{"key":"YQ==","filters":["NOPUT",1]}} {"progress_request":{}}{"can"#),
        ("MemberUpdateRequest", r#"{"ID":"18446744073709551615","peerURLs":["http://a:1","\u00e4\"\\"]}"#),
        ("AuthRoleGrantPermissionRequest", r#"{"name":"a","perm":{"permType":"READWRITE","key":"AA"}}"#),
    ];
    let input = |(name, body): (&str, &str)| {
        let kind = requests().iter().position(|kind| kind.name() == name).expect("the gateway has this request");
        (name.to_owned(), join(kind as u8, body.as_bytes().chunks(60)))
    };
    bodies.map(input).into()
}
