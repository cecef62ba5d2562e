//! The route of the member's report. The crate `mechi-report` has its format and its reasons.

use super::responses::{self, method_not_allowed};
use super::state::{Asker, Shared};
use crate::api::connection::Remote;
use crate::auth::Credentials;
use crate::telemetry::{activity, troubles};
use axum::Router;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::get;
use mechi_report::{PATH, Report};

/// The route for client URLs, where the caller may prove who it is.
pub(super) fn client_route() -> Router<Shared> {
    let serve = |State(shared): State<Shared>, request: Request| {
        let asker = request.extensions().get::<Remote>().map(|remote| Asker {
            credentials: Credentials::read(request.headers(), remote.name.as_ref()),
            address: remote.address,
        });
        report(shared, asker)
    };
    Router::new().route(PATH, get(serve).fallback(method_not_allowed))
}

/// The route for metrics URLs. They may be open to callers who cannot reach the client URLs, so they give no names.
pub(super) fn metrics_route() -> Router<Shared> {
    Router::new().route(PATH, get(|State(shared): State<Shared>| report(shared, None)).fallback(method_not_allowed))
}

async fn report(shared: Shared, asker: Option<Asker>) -> Response {
    let of_member = (shared.member.report)(asker).await;
    let metrics = String::from_utf8(shared.render_metrics()).expect("the metrics are text");
    let mut report = Report {
        name: shared.name.clone(),
        runs: activity::runs(),
        troubles: troubles::recent(),
        metrics,
        ..of_member
    };

    if !report.has_names {
        remove_names(&mut report);
    }
    responses::json(serde_json::to_string(&report).expect("a report is JSON"))
}

fn remove_names(report: &mut Report) {
    report.members.clear();
    report.clients.clear();
    for peer in &mut report.peers {
        peer.why_lost.clear();
    }

    for trouble in &mut report.troubles {
        trouble.detail.clear();
        // The ids of members are in the metrics too.
        if trouble.kind != troubles::Kind::LostPeer {
            trouble.subject.clear();
        }
    }
}
