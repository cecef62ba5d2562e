//! `ls`: lists one level of keys, as if `/` separated folders.

use super::get::range;
use crate::call::Call;
use crate::exit::{Exit, bad_args};
use crate::output::say;
use crate::quoting::shown;
use crate::session::Session;
use bytes::Bytes;
use mechi_client::pb::RangeRequest;
use mechi_client::{Client, Error};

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
    let mut level = Level::new(&folder, b"");
    while let Some(names) = session.done(level.next_page(&session.client)).await? {
        names.iter().for_each(|name| say!("{}", shown(name)));
    }
    Ok(())
}

/// The keys and folders of one level, at one revision.
pub(super) struct Level {
    folder_bytes: usize,
    request: RangeRequest,
    is_done: bool,
}

impl Level {
    /// Begins at the name `from`, or at the first one if that is later.
    pub(super) fn new(folder: &[u8], from: &[u8]) -> Self {
        let (key, end) = range(folder, None, true, false);
        let (key, range_end) = (key.max(from.to_vec()).into(), end.into());
        let request = RangeRequest { key, range_end, limit: PAGE_KEYS, keys_only: true, ..Default::default() };
        Self { folder_bytes: folder.len(), request, is_done: false }
    }

    /// Reads what the member has, which needs no quorum.
    pub(super) fn serializable(mut self, is_serializable: bool) -> Self {
        self.request.serializable = is_serializable;
        self
    }

    /// The revision of the first page; 0 before it.
    pub(super) fn revision(&self) -> i64 {
        self.request.revision
    }

    /// The next whole names; `None` after the last.
    pub(super) async fn next_page(&mut self, client: &Client) -> Result<Option<Vec<Bytes>>, Error> {
        if self.is_done {
            return Ok(None);
        }
        let (page, mut names) = (client.get_with(self.request.clone().into()).await?, Vec::new());
        for key in page.kvs.into_iter().map(|kv| kv.key) {
            if key < self.request.key {
                continue;
            }
            let slash = key[self.folder_bytes..].iter().position(|byte| *byte == b'/').map(|at| self.folder_bytes + at);
            // `0` is the character after `/`.
            self.request.key = slash.map_or([&key[..], b"\0"], |at| [&key[..at], b"0"]).concat().into();
            names.push(key.slice(..slash.map_or(key.len(), |at| at + 1)));
        }
        self.is_done = !page.more;
        if self.request.revision == 0 {
            self.request.revision = page.header.unwrap_or_default().revision;
        }
        Ok(Some(names))
    }
}
