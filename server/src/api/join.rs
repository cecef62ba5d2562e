//! The HTTP route that `mechi join` calls to add a member to the cluster. The peer listener serves it.

use super::current_member::CurrentMember;
use crate::admission::request_budget::bodies;
use crate::config::safeguards::Safeguards;
use crate::limits::JOIN_REQUEST_BYTES_MAX;
use crate::member::join::admit::{PATH, admit};
use crate::tls::Sides;
use anyhow::{Context, Result};
use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::middleware::map_request;
use axum::routing::post;
use bytes::Bytes;
use http::StatusCode;
use mechi_core::outcome::Error;

/// The route for requests to join. Any failure gets the status 403, with the reason as text.
pub fn router(current: CurrentMember, tls: Sides, safeguards: Safeguards) -> Router {
    let handler = move |body: Bytes| async move {
        let response = respond(&current, &tls, &safeguards, &body).await;
        response.map_err(|error| (StatusCode::FORBIDDEN, format!("{error:#}\n")))
    };

    Router::new()
        .route(PATH, post(handler))
        .layer(DefaultBodyLimit::max(JOIN_REQUEST_BYTES_MAX))
        .layer(map_request(bodies::bound))
}

/// Admits a new member. The request and the response are JSON.
async fn respond(current: &CurrentMember, tls: &Sides, safeguards: &Safeguards, body: &[u8]) -> Result<String> {
    let request = serde_json::from_slice(body).context("read the request")?;
    let member = current.handle().ok_or(Error::Stopped)?;
    let admission = admit(&member, tls, safeguards, &request).await?;
    Ok(serde_json::to_string(&admission)?)
}
