//! Finds the objects that today's cluster cannot read, or whose address or volume it has given to another.
//!
//! kube-apiserver and its controllers uphold these rules for each write that they accept. An undo writes below them,
//! and so has to check the rules itself:
//!
//! - The value is in an [encoding](super::encodings) that kube-apiserver reads. One that is not breaks every list.
//! - A custom object has a definition, which knows its version.
//! - No other object holds its [addresses](super::addresses).
//! - A bound claim has its volume, and a volume that Kubernetes would erase without a claim has that claim.
//! - A later version of an object keeps its node, its volume or its claim, and a definition its stored versions.
//! - Its owner exists or comes back. Otherwise the garbage collector would delete it.
//!
//! What the stored bytes cannot prove is [`Left::Unverified`].

use super::addresses::{self, Address};
use super::encodings::Encodings;
use super::layout::{CLAIMS, DEFINITIONS, ENDPOINTS, PODS, Place, SERVICES, VOLUMES};
use super::objects::{self, Object, hash};
use super::plan::{Change, Plan};
use super::read_back::Api;
use super::report::Left;
use super::source::{Pages, retried};
use crate::limits::UNDO_OWNER_DEPTH_MAX;
use crate::quoting::shown;
use crate::session::Session;
use bytes::Bytes;
use mechi_client::{Keys, Kind};
use serde_json::Value;
use std::collections::{HashMap, HashSet};

/// The resources for which a rule looks into the object.
const INSPECTED: [&[u8]; 5] = [SERVICES, PODS, CLAIMS, VOLUMES, DEFINITIONS];

/// Why changes must not be written, by their hashed keys.
pub(super) type Verdicts = HashMap<u64, Left>;

/// The hashed keys of the objects that hold each address.
type Holders = HashMap<Address, Vec<u64>>;

/// Judges changes against the cluster as it is now. It caches what it reads, so each round of checks needs a new one.
pub(super) struct Checker<'a> {
    session: &'a Session,
    api: Option<&'a Api>,
    encodings: Encodings<'a>,
    /// See [`super::old::Old::shared_until`].
    shared_until: i64,
    /// The definitions, claims and volumes that the plan brings back, by their keys.
    returning: HashMap<Bytes, Bytes>,
    /// For a change that relies on another, by its hashed key: the hashed key of that other.
    needs: HashMap<u64, u64>,
    /// The holders in each resource's folder; `None` if they cannot all be read.
    holders: HashMap<Vec<u8>, Option<Holders>>,
    /// The result of the last lookup. Objects of one custom resource follow each other, and share their definition.
    last_lookup: Option<(Bytes, Lookup)>,
}

/// The object that a key has, or will have after the undo.
#[derive(Clone)]
enum Lookup {
    Missing,
    /// `is_as_before` says that it has not changed since the old state.
    Present {
        object: Option<Value>,
        is_as_before: bool,
    },
}

impl<'a> Checker<'a> {
    pub(super) fn new(session: &'a Session, api: Option<&'a Api>, shared_until: i64) -> Self {
        Self {
            session,
            api,
            encodings: Encodings::new(session, shared_until),
            shared_until,
            returning: HashMap::new(),
            needs: HashMap::new(),
            holders: HashMap::new(),
            last_lookup: None,
        }
    }

    /// Judges all changes. `gone` has the hashed uids of old objects that are known not to come back.
    pub(super) async fn check(mut self, plan: &mut Plan, gone: HashSet<u64>) -> Result<Verdicts, String> {
        let mut verdicts = Verdicts::new();
        if !plan.has_objects {
            return Ok(verdicts);
        }

        for change in plan.read()? {
            let change = change?;
            let is_needed = change.place().is_some_and(|at| [DEFINITIONS, CLAIMS, VOLUMES].contains(&at.resource));
            if let Some(value) = change.value.filter(|_| is_needed && change.is_returning) {
                self.returning.insert(change.key, value);
            }
        }

        for change in plan.read()? {
            let change = change?;
            if gains_lost_owner(&change, &plan.returning) {
                verdicts.insert(hash(&change.key), Left::Dependent);
            } else if let Some(why) = self.judge(&change).await? {
                verdicts.insert(hash(&change.key), why);
            }
            tokio::task::consume_budget().await;
        }

        self.spread(plan, &mut verdicts, gone)?;
        Ok(verdicts)
    }

    /// Also leaves the objects that rely on one that is left, and so on.
    fn spread(&self, plan: &mut Plan, verdicts: &mut Verdicts, mut gone: HashSet<u64>) -> Result<(), String> {
        let is_left = |verdicts: &Verdicts, key: &u64| {
            verdicts.get(key).is_some_and(|why| *why != Left::Unverified || self.api.is_none())
        };

        // In the worst order of keys, each level of owners takes a pass.
        let mut has_changed = !verdicts.is_empty() || !gone.is_empty();
        for _ in 0..=UNDO_OWNER_DEPTH_MAX {
            if !std::mem::take(&mut has_changed) {
                break;
            }

            for change in plan.read()? {
                let change = change?;
                let key = hash(&change.key);
                let object = change.object();

                let owners = object.as_ref().map_or(&[][..], |object| &object.owners);
                let lacks_owners = !owners.is_empty() && owners.iter().all(|owner| gone.contains(owner));
                let namespace = change.place().filter(|_| change.is_returning).and_then(Place::namespace_key);
                let mut needed = self.needs.get(&key).copied().into_iter().chain(namespace.map(|key| hash(&key)));
                let lacks_needed = needed.any(|needed| is_left(verdicts, &needed));
                if (lacks_owners || lacks_needed) && !change.is_kept && !is_left(verdicts, &key) {
                    verdicts.insert(key, Left::Dependent);
                    has_changed = true;
                }

                if let Some(object) = object.filter(|_| change.is_returning && is_left(verdicts, &key)) {
                    has_changed |= gone.insert(object.uid);
                }
            }
        }
        Ok(())
    }

    async fn judge(&mut self, change: &Change) -> Result<Option<Left>, String> {
        let (Some(place), Some(value), false) = (change.place(), &change.value, change.is_kept) else {
            return Ok(None);
        };

        // A Service owns its Endpoints by their name alone.
        if place.resource == ENDPOINTS {
            self.needs.insert(hash(&change.key), hash(&Place { resource: SERVICES, ..place }.key()));
        }

        let has_rules = INSPECTED.contains(&place.resource) || place.definition_key().is_some();
        let object = if has_rules { objects::json(value) } else { None };
        let conflict = if has_rules { self.judge_content(change, place, object.as_ref()).await? } else { None };
        if conflict.is_some() {
            return Ok(conflict);
        }

        let is_readable = self.encodings.is_proven(place, value).await?;
        Ok((!is_readable).then_some(Left::Unverified))
    }

    /// Judges what an object says. `object` is `None` if it cannot be read.
    pub(super) async fn judge_content(
        &mut self,
        change: &Change,
        place: Place<'_>,
        object: Option<&Value>,
    ) -> Result<Option<Left>, String> {
        if let Some(definition_key) = place.definition_key() {
            return self.judge_custom(change, &definition_key, place, object).await;
        }
        if !INSPECTED.contains(&place.resource) {
            return Ok(None);
        }

        let Some(object) = object else {
            // These would do their harm before they could be read back.
            let is_dangerous = place.resource == VOLUMES || !change.is_returning;
            return Ok(Some(if is_dangerous { Left::Encrypted } else { Left::Unverified }));
        };
        let replaced = change.replaced.as_deref().and_then(objects::json);
        if replaced.is_some_and(|replaced| is_reassigned(place.resource, object, &replaced)) {
            return Ok(Some(Left::Reassigned));
        }

        match self.judge_binding(change, place, object).await? {
            None => self.judge_addresses(change, place, object).await,
            conflict => Ok(conflict),
        }
    }

    async fn judge_custom(
        &mut self,
        change: &Change,
        definition_key: &Bytes,
        place: Place<'_>,
        object: Option<&Value>,
    ) -> Result<Option<Left>, String> {
        let definition = match self.look_up(change, definition_key).await? {
            Lookup::Missing => return Ok(Some(Left::Definition)),
            Lookup::Present { object: Some(definition), .. } if is_terminating(&definition) => {
                return Ok(Some(Left::Definition));
            }
            Lookup::Present { is_as_before: true, .. } => return Ok(None),
            Lookup::Present { object: definition, .. } => definition,
        };
        let (Some(definition), Some(object)) = (definition, object) else { return Ok(Some(Left::Unverified)) };

        let version = text(object, "/apiVersion").rsplit('/').next().unwrap_or_default();
        let has_same_scope = (text(&definition, "/spec/scope") == "Cluster") == place.namespace.is_empty();
        Ok((!has_version(&definition, version) || !has_same_scope).then_some(Left::Definition))
    }

    /// Checks that a claim and its volume name each other.
    async fn judge_binding(&mut self, change: &Change, place: Place<'_>, own: &Value) -> Result<Option<Left>, String> {
        let (resource, namespace, name) = match place.resource {
            CLAIMS => (VOLUMES, "", text(own, "/spec/volumeName")),
            VOLUMES if text(own, "/spec/persistentVolumeReclaimPolicy") != "Retain" => {
                (CLAIMS, text(own, "/spec/claimRef/namespace"), text(own, "/spec/claimRef/name"))
            }
            _ => return Ok(None),
        };
        // Either may name the other in advance, which binds nothing yet.
        let is_bound = matches!(text(own, "/status/phase"), "Bound" | "Lost" | "Released" | "Failed");
        if name.is_empty() || !is_bound {
            return Ok(None);
        }

        let other = Place { resource, namespace: namespace.as_bytes(), name: name.as_bytes(), ..place };
        let other = match self.look_up(change, &other.key()).await? {
            Lookup::Missing => return Ok(Some(Left::Volume)),
            Lookup::Present { object: None, .. } if place.resource == VOLUMES => return Ok(Some(Left::Encrypted)),
            Lookup::Present { object: None, .. } => return Ok(Some(Left::Unverified)),
            Lookup::Present { object: Some(other), .. } => other,
        };

        let (claim, volume) = if place.resource == CLAIMS { (own, &other) } else { (&other, own) };
        let is_pair = text(volume, "/spec/claimRef/uid") == text(claim, "/metadata/uid");
        Ok((!is_pair || is_terminating(&other)).then_some(Left::Volume))
    }

    async fn judge_addresses(
        &mut self,
        change: &Change,
        at: Place<'_>,
        object: &Value,
    ) -> Result<Option<Left>, String> {
        let wanted = addresses::held_by(at.resource, object);
        if wanted.is_empty() {
            return Ok(None);
        }

        let folder = at.folder();
        if !self.holders.contains_key(&folder) {
            let holders = self.read_holders(at).await?;
            self.holders.insert(folder.clone(), holders);
        }
        let Some(Some(holders)) = self.holders.get_mut(&folder) else { return Ok(Some(Left::Unverified)) };

        let own = hash(&change.key);
        if wanted.iter().filter_map(|address| holders.get(address)).flatten().any(|holder| *holder != own) {
            return Ok(Some(Left::Address));
        }
        for address in wanted {
            holders.entry(address).or_default().push(own);
        }
        Ok(None)
    }

    /// Reads the addresses of all objects of the resource at `place`: from the store or, failing that, from the API.
    async fn read_holders(&self, place: Place<'_>) -> Result<Option<Holders>, String> {
        let mut holders = Holders::new();
        let mut add = |key: &[u8], object: &Value| {
            for address in addresses::held_by(place.resource, object) {
                holders.entry(address).or_default().push(hash(key));
            }
        };

        let mut stored = Pages::if_permitted(self.session, &Keys::prefix(place.folder())).await?;
        let mut is_complete = stored.is_some();
        while let Some(pages) = stored.as_mut().filter(|_| is_complete)
            && let Some(record) = pages.next().await?
        {
            match objects::json(&record.value) {
                Some(object) => add(&record.key, &object),
                None => is_complete = false,
            }
        }

        if !is_complete {
            let Some(api) = self.api else { return Ok(None) };
            for object in api.list(place.resource).await? {
                let [namespace, name] = ["/metadata/namespace", "/metadata/name"].map(|at| text(&object, at));
                add(&Place { namespace: namespace.as_bytes(), name: name.as_bytes(), ..place }.key(), &object);
            }
        }
        Ok(Some(holders))
    }

    /// Finds the object at `key`, on which `change` relies.
    async fn look_up(&mut self, change: &Change, key: &Bytes) -> Result<Lookup, String> {
        if let Some(value) = self.returning.get(key) {
            self.needs.insert(hash(&change.key), hash(key));
            return Ok(Lookup::Present { object: objects::json(value), is_as_before: true });
        }
        if let Some((_, lookup)) = self.last_lookup.as_ref().filter(|(last, _)| last == key) {
            return Ok(lookup.clone());
        }

        let session = self.session;
        let stored = match retried(session, async || session.client.get(key.clone()).await).await {
            Ok(None) => return Ok(Lookup::Missing),
            Ok(stored) => stored,
            Err(error) if error.kind() == Kind::PermissionDenied => None,
            Err(error) => return Err(format!("read {}: {}", shown(key), session.error_message(&error))),
        };

        let mut object = stored.as_ref().and_then(|stored| objects::json(&stored.value));
        let place = Place::parse(&change.key[..change.root_bytes as usize], key);
        if let (None, Some(api), Some(place)) = (&object, self.api, place) {
            object = api.get(place.resource, place.namespace, &[place.name]).await?.pop();
        }

        let is_as_before = stored.is_some_and(|stored| stored.mod_revision <= self.shared_until);
        let lookup = Lookup::Present { object, is_as_before };
        self.last_lookup = Some((key.clone(), lookup.clone()));
        Ok(lookup)
    }
}

/// Whether a revert would give a live object an owner that it no longer has, and that is not among the `returning`.
fn gains_lost_owner(change: &Change, returning: &HashSet<u64>) -> bool {
    let now = change.replaced.as_deref().filter(|_| !change.is_returning).and_then(Object::read);
    let Some((now, old)) = now.and_then(|now| Some((now, change.object()?))) else { return false };
    old.owners.iter().any(|owner| !now.owners.contains(owner) && !returning.contains(owner))
}

/// Whether writing `old` over `now` would take back an assignment that Kubernetes treats as final.
fn is_reassigned(resource: &[u8], old: &Value, now: &Value) -> bool {
    let differs = |field| text(old, field) != text(now, field);
    match resource {
        PODS => differs("/spec/nodeName"),
        CLAIMS => differs("/spec/volumeName"),
        VOLUMES => differs("/spec/claimRef/uid"),
        DEFINITIONS => {
            let mut stored_versions = now["status"]["storedVersions"].as_array().into_iter().flatten();
            stored_versions.any(|version| !has_version(old, version.as_str().unwrap_or_default()))
        }
        _ => false,
    }
}

/// Whether kube-apiserver can convert objects of this version. It need not serve the version for that.
fn has_version(definition: &Value, version: &str) -> bool {
    definition["spec"]["versions"].as_array().into_iter().flatten().any(|known| known["name"] == version)
}

fn is_terminating(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}

/// The text at a JSON pointer; empty if there is none.
fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}
