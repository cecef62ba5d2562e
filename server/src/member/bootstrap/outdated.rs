//! Refuses a data directory that is older than what the other members know of this one: a restored backup, or a copy.
//!
//! Such a member has forgotten votes and entries. It must not vote again in terms in which it has voted, nor help to elect
//! a leader that lacks what it acknowledged. So it asks before raft starts. A member that starts later names the boot that it
//! knows in its handshake, and a leader finds the loss in the member's responses.

use super::{Bootstrap, advice};
use crate::config::Config;
use crate::member::ask;
use crate::member::cluster::{ClusterInfo, Progress, REACHED_PATH};
use crate::member::survey::Reply;
use crate::peer::Transport;
use crate::tls::Tls;
use anyhow::{Context, Error, Result, anyhow};
use futures_util::future::join_all;
use mechi_core::types::{Index, Term};
use std::io::ErrorKind;
use std::num::NonZeroU64;

/// The last entry and the boot counter at the first refused start. Each start raises the counter, so that an outdated directory
/// would otherwise pass after a few attempts.
const REFUSED_PATH: &str = "member/refused";

/// A member's boot counter and log position, from its directory or as other members know them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The newest boot.
    pub boot: u64,
    /// The last entry.
    pub last: Index,
    /// The newest term.
    pub term: Term,
}

impl Position {
    /// Whether the cluster knows of another start or a later entry. The own boot is the number of this start, which is higher
    /// than that of any before.
    fn is_older_than(self, known: Self) -> bool {
        // A leader of an earlier term may know entries that were replaced since.
        known.boot >= self.boot || known.term >= self.term && known.last > self.last
    }
}

impl Bootstrap {
    /// Compares the directory, which was just opened, with what the other members know.
    ///
    /// - Errors: it is older; with what to do.
    pub(super) async fn refuse_outdated(
        &self,
        config: &Config,
        tls: Option<&Tls>,
        replies: &[Reply],
        own: Position,
    ) -> Result<()> {
        let ours = replies.iter().filter_map(|reply| Some((reply, reply.info()?)));
        let ours = ours.filter(|(_, info)| info.cluster_id == self.identity.cluster_id);
        let known = join_all(ours.map(|(reply, info)| self.known(reply, info, Transport::brief(config, tls)))).await;
        known
            .into_iter()
            .find(|known| own.is_older_than(*known))
            .map_or(Ok(()), |known| Err(self.outdated(config, own, known)))
    }

    /// What the member that gave `reply` knows of this one.
    async fn known(&self, reply: &Reply, info: &ClusterInfo, transport: Transport<'_>) -> Position {
        let own = self.identity.member_id;
        let boot = info.members.iter().find(|known| known.id == own).map_or(0, |known| known.boot);
        // Only the leader knows how far the member's log reached.
        let reached: Option<Progress> = ask::json(&reply.url, transport, &format!("{REACHED_PATH}/{own}")).await;
        let last = reached.and_then(|reached| reached.member).unwrap_or_default();
        Position { boot, last, term: reached.map_or(0, |reached| reached.term) }
    }

    /// Notes that the directory is outdated, and returns the refusal.
    pub(crate) fn outdated(&self, config: &Config, own: Position, known: Position) -> Error {
        // The start is refused in any case.
        let _ = std::fs::write(config.data_dir.join(REFUSED_PATH), format!("{} {}", own.last, own.boot));
        let member = self.identity.member_id;
        let entries = match known.last > own.last {
            true => format!("; its entries end at {}, and it has acknowledged {}", own.last, known.last),
            false => String::new(),
        };
        anyhow!(
            "data directory {} is older than what its cluster knows of member {member:x}: it has been started {} times, and \
             the cluster knows of {} starts{entries}. It is a restored backup or a copy, and has forgotten votes and writes \
             that the cluster relies on. If the member runs elsewhere with its newest data, leave this one stopped. {}",
            config.data_dir.display(),
            own.boot - 1,
            known.boot,
            advice::replace(config, member)
        )
    }
}

/// The position with the boot of the first refused start, if this log was refused before.
pub(crate) fn as_first_refused(config: &Config, own: Position) -> Result<Position> {
    let noted = match std::fs::read(config.data_dir.join(REFUSED_PATH)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(own),
        read => read.with_context(|| format!("read {REFUSED_PATH} in {}", config.data_dir.display()))?,
    };
    // With another last entry, the log was replaced or has grown since.
    let boot = String::from_utf8_lossy(&noted).strip_prefix(&format!("{} ", own.last)).map(str::parse::<NonZeroU64>);
    Ok(Position { boot: boot.and_then(Result::ok).map_or(own.boot, NonZeroU64::get), ..own })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_older_if_another_start_or_a_later_entry_is_known() {
        let own = Position { boot: 3, last: 100, term: 2 };
        let is_refused = |boot, last| own.is_older_than(Position { boot, last, term: 2 });
        assert!(!is_refused(0, 0), "nothing is known");
        assert!(!is_refused(2, 100));
        assert!(is_refused(3, 100), "the directory was copied before its third start");
        assert!(is_refused(2, 101), "it was copied during its second one");
        assert!(!own.is_older_than(Position { boot: 2, last: 101, term: 1 }), "a deposed leader proves nothing");
    }
}
