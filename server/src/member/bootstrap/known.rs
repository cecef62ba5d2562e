//! Refuses a member that lost its data directory: it must not take part like a new one.
//!
//! It could vote again in terms in which it has voted, and help to elect a leader that lacks entries which it
//! acknowledged. So it asks the other members before it starts: if their list has its client URLs, it has taken part
//! before.
//!
//! - Source: etcd `server/etcdserver/api/membership/cluster_util.go`, `isMemberBootstrapped`.

use super::{Bootstrap, ask};
use crate::tls::Tls;
use anyhow::{Context, Result, bail};
use serde_json::Value;
use std::sync::Arc;
use tokio::task::JoinSet;

/// Refuses the start of this member if another one knows that it has taken part before.
///
/// - Shape: call it before the member opens, and only without data. The own peer URLs must be served already: the
///   members of a new cluster all ask each other.
/// - Errors: etcd's sentence, and what to do. A member that does not run is skipped.
pub async fn refuse_known(bootstrap: &Bootstrap, tls: Option<&Arc<Tls>>) -> Result<()> {
    let own = bootstrap.identity.member_id;
    let mut asked = JoinSet::new();
    for member in bootstrap.others() {
        let (peer, urls, tls) = (member.id, member.peer_ur_ls.clone(), tls.cloned());
        asked.spawn(async move {
            for url in &urls {
                let answer = ask::until_answered(url, tls.as_deref(), "/members").await;
                match answer.and_then(|body| is_known(&body, own)) {
                    Ok(known) => return known,
                    Err(error) if error.is::<ask::Unanswered>() => tracing::warn!(
                        peer = format!("{peer:x}"),
                        %error,
                        "a peer took too long to tell whether it knows this member"
                    ),
                    Err(error) => tracing::info!(
                        peer = format!("{peer:x}"),
                        error = format!("{error:#}"),
                        "a peer does not answer yet"
                    ),
                }
            }
            false
        });
    }
    while let Some(answer) = asked.join_next().await {
        if answer.context("ask the peers")? {
            bail!(
                "member {own:x} has already been bootstrapped: its cluster knows it, but its data directory is empty. \
                 It may have voted for and acknowledged what it does not know any more. Put the newest state of the \
                 directory back, or give this machine a new place in the cluster: `mechictl member replace {own:x}`"
            );
        }
    }
    Ok(())
}

fn is_known(body: &[u8], own: u64) -> Result<bool> {
    let members: Value = serde_json::from_slice(body).context("read the list of members")?;
    let members = members.as_array().context("the list of members is not a list")?;
    let has_urls = |member: &Value| member["clientURLs"].as_array().is_some_and(|urls| !urls.is_empty());
    Ok(members.iter().any(|member| member["id"].as_u64() == Some(own) && has_urls(member)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_known_once_it_has_published_its_client_urls() {
        let body = br#"[{"id":7,"peerURLs":["http://a:1"]},{"id":8,"name":"b","clientURLs":["http://b:1"]}]"#;
        assert!(!is_known(body, 7).unwrap());
        assert!(is_known(body, 8).unwrap());
        assert!(!is_known(body, 9).unwrap());
        assert!(!is_known(b"[]", 7).unwrap());
        assert!(is_known(b"not json", 7).is_err());
    }
}
