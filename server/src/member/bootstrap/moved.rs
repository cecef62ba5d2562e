//! New peer URLs: this member's since its last start, and those of the others in `--initial-cluster`.
//!
//! Flags that only repeat the last start are not published: `member update` may have replaced their URLs since. They are
//! still tried, so that a wrong update or a move of all members at once does not keep the members apart.

use super::{Bootstrap, texts};
use crate::config::urls::Url;
use crate::config::{self, Config};
use crate::member::identity;
use crate::member::survey::{self, Reply};
use crate::storage::disk::RealDisk;
use anyhow::{Context, Result, bail};
use mechi_core::apply::state::State;
use mechi_core::disk;
use mechi_proto::etcdserverpb as pb;
use std::collections::BTreeMap;

/// The peer URLs of the last start, each on a line.
const PATH: &str = "member/advertised";

/// The peer URLs in `--initial-cluster`, by the members' names.
#[derive(Clone, Debug)]
pub(crate) struct Addresses(BTreeMap<String, Vec<Url>>);

impl Addresses {
    /// Reads them from the flags; a member with data starts without them if they are wrong.
    pub(crate) fn new(config: &Config) -> Self {
        let mut named = config.initial_cluster.clone().unwrap_or_default();
        named.remove(&config.name);
        Self(named)
    }

    /// Where another member may be: at its URLs in the list of members, or at those of its name in the flags.
    pub(crate) fn of(&self, member: &pb::Member) -> Vec<Url> {
        joined(survey::listed_urls(member), self.0.get(&member.name).map_or(&[], Vec::as_slice))
    }
}

/// The peer URLs that the flags give this member; `None` if the flag has its default.
pub(super) fn advertised(config: &Config) -> Option<&[Url]> {
    let default = config::table::find("initial-advertise-peer-urls").map_or("", |flag| flag.default);
    (texts(&config.advertise_peer_urls) != [default]).then_some(&config.advertise_peer_urls)
}

/// The listed URLs of this member that its flags no longer have.
pub(crate) fn former_urls(config: &Config, own: &pb::Member) -> Vec<Url> {
    let Some(advertised) = advertised(config) else { return Vec::new() };
    survey::listed_urls(own).into_iter().filter(|url| !advertised.contains(url)).collect()
}

fn joined(mut first: Vec<Url>, more: &[Url]) -> Vec<Url> {
    first.extend(more.iter().filter(|url| !first.contains(url)).cloned().collect::<Vec<_>>());
    first
}

impl Bootstrap {
    /// Refuses a copy of a data directory while the original runs at the member's former address.
    pub(crate) fn refuse_twin(&self, config: &Config, replies: &[Reply]) -> Result<()> {
        let (cluster, own) = (self.identity.cluster_id, self.identity.member_id);
        let is_twin = |reply: &&Reply| {
            // An older version does not name itself, so the address must be the member's.
            let member = |id| if id == 0 { reply.id } else { id };
            reply.info().is_some_and(|info| info.cluster_id == cluster && member(info.member_id) == own)
        };
        let Some(twin) = replies.iter().find(is_twin) else { return Ok(()) };
        bail!(
            "member {own:x} already runs at {}, and data directory {} is a copy of its data: two processes must never share \
             one member's vote. To move the member, stop it there first, and copy its directory again. For a separate cluster \
             with this data, use `mechictl snapshot save` and `mechictl snapshot restore`",
            twin.url,
            config.data_dir.display()
        )
    }

    /// The peer URLs that the cluster must learn of; `known` are those that it knows.
    pub(super) fn new_urls(&self, config: &Config, known: &[String]) -> Option<Vec<String>> {
        let urls = texts(advertised(config)?);
        if urls == known {
            return None;
        }
        let is_repeated = match disk::read(&RealDisk::new(&config.data_dir), PATH) {
            Ok(before) => String::from_utf8_lossy(&before).lines().eq(urls.iter().map(String::as_str)),
            // An earlier version wrote no such file. Its members' ids are made of the URLs of the first start.
            Err(_) => identity::member_id(&urls, &self.identity.token, None).0 == self.identity.member_id,
        };
        (!is_repeated || known.is_empty()).then_some(urls)
    }

    /// Where the others are to reach this member.
    pub fn own_urls(&self, config: &Config, state: &State) -> Vec<Url> {
        match state.members.get(&self.identity.member_id) {
            Some(own) if self.new_urls(config, &own.peer_ur_ls).is_none() => {
                joined(survey::listed_urls(own), advertised(config).unwrap_or_default())
            }
            _ => config.advertise_peer_urls.clone(),
        }
    }
}

/// Notes the peer URLs of this start.
pub(super) fn note(config: &Config) -> Result<()> {
    let text: String = config.advertise_peer_urls.iter().map(|url| format!("{url}\n")).collect();
    let disk = RealDisk::new(&config.data_dir);
    if disk::read(&disk, PATH).is_ok_and(|before| before == text.as_bytes()) {
        return Ok(());
    }
    disk::write_atomic(&disk, PATH, text.as_bytes()).with_context(|| format!("write {PATH}"))
}
