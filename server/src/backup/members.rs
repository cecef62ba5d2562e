//! The members of the cluster that a source comes from, in etcd's JSON and with etcd's rules for their changes.

use anyhow::{Context, Result};
use mechi_core::limits::PREDECESSORS_MAX;
use mechi_proto::etcdfilepb::ConfChange;
use mechi_proto::etcdfilepb::conf_change::Kind;
use mechi_proto::etcdserverpb::Member;
use mechi_proto::mechipb::{Predecessor, StateMeta};
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The field of an exported member that has the cluster's id. etcd ignores it, and a restore by etcd drops it with the members,
/// so no snapshot of another cluster inherits it.
const CLUSTER_ID: &str = "mechiClusterID";

/// The same for the ids of the clusters that it has replaced, whose members a restored cluster must stop as well.
const PREDECESSORS: &str = "mechiPredecessors";

/// The members of a source.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Members {
    /// 0 if the source does not say.
    pub(super) cluster_id: u64,
    /// The clusters before it, oldest first.
    pub(super) earlier: Vec<u64>,
    pub(super) listed: BTreeMap<u64, Member>,
    pub(super) removed: BTreeSet<u64>,
}

impl Members {
    /// Reads the values of the bucket `members` and the keys of the bucket `members_removed`.
    pub(super) fn decode<'a>(
        listed: impl Iterator<Item = &'a [u8]>,
        removed: impl Iterator<Item = &'a [u8]>,
    ) -> Result<Self> {
        let id = |hex| u64::from_str_radix(&String::from_utf8_lossy(hex), 16).context("the id of a removed member");
        let mut members = Self { removed: removed.map(id).collect::<Result<_>>()?, ..Self::default() };
        for json in listed {
            let (member, fields) = decode(json)?;
            members.cluster_id = fields[CLUSTER_ID].as_u64().unwrap_or(0);
            let earlier = fields[PREDECESSORS].as_array().into_iter().flatten().filter_map(Value::as_u64);
            members.earlier = earlier.collect();
            if !members.removed.contains(&member.id) {
                members.listed.insert(member.id, member);
            }
        }
        Ok(members)
    }

    /// Reads the members from the JSON of the store before v3.
    pub(super) fn of_old_store(json: &[u8]) -> Result<Self> {
        let store: Value = serde_json::from_slice(json).context("the store of a file *.snap")?;
        let folder = |name| store["Root"]["Children"]["0"]["Children"][name]["Children"].as_object();
        let id = |hex: &String| u64::from_str_radix(hex, 16).context("the id of a member in a file *.snap");
        let removed = folder("removed_members").into_iter().flat_map(Map::keys).map(id).collect::<Result<_>>()?;
        let mut members = Self { removed, ..Self::default() };
        for (hex, node) in folder("members").into_iter().flatten() {
            let mut fields = Map::from_iter([("id".to_owned(), json!(id(hex)?))]);
            for part in ["raftAttributes", "attributes"] {
                let text = node["Children"][part]["Value"].as_str().unwrap_or("{}");
                fields.append(&mut serde_json::from_str(text).context("a member in a file *.snap")?);
            }
            let member = member(&fields.into())?;
            members.listed.insert(member.id, member);
        }
        Ok(members)
    }

    /// Applies a change, unless etcd rejects it.
    ///
    /// etcd also rejects learners beyond its `--max-learners`, which its files do not record. Such a learner is listed here.
    ///
    /// - Source: etcd `membership/cluster.go`, `ValidateConfigurationChange`.
    pub(super) fn change(&mut self, change: &ConfChange) -> Result<()> {
        let (id, kind) = (change.member_id, Kind::try_from(change.kind)?);
        if kind == Kind::Remove {
            self.removed.extend(self.listed.remove(&id).map(|member| member.id));
            return Ok(());
        }
        let (new, fields) = decode(&change.context)?;
        let mut others = self.listed.values().filter(|other| other.id != id);
        let has_own_urls = others.all(|other| other.peer_ur_ls.iter().all(|url| !new.peer_ur_ls.contains(url)));
        match (kind, self.listed.get_mut(&id), fields["isPromote"] == true) {
            (Kind::Update, Some(member), _) if has_own_urls => {
                (member.peer_ur_ls, member.is_learner) = (new.peer_ur_ls, new.is_learner);
            }
            (Kind::Add | Kind::AddLearner, Some(member), true) => member.is_learner = false,
            (Kind::Add | Kind::AddLearner, None, false) if has_own_urls && !self.removed.contains(&id) => {
                self.listed.insert(id, new);
            }
            _ => {}
        }
        Ok(())
    }

    /// Sets the name and the client URLs that a member has published.
    pub(super) fn publish(&mut self, published: &Member) {
        if let Some(member) = self.listed.get_mut(&published.id) {
            (member.name, member.client_ur_ls) = (published.name.clone(), published.client_ur_ls.clone());
        }
    }

    /// Whether this is the id of a member, or of a former one.
    pub(super) fn knows(&self, id: u64) -> bool {
        self.listed.contains_key(&id) || self.removed.contains(&id)
    }

    /// Whether this member is the only voter.
    pub(super) fn decides_alone(&self, id: u64) -> bool {
        self.listed.values().filter(|member| !member.is_learner).map(|member| member.id).eq([id])
    }

    /// The cluster and those before it, as its successor remembers them.
    pub(super) fn predecessors(&self) -> Vec<Predecessor> {
        let imported =
            |cluster_id, members| Predecessor { cluster_id, members, is_imported: true, ..Predecessor::default() };
        let earlier = self.earlier.iter().rev().take(PREDECESSORS_MAX - 1).rev().map(|id| imported(*id, Vec::new()));
        let members = self.listed.values().map(|member| Member { client_ur_ls: Vec::new(), ..member.clone() });
        earlier.chain([imported(self.cluster_id, members.collect())]).collect()
    }

    /// A member's name, or its id if it has none.
    pub(super) fn label(&self, id: u64) -> String {
        let named = self.listed.get(&id).filter(|member| !member.name.is_empty());
        named.map_or_else(|| format!("{id:x}"), |member| member.name.clone())
    }

    /// The members in the form of `--initial-cluster`.
    pub(super) fn flag(&self) -> String {
        let pairs = self.listed.values().flat_map(|member| {
            let name = self.label(member.id);
            member.peer_ur_ls.iter().map(move |url| format!("{name}={url}"))
        });
        pairs.collect::<Vec<_>>().join(",")
    }
}

/// Encodes a member of the cluster of `state` for the bucket `members`.
pub(super) fn encode(member: &Member, state: &StateMeta) -> Vec<u8> {
    let mut fields = Map::new();
    fields.insert("id".into(), json!(member.id));
    fields.insert("peerURLs".into(), json!(member.peer_ur_ls));
    fields.insert(CLUSTER_ID.into(), json!(state.cluster_id));
    let earlier: Vec<u64> = state.predecessors.iter().map(|old| old.cluster_id).filter(|id| *id != 0).collect();
    let optional = [
        (PREDECESSORS, !earlier.is_empty(), json!(earlier)),
        ("isLearner", member.is_learner, json!(true)),
        ("name", !member.name.is_empty(), json!(member.name)),
        ("clientURLs", !member.client_ur_ls.is_empty(), json!(member.client_ur_ls)),
    ];
    fields.extend(optional.into_iter().filter(|(_, is_set, _)| *is_set).map(|(name, _, value)| (name.into(), value)));
    Value::Object(fields).to_string().into_bytes()
}

/// Decodes a member; also returns all its fields.
fn decode(json: &[u8]) -> Result<(Member, Value)> {
    let fields: Value = serde_json::from_slice(json).context("a member")?;
    Ok((member(&fields)?, fields))
}

/// The member with these fields.
pub(super) fn member(fields: &Value) -> Result<Member> {
    let urls = |name| fields[name].as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned);
    Ok(Member {
        id: fields["id"].as_u64().context("a member has no id")?,
        name: fields["name"].as_str().unwrap_or_default().to_owned(),
        peer_ur_ls: urls("peerURLs").collect(),
        client_ur_ls: urls("clientURLs").collect(),
        is_learner: fields["isLearner"] == true,
    })
}
