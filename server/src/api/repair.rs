//! The peer listener's route for a damaged member.

use super::current::CurrentMember;
use crate::limits::JOIN_REQUEST_BYTES_MAX;
use crate::member::repair::donor::PATH;
use crate::unfinished::bodies;
use anyhow::Context;
use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::middleware::map_request;
use axum::routing::post;
use bytes::Bytes;
use http::StatusCode;
use mechi_core::outcome::Error;

/// The route that responds to requests for a repair. Unlike that of `mechi join`, it needs a peer's certificate.
pub fn router(current: CurrentMember) -> Router {
    let respond = move |body: Bytes| async move {
        let donated = async {
            let request = serde_json::from_slice(&body).context("read the request")?;
            let donation = current.handle().ok_or(Error::Stopped)?.donate(request).await?;
            anyhow::Ok(serde_json::to_string(&donation)?)
        };
        donated.await.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, format!("{error:#}\n")))
    };
    Router::new()
        .route(PATH, post(respond))
        .layer(DefaultBodyLimit::max(JOIN_REQUEST_BYTES_MAX))
        .layer(map_request(bodies::bound))
}
