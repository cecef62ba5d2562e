//! The HTTP route that a damaged member calls to get help in repairing its data. The peer listener serves it.

use super::current_member::CurrentMember;
use crate::admission::request_budget::bodies;
use crate::limits::JOIN_REQUEST_BYTES_MAX;
use crate::member::repair::donor::PATH;
use anyhow::{Context, Result};
use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::middleware::map_request;
use axum::routing::post;
use bytes::Bytes;
use http::StatusCode;
use mechi_core::outcome::Error;

/// The route for repair requests. Any failure gets the status 503, with the reason as text.
///
/// Unlike the route of `mechi join`, it needs a peer's certificate.
pub fn router(current: CurrentMember) -> Router {
    let handler = move |body: Bytes| async move {
        let response = respond(&current, &body).await;
        response.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, format!("{error:#}\n")))
    };

    Router::new()
        .route(PATH, post(handler))
        .layer(DefaultBodyLimit::max(JOIN_REQUEST_BYTES_MAX))
        .layer(map_request(bodies::bound))
}

/// Passes a request for a repair to the open member. The request and the response are JSON.
async fn respond(current: &CurrentMember, body: &[u8]) -> Result<String> {
    let request = serde_json::from_slice(body).context("read the request")?;
    let member = current.handle().ok_or(Error::Stopped)?;
    let donation = member.donate(request).await?;
    Ok(serde_json::to_string(&donation)?)
}
