//! Refuses an outdated data directory, such as a restored backup or an old copy. It is detected because the other
//! members know of later starts or entries of this member.
//!
//! Such a member has forgotten votes and entries. It must not vote again in terms in which it has voted, nor help to
//! elect a leader that lacks entries which it acknowledged. So it asks the other members before raft starts.
//!
//! If the other members are down at that time, two later checks still apply. Each peer's handshake names the newest
//! boot of this member that the peer knows of, and a leader sees from this member's responses if it has lost entries.

use super::{Bootstrap, advice};
use crate::config::Config;
use crate::member::peer_client;
use crate::member::peer_info::{ClusterInfo, Progress, REACHED_PATH};
use crate::member::peer_probe::Reply;
use crate::peer::Transport;
use crate::tls::Tls;
use anyhow::{Context, Error, Result, anyhow};
use futures_util::future::join_all;
use mechi_core::types::{Index, Term};
use std::io::ErrorKind;
use std::num::NonZeroU64;

/// When a start is first refused as outdated, its last index and boot counter are recorded in this file.
///
/// Each start raises the counter, so without this file an outdated directory would pass after a few attempts.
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
    /// Whether the cluster knows of a start or an entry that the directory lacks.
    fn is_older_than(self, known: Self) -> bool {
        // `self.boot` is the number of the current start, which the cluster cannot know yet. So an equal number must
        // come from a start that the directory has forgotten.
        let lacks_start = known.boot >= self.boot;
        // Ignore the report of a leader of an earlier term: its entries may have been legitimately replaced since.
        let lacks_entry = known.term >= self.term && known.last > self.last;
        lacks_start || lacks_entry
    }
}

impl Bootstrap {
    /// Compares the directory, which was just opened, with what the other members know.
    ///
    /// # Errors
    ///
    /// The directory is older. The message says what to do.
    pub(super) async fn refuse_outdated(
        &self,
        config: &Config,
        tls: Option<&Tls>,
        replies: &[Reply],
        own: Position,
    ) -> Result<()> {
        let mut questions = Vec::new();
        for reply in replies {
            if let Some(info) = reply.info()
                && info.cluster_id == self.identity.cluster_id
            {
                questions.push(self.position_known_to(reply, info, Transport::brief(config, tls)));
            }
        }

        for known in join_all(questions).await {
            if own.is_older_than(known) {
                return Err(self.outdated(config, own, known));
            }
        }
        Ok(())
    }

    /// Returns this member's position as the sender of `reply` knows it.
    async fn position_known_to(&self, reply: &Reply, info: &ClusterInfo, transport: Transport<'_>) -> Position {
        let own_id = self.identity.member_id;
        let boot = info.members.iter().find(|known| known.id == own_id).map_or(0, |known| known.boot);

        // Only the leader knows how far the member's log reached.
        let progress: Option<Progress> =
            peer_client::json(&reply.url, transport, &format!("{REACHED_PATH}/{own_id}")).await;
        match progress {
            Some(progress) => Position { boot, last: progress.member.unwrap_or_default(), term: progress.term },
            None => Position { boot, last: 0, term: 0 },
        }
    }

    /// Records that the directory is outdated, and returns the refusal.
    pub(crate) fn outdated(&self, config: &Config, own: Position, known: Position) -> Error {
        // The start is refused even if the file cannot be written.
        let _ = std::fs::write(config.data_dir.join(REFUSED_PATH), format!("{} {}", own.last, own.boot));

        let member = self.identity.member_id;
        let entries = if known.last > own.last {
            format!("; its entries end at {}, and it has acknowledged {}", own.last, known.last)
        } else {
            String::new()
        };
        // A repair makes the boot number jump, so the number does not count the starts.
        anyhow!(
            "data directory {} is older than what its cluster knows of member {member:x}: its last start has the \
             serial number {}, and the cluster knows of {}{entries}. It is a restored backup or a copy, and has \
             forgotten votes and writes that the cluster relies on. If the member runs elsewhere with its newest data, \
             leave this one stopped. If you are restoring the whole cluster, another member was not restored this \
             time: restore it, too. {}",
            config.data_dir.display(),
            own.boot - 1,
            known.boot,
            advice::replace(config, member)
        )
    }
}

/// If a start with this log was refused before, returns `own` with the boot counter of that start. Otherwise returns
/// `own` unchanged.
pub(crate) fn with_boot_of_first_refusal(config: &Config, own: Position) -> Result<Position> {
    let bytes = match std::fs::read(config.data_dir.join(REFUSED_PATH)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(own),
        read => read.with_context(|| format!("read {REFUSED_PATH} in {}", config.data_dir.display()))?,
    };
    let text = String::from_utf8_lossy(&bytes);

    // If the file names another last index, the log was replaced or has grown since.
    let Some(boot_text) = text.strip_prefix(&format!("{} ", own.last)) else { return Ok(own) };
    let boot = boot_text.parse::<NonZeroU64>().map_or(own.boot, NonZeroU64::get);
    Ok(Position { boot, ..own })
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
