//! Lists objects in pages.
//!
//! All pages of a list are read at one revision. The server keeps no state between them: the `continue` token holds
//! that revision and the key at which the next page begins.
//!
//! The store cannot evaluate a selector, so the server reads batches of keys and filters them until the page is full.
//! A selector that fixes the namespace or the name narrows the keys that are read.

use super::ApiServer;
use super::call::Call;
use super::selector::Selector;
use super::storage::{LATEST, after, check_list_size};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use mechi_model::json::Json;
use mechi_model::keys::prefix_end;
use mechi_model::kv::{KeyValue, Page, Range, Revision};
use mechi_model::rules::schema;
use mechi_model::rules::status::{Result, Status};
use serde_json::{Value, json};

/// A page of a list.
pub(crate) struct List {
    pub(crate) objects: Vec<Value>,
    pub(crate) revision: Revision,
    /// The key at which the next page begins.
    pub(crate) next: Option<Vec<u8>>,
    /// The number of objects on further pages. `None` if there are none, or if a selector makes it unknown.
    remaining: Option<usize>,
}

impl List {
    pub(crate) fn metadata(&self) -> Value {
        let mut metadata = json!({"resourceVersion": self.revision.to_string()});
        if let Some(next) = &self.next {
            metadata.set("continue", encode_token(self.revision, next));
        }
        metadata.set("remainingItemCount", self.remaining);
        metadata
    }
}

/// The keys that one step of a list has read.
struct Batch {
    items: Vec<KeyValue>,
    revision: Revision,
    /// The key at which the next batch begins.
    next: Option<Vec<u8>>,
}

impl Batch {
    fn new(page: Page, next: Option<Vec<u8>>) -> Self {
        Self { items: page.items, revision: page.revision, next }
    }
}

impl ApiServer {
    /// Reads the page that a call asks for.
    pub(crate) async fn list(&self, call: &Call) -> Result<List> {
        let is_exact = call.query.get("resourceVersionMatch") == "Exact";
        let (revision, from) = match call.query.get("continue") {
            "" if is_exact => (call.query.number("resourceVersion")?, None),
            "" => (LATEST, None),
            token => {
                let (revision, from) = decode_token(token)?;
                (revision, Some(from))
            }
        };

        let limit = match call.query.number("limit")? as usize {
            0 => usize::MAX,
            limit => limit,
        };
        self.page(call, revision, from, limit).await
    }

    /// Reads up to `limit` selected objects, starting at the key `from`.
    pub(crate) async fn page(
        &self,
        call: &Call,
        revision: Revision,
        from: Option<Vec<u8>>,
        limit: usize,
    ) -> Result<List> {
        let selector = Selector::of(call)?;
        let namespace = listed_namespace(call, &selector);
        let is_across_namespaces = call.resource.is_namespaced && namespace.is_empty();
        let prefix = call.resource.prefix(namespace);

        // `from` comes from the client's token. A forged token must not give access to other resources or namespaces.
        let from = from.unwrap_or_else(|| prefix.clone().into_bytes());
        if !from.starts_with(prefix.as_bytes()) {
            return Err(invalid_token());
        }

        let mut list = List { objects: Vec::new(), revision, next: Some(from), remaining: None };
        let mut bytes = 0;
        while let Some(from) = list.next.take() {
            let mut batch = match selector.required("metadata.name") {
                Some(name) if is_across_namespaces => {
                    self.named_in_next_namespace(&prefix, from, name, list.revision).await?
                }
                Some(name) => self.named_in_prefix(&prefix, name, list.revision).await?,
                None => self.next_batch(&prefix, from, list.revision).await?,
            };
            list.revision = batch.revision;

            batch.items.retain(|item| selector.may_match(item));
            let objects = self.decode_all(&call.resource, &batch.items).await?;
            for (item, object) in batch.items.iter().zip(objects) {
                if !selector.matches(&object) {
                    continue;
                }
                if list.objects.len() == limit {
                    list.next = Some(item.key.to_vec());
                    if selector.is_empty() {
                        list.remaining = Some(self.count_from(&prefix, item, list.revision).await?);
                    }
                    return Ok(list);
                }
                bytes += schema::size(&object);
                list.objects.push(object);
            }
            check_list_size(&call.resource.plural, bytes)?;
            list.next = batch.next;

            // Reads of an in-memory store never suspend, so without this a long list would starve other tasks.
            tokio::task::yield_now().await;
        }
        Ok(list)
    }

    /// Reads the next keys of a prefix.
    async fn next_batch(&self, prefix: &str, from: Vec<u8>, revision: Revision) -> Result<Batch> {
        let page = self.read_page(prefix, from, revision).await?;
        let next = if page.more { page.items.last().map(|last| after(&last.key)) } else { None };
        Ok(Batch::new(page, next))
    }

    /// Reads the one key of a prefix that can hold an object of this name.
    async fn named_in_prefix(&self, prefix: &str, name: &str, revision: Revision) -> Result<Batch> {
        let page = self.read_one(format!("{prefix}{name}").as_bytes(), revision).await?;
        Ok(Batch::new(page, None))
    }

    /// Finds the first namespace with a key at or after `from`, and reads the object called `name` in it. The next
    /// batch starts after that namespace.
    async fn named_in_next_namespace(
        &self,
        prefix: &str,
        from: Vec<u8>,
        name: &str,
        revision: Revision,
    ) -> Result<Batch> {
        let range = Range { key: from.into(), end: prefix_end(prefix).into(), limit: 1, revision };
        let first = self.read_range(range).await?;
        let Some(item) = first.items.first() else { return Ok(Batch::new(first, None)) };

        let Some(namespace_length) = item.key[prefix.len()..].iter().position(|byte| *byte == b'/') else {
            // This key is in no namespace, so the list skips it.
            return Ok(Batch { items: Vec::new(), revision: first.revision, next: Some(after(&item.key)) });
        };
        let namespace_key = &item.key[..prefix.len() + namespace_length];
        let page = self.read_one(&[namespace_key, b"/", name.as_bytes()].concat(), first.revision).await?;

        // `0` follows `/` in ASCII, so this key sorts directly after all keys of the namespace.
        let next = [namespace_key, b"0"].concat();
        Ok(Batch::new(page, Some(next)))
    }

    /// Counts the keys of a prefix from `first` on.
    async fn count_from(&self, prefix: &str, first: &KeyValue, revision: Revision) -> Result<usize> {
        let range = Range { key: first.key.clone(), end: prefix_end(prefix).into(), limit: 0, revision };
        Ok(self.kv.count_keys(range).await?)
    }

    /// Deletes the selected objects one at a time, and returns them. Tolerates objects that are deleted concurrently.
    pub(crate) async fn delete_collection(&self, call: &Call, options: &Value) -> Result<List> {
        let list = self.page(call, LATEST, None, usize::MAX).await?;

        for object in &list.objects {
            let deletion =
                Call { namespace: object.namespace().to_owned(), name: object.name().to_owned(), ..call.clone() };
            if let Err(status) = self.delete(&deletion, options).await
                && status.code != 404
            {
                return Err(status);
            }
        }
        Ok(list)
    }
}

/// Returns the namespace to which the URL or the field selector restricts a list, or `""` for all namespaces.
fn listed_namespace<'a>(call: &'a Call, selector: &'a Selector) -> &'a str {
    if !call.namespace.is_empty() {
        return &call.namespace;
    }
    selector.required("metadata.namespace").filter(|name| !name.contains('/')).unwrap_or_default()
}

fn encode_token(revision: Revision, next_key: &[u8]) -> String {
    BASE64_URL_SAFE_NO_PAD.encode([&revision.to_be_bytes()[..], next_key].concat())
}

/// Returns the revision and the next key in a `continue` token.
fn decode_token(token: &str) -> Result<(Revision, Vec<u8>)> {
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(token).unwrap_or_default();
    let (revision, next_key) = bytes.split_first_chunk().ok_or_else(invalid_token)?;
    Ok((Revision::from_be_bytes(*revision), next_key.to_vec()))
}

fn invalid_token() -> Status {
    Status::bad_request("the continue token is not one of this list")
}
