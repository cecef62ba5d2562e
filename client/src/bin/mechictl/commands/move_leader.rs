//! `move-leader`: transfers the leadership to another member.

use crate::call::Call;
use crate::exit::{Exit, bad_args};
use crate::printers::Reply;
use crate::session::Session;

/// Finds the leader among the endpoints, and sends it the request.
pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    if call.args().len() != 1 {
        return Err(bad_args("move-leader command needs 1 argument"));
    }
    let wanted = call.text(0)?;

    let session = Session::open(call).await?;
    let target = super::member::resolve_id(&session, &wanted, |why| why).await?;

    let endpoints = session.client.endpoints().to_vec();
    for endpoint in &endpoints {
        let member = session.at(endpoint)?;
        let status = member.ask_or_exit(member.client.status()).await?;

        let is_leader = status.header.is_some_and(|header| header.member_id == status.leader);
        if is_leader {
            let response = member.ask_or_exit(member.client.move_leader(target)).await?;
            return session.print(&Reply::MoveLeader(status.leader, target, response));
        }
    }
    Err(bad_args(format!("no leader endpoint given at [{}]", endpoints.join(" "))))
}
