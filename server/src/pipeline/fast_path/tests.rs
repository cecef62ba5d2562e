//! What the fast path assumes of tokio's scheduler; `docs/internals/fast-path.md` says what breaks without each.

use super::*;
use std::io::Write;
use std::sync::mpsc::{Receiver, channel};
use std::thread::{self, ThreadId};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

/// Ends a failing test.
const TIMEOUT: Duration = Duration::from_secs(60);

fn runtime(workers: usize) -> Runtime {
    Builder::new_multi_thread().worker_threads(workers).enable_all().build().unwrap()
}

/// Waits until all workers are parked, which makes their counts odd.
fn wait_until_idle(runtime: &Runtime) {
    let metrics = runtime.metrics();
    while (0..metrics.num_workers()).any(|worker| metrics.worker_park_unpark_count(worker).is_multiple_of(2)) {
        thread::yield_now();
    }
}

/// A suspended task: the sender wakes it, and the receiver gets the thread that then runs it.
fn sleeper(runtime: &Runtime) -> (oneshot::Sender<()>, Receiver<ThreadId>) {
    let ((wake, woken), (report, thread)) = (oneshot::channel(), channel());
    runtime.spawn(async move {
        report.send(thread::current().id()).unwrap();
        woken.await.unwrap();
        report.send(thread::current().id()).unwrap();
    });
    thread.recv().unwrap();
    wait_until_idle(runtime);
    (wake, thread)
}

/// A task that runs `then` once the returned socket is written to.
fn reader(runtime: &Runtime, then: impl FnOnce() + Send + 'static) -> std::os::unix::net::UnixStream {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair().unwrap();
    theirs.set_nonblocking(true).unwrap();
    let (report, has_begun) = channel();
    runtime.spawn(async move {
        let socket = UnixStream::from_std(theirs).unwrap();
        report.send(()).unwrap();
        socket.readable().await.unwrap();
        then();
    });
    has_begun.recv().unwrap();
    wait_until_idle(runtime);
    ours
}

#[test]
fn one_woken_task_runs_on_the_worker_that_woke_it() {
    let runtime = runtime(2);
    let (wake, ran_on) = sleeper(&runtime);
    let waker = runtime.spawn(async move {
        wake.send(()).unwrap();
        // Time for the other worker to take the task, if it could.
        thread::sleep(Duration::from_millis(50));
        thread::current().id()
    });
    assert_eq!(runtime.block_on(waker).unwrap(), ran_on.recv().unwrap());
}

#[test]
fn a_second_woken_task_moves_the_first_to_another_worker() {
    let runtime = runtime(2);
    let ((first, ran_on), (second, _ran_on)) = (sleeper(&runtime), sleeper(&runtime));
    let waker = runtime.spawn(async move {
        first.send(()).unwrap();
        second.send(()).unwrap();
        ran_on.recv_timeout(TIMEOUT).is_ok_and(|thread| thread != thread::current().id())
    });
    assert!(runtime.block_on(waker).unwrap());
}

#[test]
fn a_woken_task_runs_before_its_waker_returns_from_a_yield() {
    let runtime = runtime(2);
    let (wake, ran_on) = sleeper(&runtime);
    let waker = runtime.spawn(async move {
        wake.send(()).unwrap();
        tokio::task::yield_now().await;
        ran_on.try_recv().is_ok()
    });
    assert!(runtime.block_on(waker).unwrap());
}

#[test]
fn a_loop_that_only_consumes_budget_lets_its_worker_poll_sockets() {
    let (runtime, (report, has_read)) = (runtime(1), channel());
    let mut socket = reader(&runtime, move || report.send(()).unwrap());
    runtime.spawn(async move {
        socket.write_all(b"x").unwrap();
        loop {
            tokio::task::coop::consume_budget().await;
        }
    });
    let read = has_read.recv_timeout(TIMEOUT);
    runtime.shutdown_background();
    assert_eq!(read, Ok(()));
}

#[test]
fn a_tick_makes_another_worker_poll_sockets_while_the_polling_one_blocks() {
    let (runtime, (report, events), (release, released)) = (runtime(2), channel(), channel::<()>());
    let path =
        FastPath { runtime: runtime.handle().clone().into(), waits_for_disk: true.into(), ..FastPath::default() };
    let blocked = report.clone();
    let mut hangs = reader(&runtime, move || {
        blocked.send("blocks").unwrap();
        let _ = released.recv();
    });
    let mut other = reader(&runtime, move || report.send("reads").unwrap());
    hangs.write_all(b"x").unwrap();
    assert_eq!(events.recv_timeout(TIMEOUT), Ok("blocks"));
    other.write_all(b"x").unwrap();
    path.keep_network_alive();
    assert_eq!(events.recv_timeout(TIMEOUT), Ok("reads"));
    drop(release);
}

#[test]
fn the_only_worker_of_a_runtime_may_not_block() {
    for (workers, may_block) in [(1, false), (2, true)] {
        let runtime = runtime(workers);
        assert_eq!(FastPath { runtime: runtime.handle().clone().into(), ..FastPath::default() }.may_block(), may_block);
    }
}
