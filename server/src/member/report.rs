//! The part of the report that only an open member knows: its state, and its view of the others.

use super::handle::MemberHandle;
use crate::limits::REPORT_WAIT_MAX;
use crate::peer::PeerStatus;
use crate::telemetry::clients::CLIENTS;
use futures_util::future::join_all;
use mechi_proto::etcdserverpb as pb;
use mechi_report::{Client, Listed, Peer, State};
use prometheus::core::Collector;

impl MemberHandle {
    /// What this member does, and why it does not serve. `has_started` says whether its start is complete.
    pub fn state(&self, has_started: bool) -> (State, String) {
        let status = self.status();
        if let Some(why) = status.why_stepped_out() {
            return (State::SteppedOut, why);
        }
        if status.leader == 0 {
            return (State::NoLeader, "it waits for a leader".to_owned());
        }
        if has_started {
            return (State::Serving, String::new());
        }

        let transfers = self.metrics().network.snapshot_receive_inflights_total.collect();
        let mut senders = transfers.iter().flat_map(|family| family.get_metric());
        let reason = if senders.any(|sender| sender.get_gauge().get_value() > 0.0) {
            "it receives a copy of the leader's data".to_owned()
        } else {
            format!("it catches up, and has applied {} entries", status.applied_index)
        };
        (State::CatchingUp, reason)
    }

    /// This member's view of the others.
    pub async fn peers_for_report(&self) -> Vec<Peer> {
        let describe = async |PeerStatus { id, active_since, loss }| {
            let reached = tokio::time::timeout(REPORT_WAIT_MAX, self.reached(id.0)).await.ok().and_then(Result::ok);
            let entries_behind = reached.and_then(|reached| Some(reached.leader.saturating_sub(reached.member?)));
            let peer = Peer { id: id.0, entries_behind, ..Peer::default() };
            if active_since.is_some() {
                return peer;
            }
            let lost_seconds = Some(loss.since.elapsed().as_secs());
            Peer { lost_seconds, has_left: loss.has_left, why_lost: loss.why, ..peer }
        };
        join_all(self.0.peers.status().into_iter().map(describe)).await
    }

    /// The list of members.
    pub fn members_for_report(&self) -> Vec<Listed> {
        let listed = |pb::Member { id, name, peer_ur_ls: peer_urls, client_ur_ls: client_urls, is_learner }| Listed {
            id,
            name,
            peer_urls,
            client_urls,
            is_learner,
        };
        self.members().into_iter().map(listed).collect()
    }

    /// The recent clients, each with whether its certificate's name has a role.
    pub fn clients_for_report(&self) -> Vec<Client> {
        let mut clients = CLIENTS.recent();
        let state = self.reads().state.read();
        for client in &mut clients {
            client.has_role = state.auth.users().get(&client.name).is_some_and(|user| !user.record.roles.is_empty());
        }
        clients
    }
}
