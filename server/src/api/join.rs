//! The peer listener's route for `mechi join`.

use super::current::CurrentMember;
use crate::limits::JOIN_REQUEST_BYTES_MAX;
use crate::member::join::admit::{PATH, admit};
use crate::tls::Sides;
use crate::unfinished::bodies;
use anyhow::Context;
use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::middleware::map_request;
use axum::routing::post;
use bytes::Bytes;
use http::StatusCode;
use mechi_core::outcome::Error;

/// The route that answers requests to join.
pub fn router(current: CurrentMember, tls: Sides) -> Router {
    let answer = move |body: Bytes| async move {
        let admitted = async {
            let request = serde_json::from_slice(&body).context("read the request")?;
            let admission = admit(&current.handle().ok_or(Error::Stopped)?, &tls, &request).await?;
            anyhow::Ok(serde_json::to_string(&admission)?)
        };
        admitted.await.map_err(|error| (StatusCode::FORBIDDEN, format!("{error:#}\n")))
    };
    Router::new()
        .route(PATH, post(answer))
        .layer(DefaultBodyLimit::max(JOIN_REQUEST_BYTES_MAX))
        .layer(map_request(bodies::bound))
}
