//! A connection whose streams are answered by a closure.

use super::*;
use crate::api::connection::Limits;
use std::time::Duration;
use tokio::task::JoinHandle;

/// A timeout that no test should reach.
const LONG: Duration = Duration::from_secs(60);

pub(crate) struct Served {
    pub(crate) stop: watch::Sender<bool>,
    pub(crate) ended: JoinHandle<Result<(), Error>>,
}

pub(crate) fn start<I, F>(io: I, each: F) -> Served
where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: FnMut(Request<RecvStream>, SendResponse<Bytes>) -> Option<BoxFuture<'static, ()>> + Send + 'static,
{
    start_pinging(io, None, LONG, each)
}

/// Pings after `interval` of silence and waits `timeout` for the answer.
pub(crate) fn start_pinging<I, F>(io: I, interval: Option<Duration>, timeout: Duration, each: F) -> Served
where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: FnMut(Request<RecvStream>, SendResponse<Bytes>) -> Option<BoxFuture<'static, ()>> + Send + 'static,
{
    let (stop, shutdown) = watch::channel(false);
    let limits = Limits { max_concurrent_streams: 2_000, keepalive: Keepalive { interval, timeout } };
    Served { stop, ended: tokio::spawn(serve(io, Remote::default(), each, limits, shutdown)) }
}
