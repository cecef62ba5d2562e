//! The checks of an undo while it writes. The plan may be old by then, and some objects can be judged only once they
//! are stored. An object that fails after its write is *taken back*: its key gets the state that it had before.

use super::addresses::{self, Address};
use super::conflicts::Checker;
use super::layout::SERVICES;
use super::objects;
use super::plan::{Change, Plan};
use super::read_back::Api;
use super::report::Left;
use super::source::Pages;
use super::write::Writer;
use crate::limits::{UNDO_API_NAMES_MAX, UNDO_ATTEMPTS_MAX};
use crate::output::complain;
use crate::quoting::shown;
use crate::session::Session;
use mechi_client::Keys;
use mechi_client::proto::mvccpb::KeyValue;
use std::collections::{BTreeMap, HashSet};

/// What the checks need beside the plan.
pub(super) struct Verifier<'a> {
    pub(super) session: &'a Session,
    pub(super) api: Option<&'a Api>,
    /// See [`super::old::Old::shared_until`].
    pub(super) shared_until: i64,
    /// Whether an earlier process has made the plan.
    pub(super) is_resumed: bool,
}

impl Verifier<'_> {
    fn checker(&self) -> Checker<'_> {
        Checker::new(self.session, self.api, self.shared_until)
    }

    /// Leaves the objects that have come into conflict since the plan was made, and claims the others' addresses.
    pub(super) async fn before_writes(&self, plan: &mut Plan, writer: &mut Writer<'_>) -> Result<(), String> {
        let verdicts = self.checker().check(plan, HashSet::new()).await?;

        for change in plan.read()? {
            let change = change?;
            let Some(&why) = verdicts.get(&objects::hash(&change.key)) else { continue };

            // A deletion in progress may have taken the witnesses that the plan has just seen.
            let is_settled = why == Left::Unverified && (change.is_unverified || !self.is_resumed);
            if !is_settled && self.stored(&change, 0).await?.is_none() {
                writer.leave(&change, why)?;
            }
        }
        self.claim_addresses(plan, writer).await
    }

    /// Claims the addresses again, since a deletion in progress may have released some. Takes back a Service whose
    /// address was given away before it was stored.
    pub(super) async fn after_writes(&self, plan: &mut Plan, writer: &mut Writer<'_>) -> Result<(), String> {
        self.claim_addresses(plan, writer).await?;

        let mut checker = self.checker();
        for change in plan.read()? {
            let change = change?;
            let Some(place) = change.place().filter(|place| place.resource == SERVICES) else { continue };
            let object = change.value.as_deref().and_then(objects::json);
            if !writer.has_left(&change.key)
                && checker.judge_content(&change, place, object.as_ref()).await? == Some(Left::Address)
            {
                self.take_back(&change, Left::Address, writer).await?;
            }
        }
        Ok(())
    }

    async fn claim_addresses(&self, plan: &mut Plan, writer: &Writer<'_>) -> Result<(), String> {
        let mut by_root = BTreeMap::<Vec<u8>, Vec<Address>>::new();
        for change in plan.read()? {
            let change = change?;
            let service = change.place().filter(|place| place.resource == SERVICES && !writer.has_left(&change.key));
            if let Some(place) = service
                && let Some(object) = change.value.as_deref().and_then(objects::json)
            {
                by_root.entry(place.root.to_vec()).or_default().extend(addresses::held_by(SERVICES, &object));
            }
        }

        for (root, addresses) in by_root {
            addresses::claim(self.session, &root, &addresses).await?;
        }
        Ok(())
    }

    /// Reads the unverified objects among `written` through the API, and takes back those that fail.
    pub(super) async fn read_back(
        &self,
        written: impl Iterator<Item = Result<Change, String>>,
        writer: &mut Writer<'_>,
    ) -> Result<(), String> {
        let Some(api) = self.api else { return Ok(()) };
        let folder = |change: &Change| change.key[..change.key.len() - objects::name(&change.key).len()].to_vec();

        let mut batch: Vec<Change> = Vec::new();
        for change in written {
            let change = change?;
            if !change.is_unverified || writer.has_left(&change.key) {
                continue;
            }
            if batch.len() == UNDO_API_NAMES_MAX || batch.last().is_some_and(|last| folder(last) != folder(&change)) {
                self.read_batch(api, &std::mem::take(&mut batch), writer).await?;
            }
            batch.push(change);
        }
        self.read_batch(api, &batch, writer).await
    }

    /// Reads back objects of one resource and namespace. Only an object that the API has returned may stay.
    async fn read_batch(&self, api: &Api, batch: &[Change], writer: &mut Writer<'_>) -> Result<(), String> {
        let places = Vec::from_iter(batch.iter().map(|change| change.place().expect("only objects are unverified")));
        let Some(first) = places.first() else { return Ok(()) };
        let names = Vec::from_iter(places.iter().map(|place| place.name));
        let served = api.get(first.resource, first.namespace, &names).await.inspect_err(|why| complain(why));

        // The unreadable ones go first, since they would break the lists with which the others are judged.
        let mut readable = Vec::new();
        for (change, place) in batch.iter().zip(&places) {
            let name = String::from_utf8_lossy(place.name);
            match served.iter().flatten().find(|object| object["metadata"]["name"] == *name) {
                Some(object) => readable.push((change, *place, object)),
                None => self.take_back(change, Left::Unreadable, writer).await?,
            }
        }

        let mut checker = self.checker();
        for (change, place, object) in readable {
            match checker.judge_content(change, place, Some(object)).await? {
                Some(why) => self.take_back(change, why, writer).await?,
                None if place.resource == SERVICES => {
                    addresses::claim(self.session, place.root, &addresses::held_by(SERVICES, object)).await?;
                }
                None => {}
            }
        }
        Ok(())
    }

    async fn take_back(&self, change: &Change, why: Left, writer: &mut Writer<'_>) -> Result<(), String> {
        writer.is_amending = true;
        for _ in 0..UNDO_ATTEMPTS_MAX {
            let now = self.stored(change, writer.report.revision).await?;
            let Some(now) = now.filter(|now| change.replaced.as_ref() != Some(&now.value)) else {
                return writer.uncount_and_leave(change, why);
            };

            let (value, lease) = (change.replaced.clone(), change.replaced_lease);
            writer.push(Change { key: now.key, seen: now.mod_revision, value, lease, ..Change::default() }).await?;
            writer.flush().await?;
        }
        Err(format!("{} changes too often to be taken back", shown(&change.key)))
    }

    /// The record at the key of `change`, if the undo has written it. An encrypted value that a controller has changed
    /// since is recognised by its creation up to the revision `last_write`.
    async fn stored(&self, change: &Change, last_write: i64) -> Result<Option<KeyValue>, String> {
        let now = Pages::present(self.session, &Keys::one(change.key.clone())).next().await?;
        let is_own = |now: &KeyValue| match change.object() {
            _ if now.mod_revision == change.seen => false,
            Some(object) => object.is_stored_in(Some(now)),
            None => change.is_in_effect(Some(now)) || now.create_revision <= last_write,
        };
        Ok(now.filter(is_own))
    }
}
