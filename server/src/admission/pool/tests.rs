//! Shares of the pool, and the connections that are closed.

use super::*;
use crate::config::memory::Usage;
use futures_util::FutureExt;
use std::pin::pin;

const MIB: usize = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);

/// A container of 100 MiB, of which `percent` are charged.
fn memory(percent: u64) -> Usage {
    Usage { limit_bytes: 100 << 20, charged_bytes: percent << 20 }
}

fn closed(outboxes: &[Arc<Outbox>]) -> Vec<usize> {
    (0..outboxes.len()).filter(|at| outboxes[*at].why_closed.get().is_some()).collect()
}

fn pool() -> &'static Pool {
    Box::leak(Box::new(Pool::new(16 * MIB)))
}

fn fill(outbox: &Arc<Outbox>) -> Vec<Charge> {
    std::iter::from_fn(|| outbox.try_charge(MIB)).collect()
}

#[test]
fn a_connection_at_its_cap_waits_and_stalls_neither_others_nor_its_own_small_responses() {
    let pool = pool();
    let (slow, other) = (pool.outbox(), pool.outbox());
    let mut held = fill(&slow);
    assert_eq!(held.len(), 4);
    let mut next = pin!(slow.charge(MIB));
    assert!(next.as_mut().now_or_never().is_none());
    assert!(other.try_charge(MIB).is_some() && slow.try_charge(UNSENT_SMALL_BYTES).is_some());
    held.pop();
    assert!(slow.try_charge(MIB).is_none(), "the waiting response goes first");
    assert!(next.now_or_never().is_some());
    drop(held);
    assert_eq!((pool.response_bytes(), pool.waiting.load(SeqCst)), (0, 0));
}

#[test]
fn unread_ranges_and_watches_make_no_other_response_wait() {
    let pool = pool();
    let outboxes: Vec<_> = (0..5).map(|_| pool.outbox()).collect();
    let lists: Vec<_> = outboxes.iter().filter_map(|outbox| outbox.try_charge_range(4 * MIB)).collect();
    assert_eq!((lists.len(), pool.room()), (2, 8 * MIB));
    let _events = outboxes[0].charge_admitted(20 * MIB, 0);

    assert!(outboxes[0].try_charge(MIB).is_some() && outboxes[0].try_charge(UNSENT_SMALL_BYTES).is_some());
    assert!(outboxes[0].piece_turn().now_or_never().is_some());
    let large: Vec<_> = outboxes.iter().filter_map(|outbox| outbox.try_charge(2 * MIB)).collect();
    assert_eq!(large.len(), 2, "large responses still have a bound");
}

#[test]
fn any_number_of_connections_at_their_caps_leave_a_quarter_of_the_pool_free() {
    let pool = pool();
    let outboxes: Vec<_> = (0..100).map(|_| pool.outbox()).collect();
    let unread = |outbox: &Arc<Outbox>| Vec::from_iter(std::iter::from_fn(|| outbox.try_charge_range(8 << 10)));
    let held: Vec<_> = outboxes.iter().map(unread).collect();

    assert_eq!(held[0].len() * (8 << 10), 4 * MIB);
    assert!((4 * MIB..5 * MIB).contains(&pool.room()), "{}", pool.room());
}

#[test]
fn a_used_up_budget_closes_the_largest_stalled_connections_and_none_that_reads() {
    let pool = pool();
    let outboxes: Vec<_> = (0..10).map(|_| pool.outbox()).collect();
    let held: Vec<_> = outboxes.iter().map(fill).collect();
    assert_eq!(held.iter().map(Vec::len).collect::<Vec<_>>(), [4, 3, 2, 1, 1, 1, 1, 1, 1, 1]);
    for _ in 0..4 {
        assert_eq!(closed(&outboxes), [0; 0]);
        outboxes[0].note_progress();
        pool.shed(memory(10), SECOND);
    }
    assert_eq!(closed(&outboxes), [1, 2]);
}

#[test]
fn a_shortage_of_memory_closes_stalled_connections_only_as_far_as_they_are_its_cause() {
    for (percent, mib_each, expected) in [(88, 1, &[][..]), (70, 5, &[]), (80, 5, &[2]), (90, 5, &[2])] {
        let pool = pool();
        let outboxes: Vec<_> = (0..4).map(|_| pool.outbox()).collect();
        let _held: Vec<_> = outboxes[..3].iter().map(|outbox| outbox.charge_admitted(mib_each * MIB, 0)).collect();
        for _ in 0..=3 {
            pool.shed(memory(70), SECOND);
        }
        outboxes[0].note_progress();
        pool.shed(memory(percent), Duration::ZERO);
        assert_eq!(closed(&outboxes), expected, "{percent} %");
    }
}

#[test]
fn writes_share_the_pool_with_responses_and_neither_keeps_the_other_out() {
    let pool = pool();
    let (flood, other) = (pool.outbox(), pool.outbox());
    let writes: Vec<_> = std::iter::from_fn(|| flood.hold_write(MIB)).collect();
    assert_eq!((writes.len(), pool.room()), (14, 2 * MIB));
    assert!(other.hold_write(MIB).is_some() && flood.hold_write(100).is_some() && flood.try_charge(MIB).is_some());
    drop(writes);

    let _unread = other.charge_admitted(16 * MIB, 0);
    assert_eq!(std::iter::from_fn(|| flood.hold_write(MIB)).collect::<Vec<_>>().len(), 6);
    assert_eq!(pool.request_bytes(), 0);
}

#[test]
fn critical_memory_closes_the_connections_with_the_most_calls_if_calls_take_much_of_it() {
    let pool = pool();
    let outboxes: Vec<_> = (0..3).map(|_| pool.outbox()).collect();
    let open = |at: usize, calls| Vec::from_iter((0..calls).map(|_| outboxes[at].open_call()));
    let _few = (open(0, 1), open(2, 500));
    pool.shed(memory(90), SECOND);
    assert_eq!(closed(&outboxes), [0; 0]);

    let _flood = open(1, 5_000);
    assert!(pool.crowding().now_or_never().is_some(), "the flood brings the check forward");
    pool.shed(memory(80), SECOND);
    assert_eq!(closed(&outboxes), [0; 0]);
    pool.shed(memory(90), SECOND);
    assert_eq!(closed(&outboxes), [1]);
}

#[cfg(target_os = "linux")]
#[test]
fn a_connection_whose_bytes_wait_only_in_the_kernel_counts_and_is_reset() {
    use std::io::{ErrorKind, Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsRawFd;

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (mut server, _) = listener.accept().unwrap();
    server.set_nonblocking(true).unwrap();
    let socket = Arc::new(Socket::new(server.as_raw_fd()));
    let pool: &'static Pool = Box::leak(Box::new(Pool::new(UNSENT_SMALL_BYTES)));
    let outboxes = [pool.outbox_of(Some(socket.clone()))];

    mechi_harness::wait::blocking_within(Duration::from_secs(60), || {
        while server.write(&[0; 16 << 10]).is_ok() {
            socket.note_write();
        }
        pool.shed(memory(10), SECOND);
        outboxes[0].why_closed.get().ok_or("it is open")
    })
    .unwrap();

    socket.release();
    drop(server);
    assert_eq!(client.read_to_end(&mut Vec::new()).unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[test]
fn a_message_counts_until_its_last_piece_is_dropped() {
    let outbox = pool().outbox();
    let message = Bytes::from_iter((0..MIB + 1).map(|at| at as u8));
    let mut pieces: Vec<_> = outbox.try_charge(MIB).unwrap().attach(message.clone()).collect();
    assert_eq!(pieces.concat(), message);
    pieces.truncate(1);
    assert_eq!((outbox.pool.response_bytes(), outbox.has_progressed.load(Relaxed)), (MIB, true));
    pieces.clear();
    assert_eq!(outbox.pool.response_bytes(), 0);
}
