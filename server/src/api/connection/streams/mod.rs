//! Serves a client's HTTP/2 connection in one task, which accepts the streams and answers most of them itself.
//!
//! Most calls are short, and a task and a channel for each would be a large part of their cost. So the connection polls
//! the futures of its calls. A batch of responses then wakes one task, and leaves with one write. The handler of a call
//! that may be slow or long spawns a task for it.
//!
//! When the task runs, it polls the calls that are ready, and lets the crate `h2` read and accept new streams.
//! It repeats both until no new call has begun, and only then flushes the socket.

mod waker;

use super::coalescing_io::{self, CoalescingIo, IoControl};
use super::http2::Translator;
use super::http2_input::HeaderBlocks;
use super::metered_io::Metered;
use super::remote::Remote;
use super::service::{Error, Limits, stopped};
use crate::admission::request_budget::CLIENTS;
use crate::api::grpc::limits::HEADER_BYTES_MAX;
use crate::config::Keepalive;
use crate::config::limits::{
    CONNECTION_WINDOW_BYTES, RAPID_RESETS_MAX, SEND_BUFFER_BYTES, SMALL_FRAMES_BYTES_MAX, STREAM_WINDOW_BYTES,
};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, CatchUnwind};
use futures_util::stream::{FuturesUnordered, StreamExt};
use h2::server::{Builder, Connection, SendResponse};
use h2::{Ping, PingPong, Reason, RecvStream};
use http::Request;
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use waker::MutingWaker;

/// Serves a connection until its client leaves, or until its streams have ended after `shutdown` turned true.
///
/// `open` gets each new stream. It returns the future that answers the stream, or `None` if the stream is answered
/// already or has a task of its own. The future must not compute for long, because the other streams wait meanwhile.
/// Dropping an unanswered stream resets it.
///
/// # Errors
///
/// The connection breaks, or the client violates HTTP/2.
pub async fn serve<I, S>(
    io: I,
    remote: Remote,
    open: S,
    limits: Limits,
    mut shutdown: watch::Receiver<bool>,
) -> Result<(), Error>
where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    S: FnMut(Request<RecvStream>, SendResponse<Bytes>) -> Option<BoxFuture<'static, ()>> + Send + 'static,
{
    let io = Metered::new(io, HeaderBlocks::new(), &CLIENTS);
    let (io, control) = coalescing_io::split(io, Translator::new(remote));
    let connection = tokio::select! {
        connection = handshake(io, &control, limits) => connection?,
        () = stopped(&mut shutdown) => return Ok(()),
    };

    let mut server = Server::new(connection, control, open, limits.keepalive, shutdown);
    poll_fn(|cx| server.poll(cx)).await
}

/// The state of a connection after its handshake.
struct Server<I, S> {
    jobs: FuturesUnordered<Job>,
    connection: Connection<CoalescingIo<I>, Bytes>,
    control: IoControl<I>,
    /// The handler of new streams.
    open: S,

    muting_waker: Arc<MutingWaker>,
    /// `muting_waker` as a `Waker`, to pass to `h2`.
    h2_waker: Waker,
    /// Whether the last poll only yielded to the runtime, without doing any work.
    has_yielded: bool,

    /// Detects a "rapid reset" attack. It rises by one for each call that was reset before it began, and falls by one
    /// for every call that was not.
    rapid_resets: usize,
    /// Why the server has aborted the connection, if it has.
    abort_cause: Option<&'static str>,
}

/// The result of accepting all streams that have arrived.
enum Accepted {
    NewCalls,
    NoNewCall,
    Closed(Result<(), Error>),
}

impl<I, S> Server<I, S>
where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    S: FnMut(Request<RecvStream>, SendResponse<Bytes>) -> Option<BoxFuture<'static, ()>>,
{
    fn new(
        mut connection: Connection<CoalescingIo<I>, Bytes>,
        control: IoControl<I>,
        open: S,
        keepalive: Keepalive,
        shutdown: watch::Receiver<bool>,
    ) -> Self {
        let pings = connection.ping_pong().expect("only this function takes the handle for pings");

        // The monitors of shutdown and of pings are in the same set as the calls, which saves wake-ups.
        // `FuturesUnordered` reschedules its task whenever one poll has visited all of its futures, and the normally
        // idle monitors keep that from happening.
        let jobs = FuturesUnordered::new();
        jobs.push(Job::Monitor(wait_for_shutdown(shutdown).boxed()));
        jobs.push(Job::Monitor(wait_for_ping_timeout(pings, control.clone(), keepalive).boxed()));

        let muting_waker = Arc::new(MutingWaker::default());
        let h2_waker = Waker::from(muting_waker.clone());
        Self {
            jobs,
            connection,
            control,
            open,
            muting_waker,
            h2_waker,
            has_yielded: false,
            rapid_resets: 0,
            abort_cause: None,
        }
    }

    /// Does all work that is ready. Returns `Ready` when the connection has ended.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        // If the task of one stream has woken the connection, the tasks of other streams may be about to send too.
        // Yielding once lets them run first, so that all their messages leave with one write.
        if self.muting_waker.take_woken() && !self.has_yielded {
            self.has_yielded = true;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.has_yielded = false;
        self.control.wake_on_read(cx.waker());

        loop {
            self.muting_waker.mute(cx);
            self.poll_jobs(cx);
            self.muting_waker.unmute();

            match self.accept_streams() {
                Accepted::NewCalls => {}
                Accepted::NoNewCall => return self.flush(cx),
                Accepted::Closed(result) => {
                    return match self.abort_cause.or(self.control.fault()) {
                        Some(cause) => Poll::Ready(Err(cause.into())),
                        None => Poll::Ready(result),
                    };
                }
            }
        }
    }

    fn poll_jobs(&mut self, cx: &mut Context<'_>) {
        while let Poll::Ready(Some(event)) = self.jobs.poll_next_unpin(cx) {
            match event {
                Event::CallEnded => {}
                Event::Shutdown => self.connection.graceful_shutdown(),
                Event::PingTimeout => self.abort(Reason::NO_ERROR, "a ping was not answered in time"),
            }
        }
    }

    /// Polls `h2`, which reads frames and buffers responses, and starts a call for each new stream.
    fn accept_streams(&mut self) -> Accepted {
        let mut has_new_calls = false;
        loop {
            let polled = self.connection.poll_accept(&mut Context::from_waker(&self.h2_waker));
            match polled {
                Poll::Ready(Some(Ok((request, respond)))) => has_new_calls |= self.start_call(request, respond),
                Poll::Ready(Some(Err(error))) => return Accepted::Closed(Err(error.into())),
                Poll::Ready(None) => return Accepted::Closed(Ok(())),
                Poll::Pending if has_new_calls => return Accepted::NewCalls,
                Poll::Pending => return Accepted::NoNewCall,
            }
        }
    }

    /// Passes a new stream to the handler. Returns whether that has added a job.
    fn start_call(&mut self, request: Request<RecvStream>, mut respond: SendResponse<Bytes>) -> bool {
        // Start no handler if the client has already reset the call (CVE-2023-44487, "rapid reset").
        let is_reset = respond.poll_reset(&mut Context::from_waker(Waker::noop())).is_ready();
        if is_reset {
            self.rapid_resets += 1;
            if self.rapid_resets == RAPID_RESETS_MAX {
                self.abort(Reason::ENHANCE_YOUR_CALM, "too many calls were reset before they began");
            }
            return false;
        }
        self.rapid_resets = self.rapid_resets.saturating_sub(1);

        let Some(call) = (self.open)(request, respond) else { return false };
        self.jobs.push(Job::Call(AssertUnwindSafe(call).catch_unwind()));
        true
    }

    /// Sends GOAWAY with `reason`, and makes the connection end with `cause` as its error.
    fn abort(&mut self, reason: Reason, cause: &'static str) {
        self.abort_cause = Some(cause);
        self.connection.abrupt_shutdown(reason);
    }

    /// Writes the buffered frames to the socket. Returns `Ready` only if the connection must end.
    fn flush(&self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        let flushed = self.control.flush(cx);

        // The client of an aborted connection may never read, so the server does not wait for the flush to finish.
        if let Some(cause) = self.abort_cause {
            return Poll::Ready(Err(cause.into()));
        }
        match flushed {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error.into())),
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
        }
    }
}

/// Exchanges the preface and the settings of HTTP/2.
async fn handshake<I: AsyncRead + AsyncWrite + Unpin>(
    io: CoalescingIo<I>,
    control: &IoControl<I>,
    limits: Limits,
) -> Result<Connection<CoalescingIo<I>, Bytes>, Error> {
    let mut handshake = builder(limits).handshake(io);
    poll_fn(|cx| {
        let polled = handshake.poll_unpin(cx);
        // The server's settings are only buffered so far, and the client may wait for them.
        match control.flush(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error.into())),
            _ => polled.map_err(Error::from),
        }
    })
    .await
}

fn builder(limits: Limits) -> Builder {
    let mut builder = Builder::new();
    builder
        .max_concurrent_streams(limits.max_concurrent_streams)
        .max_header_list_size(HEADER_BYTES_MAX)
        // The next two limits of `h2` are disabled, because the `Translator` gives the same protection: it pauses
        // reading, and drops the frames of closed streams.
        .max_pending_accept_reset_streams(usize::MAX)
        .max_local_error_reset_streams(None)
        .data_frame_budget(SMALL_FRAMES_BYTES_MAX)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buffer_size(SEND_BUFFER_BYTES);
    builder
}

/// A future that the connection's task polls.
enum Job {
    /// Answers one stream. A panic is caught, because a bug in one call must not end the others.
    Call(CatchUnwind<AssertUnwindSafe<BoxFuture<'static, ()>>>),
    /// Waits for a reason to end the connection.
    Monitor(BoxFuture<'static, Event>),
}

/// The result of a [`Job`].
enum Event {
    CallEnded,
    Shutdown,
    PingTimeout,
}

impl Future for Job {
    type Output = Event;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Event> {
        match self.get_mut() {
            Self::Call(call) => call.poll_unpin(cx).map(|_| Event::CallEnded),
            Self::Monitor(monitor) => monitor.poll_unpin(cx),
        }
    }
}

async fn wait_for_shutdown(mut shutdown: watch::Receiver<bool>) -> Event {
    stopped(&mut shutdown).await;
    Event::Shutdown
}

/// Pings the client whenever it has been silent for the keepalive interval. Returns if an answer is late.
async fn wait_for_ping_timeout<I>(mut pings: PingPong, control: IoControl<I>, keepalive: Keepalive) -> Event {
    let Some(interval) = keepalive.interval else { return std::future::pending().await };
    loop {
        let due = control.last_received() + interval;
        if due > tokio::time::Instant::now() {
            tokio::time::sleep_until(due).await;
            continue;
        }

        let Ok(pong) = tokio::time::timeout(keepalive.timeout, pings.ping(Ping::opaque())).await else {
            return Event::PingTimeout;
        };
        if pong.is_err() {
            // The connection is closing anyway.
            return std::future::pending().await;
        }
    }
}

#[cfg(test)]
pub(crate) mod rig;
#[cfg(test)]
mod tests;
