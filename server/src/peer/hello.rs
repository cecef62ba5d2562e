//! The handshake between members.
//!
//! An address proves nothing: another member, or a member of another cluster, may have taken it over. So the metadata
//! of every call names the protocol, the cluster, the caller and the intended receiver, and the receiver refuses any
//! call that is not meant for it ([`Hello::check`]).
//!
//! The metadata also carries the caller's URLs and feature level, what the caller knows of the receiver ([`History`]),
//! and the predecessors of the caller's cluster. The receiver needs these before it accepts raft messages. The metadata
//! of a refusal can inform the caller of its [`Removal`].

use crate::config::urls::Url;
use mechi_core::feature_level;
use mechi_core::limits::PREDECESSORS_MAX;
use mechi_core::types::MemberId;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::{Request, Status};

/// The version of the protocol between members. It rises when an older member could misunderstand a newer one; members
/// ignore additions that they do not know.
pub const PROTOCOL: u64 = 1;

/// The oldest release that can be in one cluster with this version, as its major and minor number.
pub const OLDEST_PEER: (u64, u64) = (0, 4);

/// Every version uses these words when it refuses a caller from another cluster, so that the caller can recognize that
/// refusal.
pub(super) const OTHER_CLUSTER: &str = "belongs to cluster";

const PROTOCOL_KEY: &str = "mechi-protocol";
const VERSION_KEY: &str = "mechi-version";
const CLUSTER_KEY: &str = "mechi-cluster";
const FROM_KEY: &str = "mechi-from";
const TO_KEY: &str = "mechi-to";
const LANE_KEY: &str = "mechi-lane";
const LEVEL_KEY: &str = "mechi-feature-level";
const URLS_KEY: &str = "mechi-peer-urls";
const REMOVED_KEY: &str = "mechi-removed";
const SUCCESSOR_KEY: &str = "mechi-replaced-by";
const REPLACES_KEY: &str = "mechi-replaces";
const MEMBERS_KEY: &str = "mechi-members";
const RIVAL_KEY: &str = "mechi-rival";
const FOUNDING_KEY: &str = "mechi-founding";
const TO_BOOT_KEY: &str = "mechi-to-boot";

/// One of the two connections in each direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Heartbeats, votes, reads; also the unary calls.
    Urgent,
    /// Entries, batches, digests, offers.
    Bulk,
}

impl Lane {
    /// Its name in metadata and logs.
    pub fn name(self) -> &'static str {
        match self {
            Self::Urgent => "urgent",
            Self::Bulk => "bulk",
        }
    }
}

/// The handshake of this member.
#[derive(Clone, Debug)]
pub struct Hello {
    /// This member's cluster.
    pub cluster: u64,
    /// This member.
    pub own: MemberId,
    /// Its peer URLs, separated by commas.
    pub urls: String,
    /// [`PROTOCOL`] except in tests.
    pub protocol: u64,
}

/// The handshake of a caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The member that calls.
    pub from: MemberId,
    /// Its release.
    pub version: String,
    /// The lane of the call; it matters only for a stream of messages.
    pub lane: Lane,
    /// The feature level that it supports.
    pub feature_level: u32,
    /// Where to reach it; empty if it does not say.
    pub urls: Vec<Url>,
}

/// Whether a caller is a member of this cluster. `M` is the state that the receiver keeps for each member.
pub enum Standing<M> {
    /// A member.
    Member(M),
    /// A former member.
    Removed,
    /// Neither.
    Stranger,
}

/// Why a member is no longer part of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// An operator removed it.
    Removed,
    /// A recovery or a restore has replaced its whole cluster.
    Replaced {
        /// The new cluster.
        by: u64,
    },
}

impl Removal {
    /// Extracts the removal from a refusal's metadata, if it reports one.
    pub fn of(refusal: &Status) -> Option<Self> {
        if !refusal.metadata().contains_key(REMOVED_KEY) {
            return None;
        }

        match number(refusal.metadata(), SUCCESSOR_KEY, 16) {
            Some(by) => Some(Self::Replaced { by }),
            None => Some(Self::Removed),
        }
    }

    /// The refusal that tells `member` of its removal.
    pub(super) fn refusal(self, member: MemberId) -> Status {
        let mut refusal = Status::failed_precondition(format!("member {member} was removed from the cluster{self}"));
        refusal.metadata_mut().insert(REMOVED_KEY, MetadataValue::from_static("true"));
        if let Self::Replaced { by } = self {
            refusal.metadata_mut().insert(SUCCESSOR_KEY, hexadecimal(&[by]));
        }
        refusal
    }
}

/// Formats a suffix for the sentence "... was removed from the cluster".
impl std::fmt::Display for Removal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Removed => Ok(()),
            Self::Replaced { by } => write!(f, ", which a recovery or a restore has replaced with cluster {by:x}"),
        }
    }
}

/// The cluster and the member that a call comes from.
pub(super) fn sender(metadata: &MetadataMap) -> Option<(u64, MemberId)> {
    Some((number(metadata, CLUSTER_KEY, 16)?, MemberId(number(metadata, FROM_KEY, 16)?)))
}

/// A member that has called this process, and so expects a member of its own cluster at this address.
#[derive(Clone, Debug)]
pub struct CallingPeer {
    /// Its cluster.
    pub cluster: u64,
    /// Its id.
    pub member: MemberId,
    /// Its peer URLs.
    pub urls: Vec<Url>,
}

/// Returns the sender of a call. Returns `None` for a fence call, whose sender is only trying to stop a replaced
/// cluster, and expects none of its own peers here.
pub fn calling_peer(headers: &http::HeaderMap) -> Option<CallingPeer> {
    if headers.contains_key(REPLACES_KEY) {
        return None;
    }

    let metadata = MetadataMap::from_headers(headers.clone());
    let (cluster, member) = sender(&metadata)?;
    Some(CallingPeer { cluster, member, urls: peer_urls(&metadata) })
}

/// The caller's peer URLs, without those that cannot be parsed.
fn peer_urls(metadata: &MetadataMap) -> Vec<Url> {
    let urls = text(metadata, URLS_KEY).unwrap_or_default();
    urls.split(',').filter_map(|url| Url::parse(url).ok()).collect()
}

/// Turns `request` into a fence call (see `fence.rs`). It adds the `clusters` that this cluster has replaced, and this
/// cluster's number of `members`.
pub(super) fn with_fence<T>(mut request: Request<T>, clusters: &[u64], members: usize) -> Request<T> {
    request.metadata_mut().insert(REPLACES_KEY, hexadecimal(clusters));
    request.metadata_mut().insert(MEMBERS_KEY, MetadataValue::from(members));
    request
}

/// Returns the number of members in the cluster that has sent a fence call.
pub(super) fn member_count(metadata: &MetadataMap) -> u64 {
    number(metadata, MEMBERS_KEY, 10).unwrap_or_default()
}

/// The refusal for a caller whose cluster must stop, because the cluster `own` has the same predecessor and takes
/// precedence.
pub(super) fn outranked_refusal(own: u64) -> Status {
    let mut refusal =
        Status::failed_precondition(format!("cluster {own:x} was made from the same cluster, and continues"));
    refusal.metadata_mut().insert(RIVAL_KEY, hexadecimal(&[own]));
    refusal
}

/// Returns the cluster that takes precedence, if `refusal` was made by [`outranked_refusal`].
pub(super) fn rival(refusal: &Status) -> Option<u64> {
    number(refusal.metadata(), RIVAL_KEY, 16)
}

/// Returns the replaced clusters that a fence call lists. The result is empty for any other call.
pub(super) fn replaced_clusters(metadata: &MetadataMap) -> Vec<u64> {
    let ids = text(metadata, REPLACES_KEY).unwrap_or_default();
    ids.split(',').take(PREDECESSORS_MAX).filter_map(|id| u64::from_str_radix(id, 16).ok()).collect()
}

/// What a caller knows about the receiver's past. The receiver compares it with its data directory, to detect that the
/// directory is outdated or belongs to another cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct History {
    /// The receiver's newest boot that the caller knows of; 0 if it knows of none.
    pub boot: u64,
    /// The number that distinguishes clusters that were founded separately with equal ids; 0 if it is not known.
    pub founding: u32,
}

impl History {
    /// Adds this history to the metadata of `request`.
    pub(super) fn add_to<T>(self, mut request: Request<T>) -> Request<T> {
        request.metadata_mut().insert(TO_BOOT_KEY, MetadataValue::from(self.boot));
        request.metadata_mut().insert(FOUNDING_KEY, MetadataValue::from(self.founding));
        request
    }

    /// The history in the metadata of a call, if it has one.
    pub(super) fn of(metadata: &MetadataMap) -> Option<Self> {
        let founding = number(metadata, FOUNDING_KEY, 10)?.try_into().ok()?;
        Some(Self { boot: number(metadata, TO_BOOT_KEY, 10)?, founding })
    }
}

/// What to do about a member that is older than [`OLDEST_PEER`].
pub fn upgrade_advice() -> String {
    let (major, minor) = OLDEST_PEER;
    format!("install Mechi {major}.{minor}.0 on all members first, and only then a later version")
}

/// The major and minor number of a version such as `1.2.3`.
fn release(version: &str) -> Option<(u64, u64)> {
    let mut numbers = version.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

fn text<'a>(metadata: &'a MetadataMap, key: &str) -> Option<&'a str> {
    metadata.get(key)?.to_str().ok()
}

fn number(metadata: &MetadataMap, key: &str, radix: u32) -> Option<u64> {
    u64::from_str_radix(text(metadata, key)?, radix).ok()
}

fn hexadecimal(ids: &[u64]) -> MetadataValue<Ascii> {
    let ids: Vec<String> = ids.iter().map(|id| format!("{id:x}")).collect();
    ids.join(",").parse().expect("hexadecimal digits and commas are metadata")
}

impl Hello {
    /// Makes a request to member `to` with this member's handshake.
    pub fn request<T>(&self, message: T, to: MemberId, lane: Lane) -> Request<T> {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();

        metadata.insert(PROTOCOL_KEY, MetadataValue::from(self.protocol));
        metadata.insert(VERSION_KEY, MetadataValue::from_static(env!("CARGO_PKG_VERSION")));
        metadata.insert(LANE_KEY, MetadataValue::from_static(lane.name()));
        metadata.insert(LEVEL_KEY, MetadataValue::from(feature_level::LEVEL));
        if !self.urls.is_empty()
            && let Ok(urls) = self.urls.parse::<MetadataValue<Ascii>>()
        {
            metadata.insert(URLS_KEY, urls);
        }
        for (key, id) in [(CLUSTER_KEY, self.cluster), (FROM_KEY, self.own.0), (TO_KEY, to.0)] {
            metadata.insert(key, hexadecimal(&[id]));
        }
        request
    }

    /// Checks the handshake of a call. Returns the state that is kept for the calling member, and the content of its
    /// handshake.
    ///
    /// `standing` looks up whether an id belongs to a member. An unknown caller may be a new member whose addition this
    /// member has not applied yet. So if it has sent its peer URLs, it is passed to `register_peer`, which returns
    /// `None` if there are too many peers.
    ///
    /// # Errors
    ///
    /// `FailedPrecondition`, with a sentence that names both sides.
    pub fn check<M>(
        &self,
        metadata: &MetadataMap,
        standing: impl Fn(MemberId) -> Standing<M>,
        register_peer: impl Fn(MemberId, Vec<Url>) -> Option<M>,
    ) -> Result<(M, Caller), Status> {
        let own = self.own;
        let version = text(metadata, VERSION_KEY).unwrap_or("unknown").to_owned();
        let from = self.check_addressing(metadata, &version)?;
        if release(&version).is_none_or(|release| release < OLDEST_PEER) {
            let why = format!("member {from} runs version {version}, which is too old for member {own}");
            return Err(Status::failed_precondition(format!("{why}: {}", upgrade_advice())));
        }

        let urls = peer_urls(metadata);
        let member = match standing(from) {
            Standing::Member(member) => Some(member),
            Standing::Removed => return Err(Removal::Removed.refusal(from)),
            Standing::Stranger if urls.is_empty() => None,
            Standing::Stranger => register_peer(from, urls.clone()),
        };
        let Some(member) = member else {
            let why = format!("member {from} is not among the members that member {own} knows");
            return Err(Status::failed_precondition(why));
        };

        let lane = if text(metadata, LANE_KEY) == Some(Lane::Bulk.name()) { Lane::Bulk } else { Lane::Urgent };
        let feature_level = text(metadata, LEVEL_KEY).and_then(|level| level.parse().ok());
        let feature_level = feature_level.ok_or_else(|| self.lacks(LEVEL_KEY))?;
        Ok((member, Caller { from, version, lane, feature_level, urls }))
    }

    /// Checks that a call uses this member's protocol version, and is addressed to this cluster and this member.
    /// Returns the caller's id.
    fn check_addressing(&self, metadata: &MetadataMap, version: &str) -> Result<MemberId, Status> {
        let own = self.own;
        let refuse = |why: String| Status::failed_precondition(why);
        let required = |key: &str, radix: u32| number(metadata, key, radix).ok_or_else(|| self.lacks(key));

        let protocol = required(PROTOCOL_KEY, 10)?;
        let from = MemberId(required(FROM_KEY, 16)?);
        if protocol != self.protocol {
            return Err(refuse(format!(
                "member {from} (version {version}) speaks protocol {protocol}, member {own} (version {}) protocol {}",
                env!("CARGO_PKG_VERSION"),
                self.protocol
            )));
        }

        let cluster = required(CLUSTER_KEY, 16)?;
        if cluster != self.cluster {
            let ours = self.cluster;
            return Err(refuse(format!("member {from} {OTHER_CLUSTER} {cluster:x}, member {own} to cluster {ours:x}")));
        }

        let to = MemberId(required(TO_KEY, 16)?);
        if to != own {
            return Err(refuse(format!("member {from} means to reach member {to}, but this is member {own}")));
        }
        Ok(from)
    }

    fn lacks(&self, key: &str) -> Status {
        Status::failed_precondition(format!("the caller of member {} does not say its {key}", self.own))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(own: u64) -> Hello {
        Hello { cluster: 0xc1, own: MemberId(own), urls: String::new(), protocol: PROTOCOL }
    }

    fn refused(_: MemberId, _: Vec<Url>) -> Option<()> {
        panic!("only a stranger that says where to reach it is taken in");
    }

    fn member_a(id: MemberId) -> Standing<()> {
        if id == MemberId(0xa) { Standing::Member(()) } else { Standing::Stranger }
    }

    #[test]
    fn a_known_member_of_the_cluster_is_accepted() {
        let request = hello(0xa).request((), MemberId(0xb), Lane::Bulk);
        let ((), caller) = hello(0xb).check(request.metadata(), member_a, refused).unwrap();
        assert_eq!((caller.from, caller.lane), (MemberId(0xa), Lane::Bulk));
        assert_eq!(caller.feature_level, feature_level::LEVEL);
    }

    #[test]
    fn a_member_of_a_release_before_the_oldest_peer_is_refused_with_the_way_to_upgrade() {
        let check = |version| {
            let mut request = hello(0xa).request((), MemberId(0xb), Lane::Bulk);
            request.metadata_mut().insert(VERSION_KEY, MetadataValue::from_static(version));
            hello(0xb).check(request.metadata(), member_a, refused)
        };

        for version in ["0.3.9", "unknown"] {
            let refusal = check(version).unwrap_err();
            let why = format!(
                "member a runs version {version}, which is too old for member b: install Mechi 0.4.0 on all members \
                 first, and only then a later version"
            );
            assert_eq!((refusal.code(), refusal.message()), (tonic::Code::FailedPrecondition, why.as_str()));
            assert_eq!(Removal::of(&refusal), None, "the caller must keep its data");
        }
        for version in ["0.4.0", "0.10.1", "1.0.0-rc.1"] {
            assert_eq!(check(version).unwrap().1.version, version);
        }
    }

    #[test]
    fn a_member_says_where_to_reach_it() {
        let moved = Hello { urls: "http://a:1,http://b:2".into(), ..hello(0xa) };
        let request = moved.request((), MemberId(0xb), Lane::Bulk);
        let urls = hello(0xb).check(request.metadata(), member_a, refused).unwrap().1.urls;
        let texts = |urls: &[Url]| urls.iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(texts(&urls), ["http://a:1", "http://b:2"]);
        let stranger = |_| Standing::<Vec<Url>>::Stranger;
        let (taken_in, _) = hello(0xb).check(request.metadata(), stranger, |_, urls| Some(urls)).unwrap();
        assert_eq!(texts(&taken_in), ["http://a:1", "http://b:2"]);
        let is_full = hello(0xb).check(request.metadata(), stranger, |_, _| None);
        assert!(is_full.is_err(), "it knows too many");
    }

    #[test]
    fn a_removed_member_learns_that_it_was_removed() {
        let request = hello(0xa).request((), MemberId(0xb), Lane::Bulk);
        let refusal = hello(0xb).check(request.metadata(), |_| Standing::<()>::Removed, refused).unwrap_err();
        assert_eq!(Removal::of(&refusal), Some(Removal::Removed));
        let replaced = Removal::Replaced { by: 0xc2 };
        assert_eq!(Removal::of(&replaced.refusal(MemberId(0xa))), Some(replaced));
        let refusal = hello(0xb).check(request.metadata(), |_| Standing::<()>::Stranger, refused).unwrap_err();
        assert_eq!(Removal::of(&refusal), None);
    }

    #[test]
    fn a_refusal_names_both_members() {
        let request = |hello: Hello, to| hello.request((), MemberId(to), Lane::Urgent);
        let newer = Hello { protocol: 2, ..hello(0xa) };
        let elsewhere = Hello { cluster: 0xc2, ..hello(0xa) };
        for (request, text) in [
            (request(elsewhere, 0xb), "member a belongs to cluster c2, member b to cluster c1"),
            (request(hello(0xa), 0xd), "member a means to reach member d, but this is member b"),
            (request(hello(0xe), 0xb), "member e is not among the members that member b knows"),
            (Request::new(()), "the caller of member b does not say its mechi-protocol"),
        ] {
            let status = hello(0xb).check(request.metadata(), member_a, refused).unwrap_err();
            assert_eq!((status.code(), status.message()), (tonic::Code::FailedPrecondition, text));
        }
        let status = hello(0xb).check(request(newer, 0xb).metadata(), member_a, refused).unwrap_err();
        let text = status.message();
        assert!(text.contains("speaks protocol 2") && text.ends_with("protocol 1"), "{text}");
    }
}
