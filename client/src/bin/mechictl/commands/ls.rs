//! `ls`: lists one level of keys, as if `/` separated folders.

use super::get::Extent;
use crate::call::Call;
use crate::exit::{Exit, bad_args};
use crate::output::say;
use crate::quoting::shown;
use crate::session::Session;
use bytes::Bytes;
use mechi_client::pb::RangeRequest;
use mechi_client::{Client, Error};

/// The number of keys per request. If a page ends inside a subfolder, the next request skips the rest of that
/// subfolder.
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
    while let Some(names) = session.ask_or_exit(level.next_page(&session.client)).await? {
        for name in names {
            say!("{}", shown(&name));
        }
    }
    Ok(())
}

/// A paged listing of the keys and subfolders directly inside one folder, at one revision.
pub(super) struct Level {
    folder_length: usize,
    /// The request for the next page.
    request: RangeRequest,
    is_done: bool,
}

impl Level {
    /// Lists `folder`, skipping the keys that sort before `from`.
    pub(super) fn new(folder: &[u8], from: &[u8]) -> Self {
        let keys = Extent::Prefix.keys(folder);
        let key = keys.key.max(Bytes::copy_from_slice(from));
        let request =
            RangeRequest { key, range_end: keys.end, limit: PAGE_KEYS, keys_only: true, ..Default::default() };
        Self { folder_length: folder.len(), request, is_done: false }
    }

    /// Chooses whether to read the member's local state, which needs no quorum.
    pub(super) fn serializable(mut self, is_serializable: bool) -> Self {
        self.request.serializable = is_serializable;
        self
    }

    /// The revision of the listing; 0 until the first page has been read.
    pub(super) fn revision(&self) -> i64 {
        self.request.revision
    }

    /// Returns the next page of keys and subfolders, each with its full path; `None` after the last page.
    pub(super) async fn next_page(&mut self, client: &Client) -> Result<Option<Vec<Bytes>>, Error> {
        if self.is_done {
            return Ok(None);
        }

        let page = client.get_with(self.request.clone().into()).await?;
        self.is_done = !page.more;
        if self.request.revision == 0 {
            self.request.revision = page.header.unwrap_or_default().revision;
        }

        let mut names = Vec::new();
        for key in page.kvs.into_iter().map(|kv| kv.key) {
            let is_in_listed_folder = key < self.request.key;
            if is_in_listed_folder {
                continue;
            }

            if let Some(offset) = key[self.folder_length..].iter().position(|byte| *byte == b'/') {
                // The key is in a subfolder. Skip the rest of `subfolder/` by continuing at `subfolder0`, since `0` is
                // the character after `/`.
                let slash = self.folder_length + offset;
                self.request.key = [&key[..slash], b"0"].concat().into();
                names.push(key.slice(..=slash));
            } else {
                self.request.key = [&key[..], b"\0"].concat().into();
                names.push(key);
            }
        }
        Ok(Some(names))
    }
}
