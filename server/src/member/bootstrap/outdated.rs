//! Refuses a data directory that is older than what the other members know of this one: a restored backup, or a copy.
//!
//! Such a member has forgotten votes and entries. It must not vote again in terms in which it has voted, nor help to elect
//! a leader that lacks what it acknowledged. So it asks before raft starts. Members that are starting themselves know
//! nothing yet; a leader later finds the loss in the member's answers.

use super::{Bootstrap, ask};
use crate::config::Config;
use crate::config::urls::Url;
use crate::limits::KNOWN_CONNECT_TIMEOUT;
use crate::member::cluster::{ClusterInfo, PATH, Progress, REACHED_PATH};
use crate::tls::Tls;
use anyhow::{Result, bail};
use mechi_core::types::{Index, MemberId, Term};
use std::num::NonZeroU64;
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio::time::timeout;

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

impl Bootstrap {
    /// Compares the directory, which was just opened, with what the other members know.
    ///
    /// - Errors: it is older; with what to do.
    pub async fn refuse_outdated(
        &self,
        config: &Config,
        tls: Option<&Arc<Tls>>,
        others: &[(MemberId, Vec<Url>)],
        own: Position,
    ) -> Result<()> {
        let refused = config.data_dir.join(REFUSED_PATH);
        let noted = std::fs::read_to_string(&refused).unwrap_or_default();
        // With another last entry, the log was replaced since.
        let boot = noted.strip_prefix(&format!("{} ", own.last)).and_then(|boot| boot.parse::<NonZeroU64>().ok());
        let own = Position { boot: boot.map_or(own.boot, NonZeroU64::get), ..own };
        let mut asked = JoinSet::new();
        let member = self.identity.member_id;
        for url in others.iter().filter_map(|(_, urls)| urls.first()) {
            let (url, tls) = (url.to_string(), tls.cloned());
            asked.spawn(async move {
                let known = timeout(KNOWN_CONNECT_TIMEOUT, known(&url, tls.as_deref(), member)).await;
                let known: Position = known.ok().and_then(Result::ok).unwrap_or_default();
                // A leader of an earlier term may know entries that were replaced since.
                if known.term < own.term { Position { last: 0, ..known } } else { known }
            });
        }
        while let Some(known) = asked.join_next().await {
            check(&config.data_dir.display().to_string(), member, own, known?).inspect_err(|_| {
                // The start is refused in any case.
                let _ = std::fs::write(&refused, format!("{} {}", own.last, own.boot));
            })?;
        }
        // Usually there is none.
        let _ = std::fs::remove_file(&refused);
        Ok(())
    }
}

/// What the member at `url` knows of `member`.
async fn known(url: &str, tls: Option<&Tls>, member: u64) -> Result<Position> {
    let info: ClusterInfo = serde_json::from_slice(&ask::once(url, tls, PATH).await?)?;
    let boot = info.members.iter().find(|known| known.id == member).map_or(0, |known| known.boot);
    // Only the leader knows how far the member's log reached.
    let reached = ask::once(url, tls, &format!("{REACHED_PATH}/{member}")).await;
    let reached: Option<Progress> = reached.ok().and_then(|answer| serde_json::from_slice(&answer).ok());
    let last = reached.and_then(|reached| reached.member).unwrap_or_default();
    Ok(Position { boot, last, term: reached.map_or(0, |reached| reached.term) })
}

/// `own.boot` is the number of this start, which is higher than that of any before.
fn check(directory: &str, member: u64, own: Position, known: Position) -> Result<()> {
    if known.boot < own.boot && known.last <= own.last {
        return Ok(());
    }
    bail!(
        "data directory {directory} is older than what its cluster knows of member {member:x}: it has been started {} times and \
         has entries up to {}, the cluster knows of {} starts and of entries up to {}. It is a restored backup or a copy, and \
         has forgotten votes and writes that the cluster relies on. Put the newest state of the directory back; if that is \
         lost, run `mechictl member replace {member:x}`, delete the directory, and start the member as that command says",
        own.boot - 1,
        own.last,
        known.boot,
        known.last,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_older_if_another_start_or_a_later_entry_is_known() {
        let own = Position { boot: 3, last: 100, term: 2 };
        let is_refused = |boot, last| check("d", 7, own, Position { boot, last, term: 2 }).is_err();
        assert!(!is_refused(0, 0), "nothing is known");
        assert!(!is_refused(2, 100));
        assert!(is_refused(3, 100), "the directory was copied before its third start");
        assert!(is_refused(2, 101), "it was copied during its second one");
    }
}
