//! `ls`: lists one level of keys, as if `/` separated folders.

use super::get::range;
use crate::call::Call;
use crate::exit::{Exit, bad_args};
use crate::output::say;
use crate::session::Session;
use mechi_client::pb::RangeRequest;
use mechi_text::quote::quote;

/// Keys of one request. The next request skips the rest of the last folder, however large it is.
const PAGE_KEYS: i64 = 500;

pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    let folder = match call.args() {
        [] => Vec::new(),
        [folder] if folder.is_empty() || folder.ends_with(b"/") => folder.clone(),
        [folder] => [folder, &b"/"[..]].concat(),
        _ => return Err(bad_args("ls takes one folder")),
    };
    let session = Session::open(call).await?;
    let (key, end) = range(&folder, None, true, false);
    let mut request = RangeRequest {
        key: key.into(),
        range_end: end.into(),
        limit: PAGE_KEYS,
        keys_only: true,
        ..Default::default()
    };
    loop {
        let page = session.done(session.client.get_with(request.clone().into())).await?;
        for key in page.kvs.into_iter().map(|kv| kv.key) {
            if key < request.key {
                continue;
            }
            let slash = key[folder.len()..].iter().position(|byte| *byte == b'/').map(|at| folder.len() + at);
            say!("{}", shown(slash.map_or(&key[..], |at| &key[..=at])));
            // `0` is the character after `/`.
            request.key = slash.map_or([&key[..], b"\0"], |at| [&key[..at], b"0"]).concat().into();
        }
        if !page.more {
            return Ok(());
        }
        if request.revision == 0 {
            request.revision = page.header.unwrap_or_default().revision;
        }
    }
}

/// A name as it is, or quoted if it would not be one line of text.
pub(super) fn shown(name: &[u8]) -> String {
    let text = str::from_utf8(name).ok().filter(|text| !text.contains(char::is_control) && !text.starts_with('"'));
    text.map_or_else(|| quote(name), str::to_owned)
}
