//! Shares of the budget, and the connections that are closed.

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

fn budget() -> &'static Budget {
    Box::leak(Box::new(Budget::new(16 * MIB)))
}

fn fill(outbox: &Arc<Outbox>) -> Vec<Charge> {
    std::iter::from_fn(|| outbox.try_charge(MIB)).collect()
}

#[test]
fn a_connection_at_its_share_waits_and_stalls_neither_others_nor_its_own_small_responses() {
    let budget = budget();
    let (slow, other) = (budget.outbox(), budget.outbox());
    let mut held = fill(&slow);
    assert_eq!(held.len(), 4);
    let mut next = pin!(slow.charge(MIB));
    assert!(next.as_mut().now_or_never().is_none());
    assert!(other.try_charge(MIB).is_some() && slow.try_charge(UNSENT_SMALL_BYTES).is_some());
    held.pop();
    assert!(slow.try_charge(MIB).is_none(), "the waiting response goes first");
    assert!(next.now_or_never().is_some());
    drop(held);
    assert_eq!((budget.used(), budget.waiting.load(SeqCst)), (0, 0));
}

#[test]
fn unread_ranges_and_watches_make_no_other_response_wait() {
    let budget = budget();
    let outboxes: Vec<_> = (0..5).map(|_| budget.outbox()).collect();
    let lists: Vec<_> = outboxes.iter().filter_map(|outbox| outbox.try_charge_range(4 * MIB)).collect();
    assert_eq!((lists.len(), budget.room()), (3, 4 * MIB));
    let _events = outboxes[0].charge_admitted(20 * MIB, 0);

    assert!(outboxes[0].try_charge(MIB).is_some() && outboxes[0].try_charge(UNSENT_SMALL_BYTES).is_some());
    assert!(outboxes[0].piece_turn().now_or_never().is_some());
    let large: Vec<_> = outboxes.iter().filter_map(|outbox| outbox.try_charge(2 * MIB)).collect();
    assert_eq!(large.len(), 2, "large responses still have a bound");
}

#[test]
fn a_used_up_budget_closes_the_largest_stalled_connections_and_none_that_reads() {
    let budget = budget();
    let outboxes: Vec<_> = (0..10).map(|_| budget.outbox()).collect();
    let held: Vec<_> = outboxes.iter().map(fill).collect();
    assert_eq!(held.iter().map(Vec::len).collect::<Vec<_>>(), [4, 4, 1, 1, 1, 1, 1, 1, 1, 1]);
    for _ in 0..4 {
        assert_eq!(closed(&outboxes), [0; 0]);
        outboxes[0].note_progress();
        budget.shed(memory(10), SECOND);
    }
    assert_eq!(closed(&outboxes), [1]);
}

#[test]
fn a_shortage_of_memory_closes_all_stalled_connections_although_the_budget_has_room() {
    for (percent, seconds) in [(80, 3), (90, 1)] {
        let budget = budget();
        let outboxes: Vec<_> = (0..4).map(|_| budget.outbox()).collect();
        let _held: Vec<_> = outboxes[..3].iter().map(|outbox| outbox.try_charge(MIB).unwrap()).collect();
        for _ in 0..=seconds {
            budget.shed(memory(70), SECOND);
        }
        assert_eq!(closed(&outboxes), [0; 0]);
        outboxes[0].note_progress();
        budget.shed(memory(percent), Duration::ZERO);
        assert_eq!(closed(&outboxes), [1, 2]);
    }
}

#[test]
fn critical_memory_closes_the_connections_with_the_most_calls_if_calls_take_much_of_it() {
    let budget = budget();
    let outboxes: Vec<_> = (0..3).map(|_| budget.outbox()).collect();
    let open = |at: usize, calls| Vec::from_iter((0..calls).map(|_| outboxes[at].open_call()));
    let _few = (open(0, 1), open(2, 500));
    budget.shed(memory(90), SECOND);
    assert_eq!(closed(&outboxes), [0; 0]);

    let _flood = open(1, 5_000);
    assert!(budget.crowding().now_or_never().is_some(), "the flood brings the check forward");
    budget.shed(memory(80), SECOND);
    assert_eq!(closed(&outboxes), [0; 0]);
    budget.shed(memory(90), SECOND);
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
    let budget: &'static Budget = Box::leak(Box::new(Budget::new(UNSENT_SMALL_BYTES)));
    let outboxes = [budget.outbox_of(Some(socket.clone()))];

    mechi_harness::wait::blocking_within(Duration::from_secs(60), || {
        while server.write(&[0; 16 << 10]).is_ok() {
            socket.note_write();
        }
        budget.shed(memory(10), SECOND);
        outboxes[0].why_closed.get().ok_or("it is open")
    })
    .unwrap();

    socket.release();
    drop(server);
    assert_eq!(client.read_to_end(&mut Vec::new()).unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[test]
fn a_message_counts_until_its_last_piece_is_dropped() {
    let outbox = budget().outbox();
    let message = Bytes::from_iter((0..MIB + 1).map(|at| at as u8));
    let mut pieces: Vec<_> = outbox.try_charge(MIB).unwrap().attach(message.clone()).collect();
    assert_eq!(pieces.concat(), message);
    pieces.truncate(1);
    assert_eq!((outbox.budget.used(), outbox.has_progressed.load(Relaxed)), (MIB, true));
    pieces.clear();
    assert_eq!(outbox.budget.used(), 0);
}
