//! Reads objects from the store and writes them to it. The server keeps no cache, so every read is linearizable.

use super::ApiServer;
use super::call::Call;
use super::limits::LIST_BYTES_MAX;
use mechi_model::identity;
use mechi_model::json::Json;
use mechi_model::keys::{BY_USER, prefix_end};
use mechi_model::kv::{KeyValue, Outcome, Page, Range, Revision, Txn};
use mechi_model::limits::API_PAGE;
use mechi_model::rules::complete_stored;
use mechi_model::rules::resources::Resource;
use mechi_model::rules::schema::{Schema, decode, growth};
use mechi_model::rules::status::{Result, Status};
use mechi_model::rules::write::{Change, Stored};
use serde_json::Value;
use std::sync::atomic::Ordering::Relaxed;

/// The revision to pass to a read in order to get the store's current state.
pub(crate) const LATEST: Revision = 0;

/// A write of one of these kinds also rewrites the key [`BY_USER`]. That tells the auditor, which checks the
/// controllers' safety rules, that the change came from a user and not from a controller.
const AUDITED_KINDS: [&str; 6] =
    ["Pod", "ReplicaSet", "Job", "PersistentVolumeClaim", "Namespace", "CustomResourceDefinition"];

impl ApiServer {
    /// Reads a range. If the range names a revision, the page reports that revision instead of the store's latest.
    pub(crate) async fn read_range(&self, range: Range) -> Result<Page> {
        let requested = range.revision;
        let mut page = self.kv.read(range).await?;
        if requested != LATEST {
            page.revision = requested;
        }
        Ok(page)
    }

    /// Reads a single key at a revision, and returns it as a page.
    pub(crate) async fn read_one(&self, key: &[u8], revision: Revision) -> Result<Page> {
        self.read_range(Range { key: key.to_vec().into(), end: after(key).into(), limit: 1, revision }).await
    }

    pub(crate) async fn read_key(&self, key: &str, revision: Revision) -> Result<Option<KeyValue>> {
        Ok(self.read_one(key.as_bytes(), revision).await?.items.pop())
    }

    /// Returns the store's latest revision. Every read reports it, so the choice of key is arbitrary.
    pub(crate) async fn revision(&self) -> Result<Revision> {
        Ok(self.read_one(BY_USER.as_bytes(), LATEST).await?.revision)
    }

    /// Reads the next keys of a prefix, beginning with `from`. The page has the revision that was read.
    pub(crate) async fn read_page(&self, prefix: &str, from: Vec<u8>, revision: Revision) -> Result<Page> {
        self.read_range(Range { key: from.into(), end: prefix_end(prefix).into(), limit: API_PAGE, revision }).await
    }

    /// Reads all keys of a prefix at one revision, and returns that revision, too.
    pub(crate) async fn read_prefix_at(&self, prefix: &str) -> Result<(Vec<KeyValue>, Revision)> {
        let mut all = self.read_page(prefix, prefix.into(), LATEST).await?;
        while all.more
            && let Some(last) = all.items.last()
        {
            check_list_size(prefix, all.items.iter().map(|item| item.value.len()).sum())?;

            let page = self.read_page(prefix, after(&last.key), all.revision).await?;
            all.more = page.more;
            all.items.extend(page.items);
        }
        Ok((all.items, all.revision))
    }

    pub(crate) async fn read_prefix(&self, prefix: &str) -> Result<Vec<KeyValue>> {
        let (items, _) = self.read_prefix_at(prefix).await?;
        Ok(items)
    }

    /// Reads an object, if it exists.
    pub(crate) async fn read(&self, resource: &Resource, namespace: &str, name: &str) -> Result<Option<Stored>> {
        let Some(item) = self.read_key(&resource.key(namespace, name), LATEST).await? else { return Ok(None) };

        let object = self.decode(resource, &item).await?;
        Ok(Some(Stored { object, modified: item.modified, lease: item.lease }))
    }

    /// Reads the object of a call.
    ///
    /// # Errors
    ///
    /// Fails with 404 if the object does not exist.
    pub(crate) async fn get(&self, call: &Call) -> Result<Stored> {
        let found = self.read(&call.resource, &call.namespace, &call.name).await?;
        found.ok_or_else(|| Status::not_found(&call.resource, &call.name))
    }

    /// Reads all objects of a resource in a namespace, or in all if `namespace` is empty.
    pub(crate) async fn read_all(&self, resource: &Resource, namespace: &str) -> Result<Vec<Value>> {
        let items = self.read_prefix(&resource.prefix(namespace)).await?;
        self.decode_all(resource, &items).await
    }

    pub(crate) async fn decode(&self, resource: &Resource, item: &KeyValue) -> Result<Value> {
        Ok(self.decode_all(resource, std::slice::from_ref(item)).await?.remove(0))
    }

    /// Turns stored values into objects of the resource's version, with defaults and a resource version.
    pub(crate) async fn decode_all(&self, resource: &Resource, items: &[KeyValue]) -> Result<Vec<Value>> {
        let mut objects = items.iter().map(parse_object).collect::<Result<Vec<Value>>>()?;
        self.convert_stored(resource, &mut objects).await?;

        for (object, item) in objects.iter_mut().zip(items) {
            object.set("metadata.resourceVersion", item.modified.to_string());
            // The built-in controllers store events without a uid.
            if !object.has("metadata.uid") {
                object.set("metadata.uid", identity::assumed(&item.key, item.created));
            }
        }
        Ok(objects)
    }

    /// Converts stored objects to the resource's version. Defaults are applied both before and after the conversion.
    async fn convert_stored(&self, resource: &Resource, objects: &mut [Value]) -> Result<()> {
        let api_version = resource.api_version();

        // The schema of a custom resource may have changed since an object was stored. So each object is pruned again,
        // and the bytes that the schema's defaults add are bounded.
        let mut added_bytes = 0;
        let mut fit_to_schema = |schema: Schema<'_>, object: &mut Value| {
            decode::prune_custom(schema, object).map_err(Status::internal)?;
            added_bytes += growth::check(schema, object).map_err(Status::too_large)?;
            check_list_size(&resource.plural, added_bytes)
        };

        for object in objects.iter_mut() {
            if object["apiVersion"] != api_version
                && let Some(schema) = resource.custom_schema(object.text("apiVersion"))
            {
                fit_to_schema(schema, object)?;
                decode::complete(schema, object);
            }
        }

        self.convert(resource, objects, &api_version).await?;

        for object in objects {
            if resource.custom.is_some() {
                fit_to_schema(resource.schema(), object)?;
            }
            complete_stored(resource, object);
        }
        Ok(())
    }

    /// Returns a written object as a read would return it: converted to the stored version, and back.
    pub(crate) async fn as_read(&self, resource: &Resource, mut object: Value) -> Result<Value> {
        let stored_version = resource.stored_version();
        if stored_version != resource.api_version() {
            self.convert(resource, std::slice::from_mut(&mut object), &stored_version).await?;
            self.convert_stored(resource, std::slice::from_mut(&mut object)).await?;
        }
        Ok(object)
    }

    /// Commits a change together with its side effects, and gives the object its new resource version. Returns whether
    /// the guards held. A dry run makes the same checks, and writes nothing.
    ///
    /// # Errors
    ///
    /// Fails if the object is too large. After an error of the store, the outcome is unknown.
    pub(crate) async fn commit(
        &self,
        call: &Call,
        change: Change,
        side_effects: Txn,
        object: &mut Value,
    ) -> Result<bool> {
        let resource = &call.resource;
        let kind = resource.builtin_kind();

        let mut stored = object.clone();
        if !change.removes {
            self.convert(resource, std::slice::from_mut(&mut stored), &resource.stored_version()).await?;
        }

        let expires = kind == "Event" && !change.removes && !call.is_dry_run();
        let change = if expires { change.leased(self.event_lease().await?) } else { change };
        let mut txn = change.txn(resource, stored)?.and(side_effects);
        if AUDITED_KINDS.contains(&kind) {
            txn = txn.put(BY_USER, "");
        }
        if call.is_dry_run() {
            return Ok(true);
        }

        let outcome = self.kv.write(&txn).await;
        // A full store still serves reads, but rejects heartbeats. Tell the periodic presence check, so that it does
        // not mistake the missing heartbeats for dead kubelets.
        if outcome.is_err() && matches!(kind, "Node" | "Lease") {
            self.has_refused_heartbeat.store(true, Relaxed);
        }

        let Outcome::Committed(revision) = outcome? else { return Ok(false) };
        object.set("metadata.resourceVersion", revision.to_string());
        Ok(true)
    }
}

/// Parses a stored object, without the defaults and the conversion that a client's read needs.
pub(crate) fn parse_object(item: &KeyValue) -> Result<Value> {
    match serde_json::from_slice::<Value>(&item.value) {
        Ok(object) if object.is_object() => Ok(object),
        _ => Err(Status::internal(format!("{} holds no object", String::from_utf8_lossy(&item.key)))),
    }
}

/// Returns the smallest key that is larger than `key`.
pub(crate) fn after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

pub(crate) fn check_list_size(what: &str, bytes: usize) -> Result<()> {
    if bytes > LIST_BYTES_MAX {
        return Err(Status::too_large(format!("the list of {what} has more than {LIST_BYTES_MAX} bytes: set a limit")));
    }
    Ok(())
}
