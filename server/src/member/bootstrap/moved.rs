//! Handles members whose peer URLs have changed.
//!
//! A member's peer URLs can be changed in two ways: through its flags, or with `member update`. If the member published
//! the URLs in its flags at every start, each restart would undo a `member update`. So it records the URLs in its
//! flags, and publishes them only if they have changed since the last start.
//!
//! Members dial both the URLs in the member list and those in their `--initial-cluster`. So they still reach each other
//! after a wrong `member update`, or after all of them have moved at once.

use super::{Bootstrap, flag_default, url_texts};
use crate::config::Config;
use crate::config::urls::Url;
use crate::member::identity;
use crate::member::peer_probe::{self, Reply};
use crate::storage::disk::RealDisk;
use anyhow::{Context, Result, bail};
use mechi_core::apply::state::State;
use mechi_core::disk;
use mechi_proto::etcdserverpb as pb;
use std::collections::BTreeMap;
use std::io::ErrorKind;

/// The file with the peer URLs of the last start, each on a line.
const PATH: &str = "member/advertised";

/// The peer URLs in `--initial-cluster`, by the members' names.
#[derive(Clone, Debug)]
pub(crate) struct Addresses(BTreeMap<String, Vec<Url>>);

impl Addresses {
    /// Reads the other members' URLs from `--initial-cluster`. An invalid value is treated as empty, because a member
    /// with data does not need the flag.
    pub(crate) fn new(config: &Config) -> Self {
        let mut named = config.initial_cluster.clone().unwrap_or_default();
        named.remove(&config.name);
        Self(named)
    }

    /// Returns all URLs at which another member may be reached: those in the member list, and those that the flags give
    /// for its name.
    pub(crate) fn of(&self, member: &pb::Member) -> Vec<Url> {
        let from_flags: &[Url] = self.0.get(&member.name).map_or(&[], Vec::as_slice);
        union(peer_probe::listed_urls(member), from_flags)
    }
}

/// The peer URLs that the flags give this member; `None` if the flag has its default.
pub(super) fn advertised(config: &Config) -> Option<&[Url]> {
    let is_default = url_texts(&config.advertise_peer_urls) == [flag_default("initial-advertise-peer-urls")];
    if is_default { None } else { Some(&config.advertise_peer_urls) }
}

/// Returns the URLs that the member list contains for this member, but that its flags no longer advertise.
pub(crate) fn former_urls(config: &Config, own: &pb::Member) -> Vec<Url> {
    let Some(advertised) = advertised(config) else { return Vec::new() };
    peer_probe::listed_urls(own).into_iter().filter(|url| !advertised.contains(url)).collect()
}

/// Appends each URL of `more` that is not in `urls` yet.
fn union(mut urls: Vec<Url>, more: &[Url]) -> Vec<Url> {
    let missing: Vec<Url> = more.iter().filter(|url| !urls.contains(url)).cloned().collect();
    urls.extend(missing);
    urls
}

impl Bootstrap {
    /// Refuses a copy of a data directory while the original runs at the member's former address.
    pub(crate) fn refuse_twin(&self, config: &Config, replies: &[Reply]) -> Result<()> {
        let own = self.identity.member_id;
        let is_twin = |reply: &&Reply| {
            reply.info().is_some_and(|info| info.cluster_id == self.identity.cluster_id && info.member_id == own)
        };

        let Some(twin) = replies.iter().find(is_twin) else { return Ok(()) };
        bail!(
            "member {own:x} already runs at {}, and data directory {} is a copy of its data: two processes must never \
             share one member's vote. To move the member, stop it there first, and copy its directory again. For a \
             separate cluster with this data, use `mechictl snapshot save` and `mechictl snapshot restore`",
            twin.url,
            config.data_dir.display()
        )
    }

    /// Returns the peer URLs that this member must publish, if any. `listed` are its URLs in the cluster's member list.
    ///
    /// # Errors
    ///
    /// The URLs of the last start cannot be read. A guess could undo a `member update`, or ignore changed flags.
    pub(super) fn new_urls(&self, config: &Config, listed: &[String]) -> Result<Option<Vec<String>>> {
        let Some(urls) = advertised(config).map(url_texts) else { return Ok(None) };
        if urls == listed {
            return Ok(None);
        }

        let are_flags_unchanged = match disk::read(&RealDisk::new(&config.data_dir), PATH) {
            Ok(before) => String::from_utf8_lossy(&before).lines().eq(urls.iter().map(String::as_str)),
            // An earlier version did not write this file. But its member ids are hashes of the URLs of the first
            // start, so flags that give the same id have not changed since then.
            Err(error) if error.kind() == ErrorKind::NotFound => {
                identity::member_id(&urls, &self.identity.token, None).0 == self.identity.member_id
            }
            Err(error) => return Err(error).with_context(|| format!("read {PATH} in {}", config.data_dir.display())),
        };
        let keeps_listed_urls = are_flags_unchanged && !listed.is_empty();
        Ok(if keeps_listed_urls { None } else { Some(urls) })
    }

    /// Returns the URLs at which the other members should try to reach this member.
    pub fn own_urls(&self, config: &Config, state: &State) -> Vec<Url> {
        // After a read error, either the listed URLs or the flags may be right, so both are returned. The start reports
        // the error when it publishes the URLs.
        let has_moved = |own: &pb::Member| matches!(self.new_urls(config, &own.peer_ur_ls), Ok(Some(_)));

        match state.members.get(&self.identity.member_id) {
            Some(own) if !has_moved(own) => union(peer_probe::listed_urls(own), advertised(config).unwrap_or_default()),
            _ => config.advertise_peer_urls.clone(),
        }
    }
}

/// Records the peer URLs of this start in the data directory.
pub(super) fn record_advertised(config: &Config) -> Result<()> {
    let text: String = config.advertise_peer_urls.iter().map(|url| format!("{url}\n")).collect();
    let disk = RealDisk::new(&config.data_dir);
    if disk::read(&disk, PATH).is_ok_and(|before| before == text.as_bytes()) {
        return Ok(());
    }

    disk::write_atomic(&disk, PATH, text.as_bytes()).with_context(|| format!("write {PATH}"))
}
