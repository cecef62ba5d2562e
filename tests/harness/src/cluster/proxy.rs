//! A TCP proxy in front of one port. Each direction of a link can be cut, delayed and made lossy, and connections can
//! be closed.
//!
//! The proxy has a [`Rule`] for each *dialler*, which is the side that opens a connection. In front of a peer port,
//! each other member is a dialler of its own; in front of a client port, all connections count as one.
//!
//! Invariant: like TCP, an open connection neither loses nor reorders data. A cut or a lost packet only holds it up.

use super::dialler::{Pids, identify};
use crate::port::Port;
use crate::rng::Rng;
use anyhow::Result;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// How long a lost packet delays the data that follows it. This is TCP's minimum retransmission timeout.
const RETRANSMIT: Duration = Duration::from_millis(200);

/// The maximum size of a piece: the data that the proxy reads and forwards at once.
const PIECE_BYTES: usize = 64 << 10;

/// The number of pieces that may be queued in one direction of a connection before the sender has to wait.
const PIECES_MAX: usize = 64;

/// The dialler number that all connections share under [`Diallers::Anybody`].
pub(super) const ANYBODY: usize = 0;

/// What happens to data in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// Nothing passes; data waits, as a TCP sender retransmits until the network is back.
    pub is_cut: bool,
    /// Each piece arrives this much later.
    pub delay: Duration,
    /// Percentage of pieces that are lost once: they and the data after them arrive `RETRANSMIT` later.
    pub loss_percent: u64,
}

/// What happens to the connections of one dialler.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    /// Data from the dialler to the server.
    pub to_server: Link,
    /// Data from the server to the dialler.
    pub to_dialler: Link,
    /// A counter. Incrementing it closes the dialler's open connections.
    pub resets: u64,
}

impl Rule {
    fn is_cut(&self) -> bool {
        self.to_server.is_cut || self.to_dialler.is_cut
    }

    /// Changes both directions.
    pub fn both(&mut self, change: impl Fn(&mut Link)) {
        change(&mut self.to_server);
        change(&mut self.to_dialler);
    }
}

/// The sources of connections that a proxy distinguishes.
#[derive(Clone)]
pub enum Diallers {
    /// All connections count as dialler 0.
    Anybody,
    /// Each member is a dialler, and is recognized by the process that owns the socket.
    Members(Pids),
}

/// A proxy; it ends when it is dropped.
pub struct Proxy {
    port: Port,
    shared: Arc<Shared>,
    open: watch::Sender<bool>,
    task: tokio::task::JoinHandle<()>,
}

/// What a proxy shares with its connections.
struct Shared {
    /// The proxy's own port.
    port: u16,
    server: SocketAddr,
    diallers: Diallers,
    rules: Mutex<BTreeMap<usize, watch::Sender<Rule>>>,
    held_up: AtomicU64,
}

impl Proxy {
    /// Listens on a free port and passes connections on to `to`. Must be called within a tokio runtime, on which the
    /// proxy then runs.
    ///
    /// The proxy begins open. While it is closed it does not listen, so that clients are refused as by a host whose
    /// server is down.
    pub fn start(to: SocketAddr, diallers: Diallers, seed: u64) -> Result<Self> {
        let port = Port::keep();
        let (open, is_open) = watch::channel(true);
        let listener = Listener { port: port.number(), socket: Some(bind(port.number())?), is_open };

        let shared = Arc::new(Shared {
            port: port.number(),
            server: to,
            diallers,
            rules: Mutex::default(),
            held_up: AtomicU64::new(0),
        });
        let task = tokio::spawn(accept_connections(listener, shared.clone(), seed));
        Ok(Self { port, shared, open, task })
    }

    /// `127.0.0.1:PORT` at which it listens.
    pub fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Changes the rule for connections from the dialler `from`.
    pub fn change(&self, from: usize, change: impl FnOnce(&mut Rule)) {
        self.shared.rules.lock().expect("no panic while locked").entry(from).or_default().send_modify(change);
    }

    /// Opens or closes the port.
    pub fn set_open(&self, is_open: bool) {
        self.open.send_if_modified(|open| std::mem::replace(open, is_open) != is_open);
    }

    /// How many pieces and connections a rule has held up, delayed or closed so far.
    pub fn held_up(&self) -> u64 {
        self.shared.held_up.load(Ordering::Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Shared {
    /// Subscribes to the rule for a dialler.
    fn rule(&self, dialler: usize) -> watch::Receiver<Rule> {
        self.rules.lock().expect("no panic while locked").entry(dialler).or_default().subscribe()
    }

    fn count_held_up(&self) {
        self.held_up.fetch_add(1, Ordering::Relaxed);
    }
}

/// A port that listens only while the proxy is open.
struct Listener {
    port: u16,
    socket: Option<TcpListener>,
    is_open: watch::Receiver<bool>,
}

impl Listener {
    /// Waits for the next connection and its dialler's address. Returns `None` when the proxy is dropped.
    async fn accept(&mut self) -> Option<(TcpStream, SocketAddr)> {
        loop {
            let is_open = *self.is_open.borrow_and_update();
            if !is_open {
                self.socket = None;
                self.is_open.changed().await.ok()?;
                continue;
            }

            if self.socket.is_none() {
                self.socket = bind(self.port).ok();
            }
            let Some(socket) = &self.socket else {
                // The port is reserved, so the failure is temporary.
                tokio::time::sleep(Duration::from_millis(10)).await;
                continue;
            };

            tokio::select! {
                accepted = socket.accept() => if let Ok(connection) = accepted {
                    return Some(connection);
                },
                changed = self.is_open.changed() => changed.ok()?,
            }
        }
    }
}

fn bind(port: u16) -> std::io::Result<TcpListener> {
    let listener = std::net::TcpListener::bind(("127.0.0.1", port))?;
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener)
}

/// Serves each connection in a task of its own. Dropping this future aborts all connections.
async fn accept_connections(mut listener: Listener, shared: Arc<Shared>, seed: u64) {
    let mut connections = JoinSet::new();
    for number in 0_u64.. {
        let Some((incoming, address)) = listener.accept().await else { return };

        // Remove finished tasks, which the set would otherwise keep.
        while connections.try_join_next().is_some() {}
        connections.spawn(serve(shared.clone(), incoming, address.port(), Rng::new(seed ^ (number << 8))));
    }
}

/// Passes a connection on, until one side ends it or its rule resets it.
async fn serve(shared: Arc<Shared>, incoming: TcpStream, dialler_port: u16, rng: Rng) {
    let dialler = match &shared.diallers {
        Diallers::Anybody => Some(ANYBODY),
        Diallers::Members(pids) => identify(dialler_port, shared.port, pids.clone()).await,
    };
    let Some(dialler) = dialler else { return };

    let mut rule = shared.rule(dialler);
    let resets_before = rule.borrow().resets;
    let relaying = relay(&shared, incoming, rule.clone(), rng);
    tokio::select! {
        // An error needs no report, since both sides notice how their connection has ended.
        _ = relaying => {}
        _ = rule.wait_for(|rule| rule.resets > resets_before) => shared.count_held_up(),
    }
}

/// Connects to the server, and passes data on in both directions until either direction ends.
async fn relay(shared: &Shared, incoming: TcpStream, mut rule: watch::Receiver<Rule>, mut rng: Rng) -> Result<()> {
    // TCP's handshake needs both directions.
    let is_cut = rule.borrow().is_cut();
    if is_cut {
        shared.count_held_up();
        rule.wait_for(|rule| !rule.is_cut()).await?;
    }

    let server = TcpStream::connect(shared.server).await?;
    server.set_nodelay(true)?;
    incoming.set_nodelay(true)?;
    let (dialler_reader, dialler_writer) = incoming.into_split();
    let (server_reader, server_writer) = server.into_split();

    let to_server = Direction { shared, rule: rule.clone(), link_of: |rule| rule.to_server };
    let to_dialler = Direction { shared, rule, link_of: |rule| rule.to_dialler };
    let to_server_rng = Rng::new(rng.next_u64());
    let to_dialler_rng = Rng::new(rng.next_u64());
    tokio::select! {
        ended = to_server.pump(dialler_reader, server_writer, to_server_rng) => ended,
        ended = to_dialler.pump(server_reader, dialler_writer, to_dialler_rng) => ended,
    }
}

/// One direction of one connection.
struct Direction<'a> {
    shared: &'a Shared,
    rule: watch::Receiver<Rule>,
    /// Picks this direction from the rule.
    link_of: fn(&Rule) -> Link,
}

/// Data on its way.
struct Piece {
    arrives_at: Instant,
    bytes: Vec<u8>,
}

impl Direction<'_> {
    /// Passes data on until it ends. A queue lies between reading and writing, so that the delays of pieces overlap.
    async fn pump(&self, from: OwnedReadHalf, to: OwnedWriteHalf, rng: Rng) -> Result<()> {
        let (tx, rx) = mpsc::channel(PIECES_MAX);
        tokio::try_join!(self.read_pieces(from, tx, rng), self.write_pieces(rx, to))?;
        Ok(())
    }

    /// Reads pieces, and decides when each one arrives.
    async fn read_pieces(&self, mut from: OwnedReadHalf, tx: mpsc::Sender<Piece>, mut rng: Rng) -> Result<()> {
        let mut buffer = vec![0; PIECE_BYTES];
        loop {
            let length = from.read(&mut buffer).await?;
            if length == 0 {
                return Ok(());
            }

            let link = self.link();
            let mut delay = link.delay;
            if rng.chance(link.loss_percent) {
                delay += RETRANSMIT;
            }
            if !delay.is_zero() {
                self.shared.count_held_up();
            }

            let piece = Piece { arrives_at: Instant::now() + delay, bytes: buffer[..length].to_vec() };
            if tx.send(piece).await.is_err() {
                return Ok(());
            }
        }
    }

    /// Writes each piece once its time has come and the link is not cut.
    async fn write_pieces(&self, mut rx: mpsc::Receiver<Piece>, mut to: OwnedWriteHalf) -> Result<()> {
        let mut rule = self.rule.clone();
        while let Some(piece) = rx.recv().await {
            if piece.arrives_at > Instant::now() {
                tokio::time::sleep_until(piece.arrives_at).await;
            }
            while self.link().is_cut {
                self.shared.count_held_up();
                rule.wait_for(|rule| !(self.link_of)(rule).is_cut).await?;
            }
            to.write_all(&piece.bytes).await?;
        }

        to.shutdown().await?;
        Ok(())
    }

    /// What the rule says about this direction now.
    fn link(&self) -> Link {
        (self.link_of)(&self.rule.borrow())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A proxy in front of a server that echoes each byte.
    async fn echo() -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let to = listener.local_addr().expect("bound");
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let mut byte = [0];
                    while let Ok(1) = stream.read(&mut byte).await {
                        if stream.write_all(&byte).await.is_err() {
                            return;
                        }
                    }
                });
            }
        });
        Proxy::start(to, Diallers::Anybody, 1).expect("starts")
    }

    async fn ask(stream: &mut TcpStream, byte: u8) -> std::io::Result<u8> {
        stream.write_all(&[byte]).await?;
        let mut answer = [0];
        stream.read_exact(&mut answer).await?;
        Ok(answer[0])
    }

    #[tokio::test]
    async fn a_cut_direction_holds_data_until_it_is_healed() {
        let proxy = echo().await;
        let mut stream = TcpStream::connect(proxy.endpoint()).await.expect("connects");
        assert_eq!(ask(&mut stream, 1).await.expect("answers"), 1);
        assert_eq!(proxy.held_up(), 0);
        proxy.change(0, |rule| rule.to_dialler.is_cut = true);
        stream.write_all(&[2]).await.expect("is taken");
        while proxy.held_up() == 0 {
            tokio::task::yield_now().await;
        }
        let mut answer = [0];
        assert!(stream.try_read(&mut answer).is_err(), "the answer is held");
        proxy.change(0, |rule| rule.to_dialler.is_cut = false);
        stream.read_exact(&mut answer).await.expect("is passed on");
        assert_eq!(answer, [2]);
    }

    #[tokio::test]
    async fn a_reset_closes_connections_and_new_ones_work() {
        let proxy = echo().await;
        let mut stream = TcpStream::connect(proxy.endpoint()).await.expect("connects");
        assert_eq!(ask(&mut stream, 1).await.expect("answers"), 1);
        proxy.change(0, |rule| rule.resets += 1);
        let mut rest = Vec::new();
        // An end or an error, and not a wait.
        let _ = stream.read_to_end(&mut rest).await;
        assert!(rest.is_empty());
        let mut stream = TcpStream::connect(proxy.endpoint()).await.expect("connects again");
        assert_eq!(ask(&mut stream, 3).await.expect("answers"), 3);
    }

    #[tokio::test]
    async fn a_closed_proxy_refuses_until_it_is_opened() {
        let proxy = echo().await;
        proxy.set_open(false);
        while TcpStream::connect(proxy.endpoint()).await.is_ok() {
            tokio::task::yield_now().await;
        }
        proxy.set_open(true);
        let mut stream = loop {
            match TcpStream::connect(proxy.endpoint()).await {
                Ok(stream) => break stream,
                Err(_) => tokio::task::yield_now().await,
            }
        };
        assert_eq!(ask(&mut stream, 4).await.expect("answers"), 4);
    }

    #[tokio::test]
    async fn lost_and_delayed_pieces_arrive_late_and_in_order() {
        let proxy = echo().await;
        let slow = Link { delay: Duration::from_millis(30), loss_percent: 100, is_cut: false };
        proxy.change(0, |rule| rule.to_server = slow);
        let mut stream = TcpStream::connect(proxy.endpoint()).await.expect("connects");
        let began = Instant::now();
        for byte in 0..3 {
            assert_eq!(ask(&mut stream, byte).await.expect("answers"), byte);
        }
        assert!(began.elapsed() >= 3 * (RETRANSMIT + slow.delay), "{:?}", began.elapsed());
        assert_eq!(proxy.held_up(), 3);
    }
}
