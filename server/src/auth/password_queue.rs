//! The order in which clients get the threads that hash and check passwords.
//!
//! A client that logs in has no user yet, so the fair queues cannot tell it from other clients. Instead it passes five
//! *gates*, which are semaphores. Each gate is shared by one group of requests. In order, the groups are:
//!
//! 1. the requests of the same connection;
//! 2. the requests from the same machine with the same password;
//! 3. the requests from the same machine for the same user;
//! 4. all requests from the same machine;
//! 5. all requests.
//!
//! Each gate has as many *seats* as there are threads, and gives them out in order of arrival. A flood of similar
//! requests therefore queues up at an early gate, and delays other clients by only a few checks.
//!
//! Waiting requests take memory, which is counted in *places*: one for a small request, and more for a large one.
//!
//! Invariants: all clients take their seats in the same order, so they cannot deadlock. A gate exists only while it has
//! a client.

use super::tokens::{Hash, hash};
use crate::limits::{PASSWORD_PLACE_BYTES, PASSWORDS_CONNECTION_WAITING_MAX, PASSWORDS_WAITING_MAX};
use mechi_core::outcome::Error;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The number of gates that a client passes.
const GATE_COUNT: usize = 5;

/// A client that needs a password to be hashed or checked.
#[derive(Clone, Copy, Debug, Default)]
pub struct Applicant<'a> {
    /// Its address, if it came over TCP.
    pub address: Option<SocketAddr>,
    /// The user whose password it is.
    pub user: &'a str,
    /// The size of its request, which stays in memory while it waits.
    pub request_bytes: usize,
}

/// The gates at which clients wait.
pub(super) struct Turns {
    threads: usize,
    /// The gates that have a client.
    gates: Arc<Mutex<HashMap<Key, Gate>>>,
}

/// Identifies a gate. It is not `Debug`, since the hash of a password must not reach a log.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Key {
    Connection(Option<SocketAddr>),
    Password(Option<IpAddr>, Hash),
    User(Option<IpAddr>, Hash),
    Machine(Option<IpAddr>),
    All,
}

struct Gate {
    seats: Arc<Semaphore>,
    /// The places of all clients that use this gate, whether or not they have passed it yet.
    places: usize,
}

/// One client's places at its gates, and the seats that it has taken so far.
pub(super) struct Turn {
    gates: Arc<Mutex<HashMap<Key, Gate>>>,
    keys: [Key; GATE_COUNT],
    places: usize,
    seats: Vec<OwnedSemaphorePermit>,
}

impl Turns {
    pub(super) fn new(threads: usize) -> Self {
        Self { threads, gates: Arc::default() }
    }

    /// Waits until a thread is free for `applicant`; it is free again when the turn is dropped.
    ///
    /// # Errors
    ///
    /// `TooManyRequests` if too many requests are waiting. A small request is never refused if its connection has no
    /// other request in the queue.
    pub(super) async fn take(&self, applicant: Applicant<'_>, password: &str) -> Result<Turn, Error> {
        let (mut turn, gates) = self.enter(applicant, password)?;
        for gate in gates {
            turn.seats.push(gate.acquire_owned().await.expect("it is never closed"));
        }
        Ok(turn)
    }

    /// Registers the applicant at all its gates. Returns its turn, which holds no seats yet, and the semaphore of each
    /// gate.
    fn enter(&self, applicant: Applicant<'_>, password: &str) -> Result<(Turn, [Arc<Semaphore>; GATE_COUNT]), Error> {
        let Applicant { address, user, request_bytes } = applicant;
        let machine = address.map(|address| address.ip().to_canonical());
        let keys = [
            Key::Connection(address),
            Key::Password(machine, hash(password.as_bytes())),
            Key::User(machine, hash(user.as_bytes())),
            Key::Machine(machine),
            Key::All,
        ];
        let places = 1 + request_bytes / PASSWORD_PLACE_BYTES;

        let mut gates = self.gates.lock();
        let places_at = |key: Key| gates.get(&key).map_or(0, |gate| gate.places);
        let connection_places = places_at(Key::Connection(address));
        let is_connection_full = connection_places >= PASSWORDS_CONNECTION_WAITING_MAX;
        let is_member_full = places_at(Key::All) >= PASSWORDS_WAITING_MAX;
        let is_small_and_alone = connection_places == 0 && places == 1;
        if is_connection_full || (is_member_full && !is_small_and_alone) {
            return Err(Error::TooManyRequests);
        }

        let seats = keys.map(|key| {
            let gate = gates.entry(key).or_insert_with(|| Gate::new(self.threads));
            gate.places += places;
            gate.seats.clone()
        });
        Ok((Turn { gates: self.gates.clone(), keys, places, seats: Vec::new() }, seats))
    }
}

impl Gate {
    fn new(seats: usize) -> Self {
        Self { seats: Arc::new(Semaphore::new(seats)), places: 0 }
    }
}

impl fmt::Debug for Turns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Turns({} threads)", self.threads)
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut gates = self.gates.lock();
        for key in &self.keys {
            let Some(gate) = gates.get_mut(key) else { continue };
            gate.places -= self.places;
            if gate.places == 0 {
                gates.remove(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    fn applicant(machine: u8, port: u16, user: &str) -> Applicant<'_> {
        Applicant { address: Some(([10, 0, 0, machine], port).into()), user, request_bytes: 20 }
    }

    /// How many of `crowd` are served before `late`, which arrives after all of them.
    fn served_before(crowd: Vec<(Applicant<'_>, &str)>, late: Applicant<'_>) -> usize {
        let turns = Turns::new(1);
        let mut waiting: Vec<_> =
            crowd.into_iter().map(|(applicant, password)| Box::pin(turns.take(applicant, password))).collect();
        let mut late = Box::pin(turns.take(late, "right"));
        for served in 0.. {
            let mut running = Vec::new();
            waiting.retain_mut(|turn| turn.now_or_never().map(|turn| running.push(turn.unwrap())).is_none());
            if late.as_mut().now_or_never().is_some() {
                return served;
            }
            assert_eq!(running.len(), 1);
        }
        unreachable!("the crowd is finite")
    }

    #[test]
    fn a_client_that_differs_in_connection_password_user_or_machine_overtakes_a_crowd() {
        let names: Vec<String> = (0..70).map(|n| n.to_string()).collect();
        let crowds: [Vec<(_, &str)>; 4] = [
            names.iter().map(|guess| (applicant(1, 1, "root"), guess.as_str())).collect(),
            (0..70).map(|port| (applicant(1, port, "root"), "wrong")).collect(),
            (0..).zip(&names).map(|(port, guess)| (applicant(1, port, "ann"), guess.as_str())).collect(),
            (0..).zip(&names).map(|(port, guess)| (applicant(2, port, guess), guess.as_str())).collect(),
        ];
        for crowd in crowds {
            assert_eq!(served_before(crowd, applicant(1, 99, "root")), 1);
        }
    }

    #[test]
    fn full_queues_refuse_all_but_the_only_small_request_of_a_connection() {
        let turns = Turns::new(1);
        let enter = |applicant| turns.enter(applicant, "secret");
        let large = |port| Applicant {
            request_bytes: PASSWORDS_CONNECTION_WAITING_MAX * PASSWORD_PLACE_BYTES,
            ..applicant(1, port, "ann")
        };
        let mut waiting = vec![enter(large(0)).unwrap()];
        assert_eq!(enter(applicant(1, 0, "ann")).err(), Some(Error::TooManyRequests));
        waiting.extend((1..100).map_while(|port| enter(large(port)).ok()));
        assert_eq!(waiting.len(), PASSWORDS_WAITING_MAX / PASSWORDS_CONNECTION_WAITING_MAX);
        waiting.push(enter(applicant(1, 100, "root")).unwrap());
        assert_eq!(enter(applicant(1, 100, "root")).err(), Some(Error::TooManyRequests));
        drop(waiting);
        assert!(turns.gates.lock().is_empty());
    }
}
