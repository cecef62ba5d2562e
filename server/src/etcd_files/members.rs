//! The member list in etcd's files (the *source* of an import or takeover): its JSON encoding, and etcd's rules for
//! changing it.

use anyhow::{Context, Result};
use mechi_core::limits::PREDECESSORS_MAX;
use mechi_proto::etcdfilepb::ConfChange;
use mechi_proto::etcdfilepb::conf_change::Kind;
use mechi_proto::etcdserverpb::Member;
use mechi_proto::mechipb::{Predecessor, StateMeta};
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// An extra JSON field in which Mechi stores the cluster id with each exported member. etcd ignores the field. When
/// etcd restores the snapshot, it replaces the members, so the restored cluster does not inherit the id.
const CLUSTER_ID: &str = "mechiClusterID";

/// An extra JSON field with the ids of the clusters that the exported cluster has replaced. A cluster that is restored
/// from the export needs them to stop any surviving members of those clusters.
const PREDECESSORS: &str = "mechiPredecessors";

/// The members of a source.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Members {
    /// The cluster's id; 0 if the source does not say.
    pub(super) cluster_id: u64,
    /// The ids of the clusters that this cluster has replaced, oldest first.
    pub(super) earlier: Vec<u64>,
    /// The current members, by id.
    pub(super) listed: BTreeMap<u64, Member>,
    /// The ids of the former ones.
    pub(super) removed: BTreeSet<u64>,
}

impl Members {
    /// Reads the values of the bucket `members` and the keys of the bucket `members_removed`.
    pub(super) fn decode<'a>(
        listed: impl Iterator<Item = &'a [u8]>,
        removed: impl Iterator<Item = &'a [u8]>,
    ) -> Result<Self> {
        let mut members = Self::default();
        for hex_id in removed {
            let id = u64::from_str_radix(&String::from_utf8_lossy(hex_id), 16).context("the id of a removed member")?;
            members.removed.insert(id);
        }

        for json in listed {
            let (member, fields) = decode(json)?;
            members.cluster_id = fields[CLUSTER_ID].as_u64().unwrap_or(0);
            members.earlier = fields[PREDECESSORS].as_array().into_iter().flatten().filter_map(Value::as_u64).collect();

            if !members.removed.contains(&member.id) {
                members.listed.insert(member.id, member);
            }
        }
        Ok(members)
    }

    /// Reads the members from the JSON of the v2 store, which a file `*.snap` has.
    pub(super) fn from_v2_store(json: &[u8]) -> Result<Self> {
        let store: Value = serde_json::from_slice(json).context("the store of a file *.snap")?;
        let folder = |name| store["Root"]["Children"]["0"]["Children"][name]["Children"].as_object();
        let parse_id = |hex: &str| u64::from_str_radix(hex, 16).context("the id of a member in a file *.snap");

        let mut members = Self::default();
        for hex_id in folder("removed_members").into_iter().flat_map(Map::keys) {
            members.removed.insert(parse_id(hex_id)?);
        }

        for (hex_id, node) in folder("members").into_iter().flatten() {
            // The store has the fields of a member in two values.
            let mut fields = Map::from_iter([("id".to_owned(), json!(parse_id(hex_id)?))]);
            for part in ["raftAttributes", "attributes"] {
                let text = node["Children"][part]["Value"].as_str().unwrap_or("{}");
                fields.append(&mut serde_json::from_str(text).context("a member in a file *.snap")?);
            }

            let member = from_fields(&fields.into())?;
            members.listed.insert(member.id, member);
        }
        Ok(members)
    }

    /// Applies a change, unless etcd rejects it (`ValidateConfigurationChange` in its `membership/cluster.go`).
    ///
    /// etcd also rejects learners beyond its `--max-learners`. Its files do not record that limit, so this function
    /// accepts them.
    pub(super) fn change(&mut self, change: &ConfChange) -> Result<()> {
        let id = change.member_id;
        let kind = Kind::try_from(change.kind)?;
        if kind == Kind::Remove {
            if let Some(member) = self.listed.remove(&id) {
                self.removed.insert(member.id);
            }
            return Ok(());
        }

        let (new, fields) = decode(&change.context)?;
        let is_promotion = fields["isPromote"] == true;
        let has_unique_urls = !self.is_any_url_taken(&new.peer_ur_ls, id);
        let can_be_added = has_unique_urls && !self.removed.contains(&id);

        match (kind, self.listed.get_mut(&id)) {
            (Kind::Update, Some(member)) if has_unique_urls => {
                member.peer_ur_ls = new.peer_ur_ls;
                member.is_learner = new.is_learner;
            }
            (Kind::Add | Kind::AddLearner, Some(member)) if is_promotion => member.is_learner = false,
            (Kind::Add | Kind::AddLearner, None) if !is_promotion && can_be_added => {
                self.listed.insert(id, new);
            }
            _ => {}
        }
        Ok(())
    }

    /// Whether a member other than `id` has one of these peer URLs.
    fn is_any_url_taken(&self, urls: &[String], id: u64) -> bool {
        let others = self.listed.values().filter(|other| other.id != id);
        others.flat_map(|other| &other.peer_ur_ls).any(|url| urls.contains(url))
    }

    /// Sets the name and the client URLs that a member has published.
    pub(super) fn publish(&mut self, published: &Member) {
        if let Some(member) = self.listed.get_mut(&published.id) {
            member.name = published.name.clone();
            member.client_ur_ls = published.client_ur_ls.clone();
        }
    }

    /// Whether this is the id of a member, or of a former one.
    pub(super) fn knows(&self, id: u64) -> bool {
        self.listed.contains_key(&id) || self.removed.contains(&id)
    }

    /// Whether this member is the only voter.
    pub(super) fn is_only_voter(&self, id: u64) -> bool {
        self.voters() == [id]
    }

    /// The ids of the voters, ascending.
    pub(super) fn voters(&self) -> Vec<u64> {
        self.listed.values().filter(|member| !member.is_learner).map(|member| member.id).collect()
    }

    /// The ids of the learners, ascending.
    pub(super) fn learners(&self) -> Vec<u64> {
        self.listed.values().filter(|member| member.is_learner).map(|member| member.id).collect()
    }

    /// The predecessors of a cluster that is imported from this one: the earlier clusters, oldest first, and then this
    /// one.
    pub(super) fn predecessors(&self) -> Vec<Predecessor> {
        let imported =
            |cluster_id, members| Predecessor { cluster_id, members, is_imported: true, ..Predecessor::default() };

        let mut predecessors = Vec::new();
        let forgotten_count = self.earlier.len().saturating_sub(PREDECESSORS_MAX - 1);
        for cluster_id in &self.earlier[forgotten_count..] {
            predecessors.push(imported(*cluster_id, Vec::new()));
        }

        let members = self.listed.values().map(|member| Member { client_ur_ls: Vec::new(), ..member.clone() });
        predecessors.push(imported(self.cluster_id, members.collect()));
        predecessors
    }

    /// A member's name, or its id if it has none.
    pub(super) fn label(&self, id: u64) -> String {
        match self.listed.get(&id) {
            Some(member) if !member.name.is_empty() => member.name.clone(),
            _ => format!("{id:x}"),
        }
    }

    /// The members in the form of `--initial-cluster`.
    pub(super) fn initial_cluster(&self) -> String {
        let mut pairs = Vec::new();
        for member in self.listed.values() {
            let name = self.label(member.id);
            for url in &member.peer_ur_ls {
                pairs.push(format!("{name}={url}"));
            }
        }
        pairs.join(",")
    }
}

/// Encodes a member of the cluster of `state` for the bucket `members`.
pub(super) fn encode(member: &Member, state: &StateMeta) -> Vec<u8> {
    let mut fields = Map::new();
    fields.insert("id".into(), json!(member.id));
    fields.insert("peerURLs".into(), json!(member.peer_ur_ls));
    fields.insert(CLUSTER_ID.into(), json!(state.cluster_id));

    // The other fields are left out while they are empty.
    let earlier: Vec<u64> = state.predecessors.iter().map(|old| old.cluster_id).filter(|id| *id != 0).collect();
    if !earlier.is_empty() {
        fields.insert(PREDECESSORS.into(), json!(earlier));
    }
    if member.is_learner {
        fields.insert("isLearner".into(), json!(true));
    }
    if !member.name.is_empty() {
        fields.insert("name".into(), json!(member.name));
    }
    if !member.client_ur_ls.is_empty() {
        fields.insert("clientURLs".into(), json!(member.client_ur_ls));
    }

    Value::Object(fields).to_string().into_bytes()
}

/// Decodes a member; also returns all its fields.
fn decode(json: &[u8]) -> Result<(Member, Value)> {
    let fields: Value = serde_json::from_slice(json).context("a member")?;
    Ok((from_fields(&fields)?, fields))
}

/// The member with these fields.
pub(super) fn from_fields(fields: &Value) -> Result<Member> {
    let urls = |name| fields[name].as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned);
    Ok(Member {
        id: fields["id"].as_u64().context("a member has no id")?,
        name: fields["name"].as_str().unwrap_or_default().to_owned(),
        peer_ur_ls: urls("peerURLs").collect(),
        client_ur_ls: urls("clientURLs").collect(),
        is_learner: fields["isLearner"] == true,
    })
}
