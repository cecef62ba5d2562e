//! `du`: keys and bytes of each folder below a prefix.

use super::{hex, number, quota, wants_json, why_unanswered};
use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::limits::{DU_DEPTH_MAX, DU_QUOTA_FOLDERS_MAX, DU_ROWS_MAX};
use crate::output::{complain, say};
use crate::printers::humanize;
use crate::quoting::shown;
use crate::session::Session;
use bytes::Bytes;
use mechi_client::Client;
use mechi_client::proto::mechi::v1::{Space, SpaceRequest, inspect_request::Topic};
use serde_json::{Value, json};

/// A key, or a folder with its largest subfolders and keys.
pub(super) struct Tree {
    pub(super) space: Space,
    pub(super) children: Vec<Tree>,
}

/// The space below a prefix at one revision.
pub(super) struct Measured {
    pub(super) tree: Tree,
    pub(super) revision: i64,
    /// Whether keys that the user may not read were left out.
    pub(super) is_partial: bool,
}

pub(crate) async fn run(call: &mut Call) -> Result<(), Exit> {
    let prefix = match call.args() {
        [] => Bytes::new(),
        [prefix] => prefix.clone().into(),
        _ => return Err(bad_args("du takes one prefix")),
    };
    let depth = number(call, "depth", 0, DU_DEPTH_MAX)?;
    let limit = number(call, "limit", 1, DU_ROWS_MAX)?;

    let session = Session::open(call).await?;
    let is_json = wants_json(call)?;
    let failed = |why: String| Exit::new(ERROR, why);

    let request = SpaceRequest { prefix: prefix.clone(), depth, limit };
    let measured = measure(&session.client, request).await.map_err(failed)?;
    let rules = quota::below(&session.client, &prefix, DU_QUOTA_FOLDERS_MAX).await.map_err(failed)?;

    if is_json {
        let mut json = measured.json();
        if !rules.is_empty() {
            json["quotas"] = quota::json(&rules);
        }
        say!("{json}");
        return Ok(());
    }

    say!("{:>9} {:>7} {:>7}  PREFIX", "KEYS", "LIVE", "HISTORY");
    measured.tree.print(0);
    if !rules.is_empty() {
        say!("");
        quota::print(&rules);
    }
    if measured.is_partial {
        complain("Only the keys that this user may read are counted.");
    }
    Ok(())
}

pub(super) async fn measure(client: &Client, request: SpaceRequest) -> Result<Measured, String> {
    let response = client.inspect(Topic::Space(request)).await;
    let response = response.map_err(|error| why_unanswered("the space of its keys", &error))?;
    let space = response.space.unwrap_or_default();

    let mut tree = Tree { space: space.total.unwrap_or_default(), children: Vec::new() };
    for row in space.rows {
        tree.insert(row);
    }
    Ok(Measured { tree, revision: response.header.unwrap_or_default().revision, is_partial: space.is_partial })
}

impl Measured {
    pub(super) fn json(&self) -> Value {
        let mut json = self.tree.json();
        json["revision"] = self.revision.into();
        json["partial"] = self.is_partial.into();
        json
    }
}

impl Tree {
    /// Adds a row below the folder that contains it. The server lists a folder before its content.
    fn insert(&mut self, space: Space) {
        match self.children.iter_mut().find(|child| !child.space.is_key && space.name.starts_with(&child.space.name)) {
            Some(folder) => folder.insert(space),
            None => self.children.push(Self { space, children: Vec::new() }),
        }
    }

    /// The part of this folder's space that its listed children do not account for. `None` if no children are listed,
    /// or if they account for all bytes.
    pub(super) fn others(&self) -> Option<Space> {
        if self.children.is_empty() {
            return None;
        }

        let mut rest = self.space.clone();
        for child in &self.children {
            rest.keys = rest.keys.saturating_sub(child.space.keys);
            rest.live_bytes = rest.live_bytes.saturating_sub(child.space.live_bytes);
            rest.history_bytes = rest.history_bytes.saturating_sub(child.space.history_bytes);
        }
        (rest.live_bytes > 0 || rest.history_bytes > 0).then_some(rest)
    }

    fn print(&self, level: usize) {
        let name = if self.space.name.is_empty() { "(all keys)".to_owned() } else { shown(&self.space.name) };
        print_line(&self.space, level, &name);

        for child in &self.children {
            child.print(level + 1);
        }
        if let Some(others) = self.others() {
            print_line(&others, level + 1, "(others)");
        }
    }

    fn json(&self) -> Value {
        let mut json = sizes_json(&self.space);
        json["name"] = shown(&self.space.name).into();
        json["hex"] = hex(&self.space.name).into();
        json["is_key"] = self.space.is_key.into();
        json["children"] = self.children.iter().map(Self::json).collect();
        json["others"] = self.others().as_ref().map(sizes_json).into();
        json
    }
}

fn print_line(space: &Space, level: usize, name: &str) {
    let live = humanize::bytes(space.live_bytes);
    let history = humanize::bytes(space.history_bytes);
    say!("{:>9} {live:>7} {history:>7}  {}{name}", space.keys, "  ".repeat(level));
}

fn sizes_json(space: &Space) -> Value {
    json!({ "keys": space.keys, "live_bytes": space.live_bytes, "history_bytes": space.history_bytes })
}
