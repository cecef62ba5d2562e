//! A TCP proxy in front of one port. Each direction of a link can be cut, delayed and made lossy, and connections can be
//! closed.
//!
//! In front of a peer port, each other member has a link of its own; in front of a client port, all connections are one link.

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
use tokio::time::Instant;

/// How long a lost packet holds up the data behind it: TCP's shortest time before it retransmits.
const RETRANSMIT: Duration = Duration::from_millis(200);

/// Bytes that are passed on at once.
const PIECE_BYTES: usize = 64 << 10;

/// Pieces under way in one direction of one connection; then its sender waits.
const PIECES_MAX: usize = 64;

/// What happens to data in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// Nothing passes; data waits, as a TCP sender retransmits until the network is back.
    pub is_cut: bool,
    /// Each piece arrives this much later.
    pub delay: Duration,
    /// Percentage of pieces that are lost once: they and the data behind them arrive `RETRANSMIT` later.
    pub loss_percent: u64,
}

/// What happens to the connections of one dialler.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    /// Data from the dialler to the server.
    pub to_server: Link,
    /// Data from the server to the dialler.
    pub to_dialler: Link,
    /// Raised to close the open connections.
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
    /// None: all connections are link 0.
    Anybody,
    /// Members, by their processes.
    Members(Pids),
}

/// A proxy; it ends when it is dropped.
pub struct Proxy {
    port: Port,
    links: Arc<Mutex<BTreeMap<usize, watch::Sender<Rule>>>>,
    held_up: Arc<AtomicU64>,
    open: watch::Sender<bool>,
    task: tokio::task::JoinHandle<()>,
}

impl Proxy {
    /// Listens on a free port and passes connections on to `to`; must be called in a runtime, on which it then runs.
    ///
    /// While it is closed (it begins open) it does not listen, so that clients are refused as by a host whose server is
    /// down.
    pub fn start(to: SocketAddr, diallers: Diallers, seed: u64) -> Result<Self> {
        let port = Port::keep();
        let number = port.number();
        let bind = move || {
            let listener = std::net::TcpListener::bind(("127.0.0.1", number))?;
            listener.set_nonblocking(true)?;
            TcpListener::from_std(listener)
        };
        let mut listener = Some(bind()?);
        let links = Arc::new(Mutex::new(BTreeMap::<usize, watch::Sender<Rule>>::new()));
        let held_up = Arc::new(AtomicU64::new(0));
        let (open, mut opened) = watch::channel(true);
        let (all, counter) = (links.clone(), held_up.clone());
        let task = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            for connection in 0_u64.. {
                let accepted = loop {
                    let is_open = *opened.borrow_and_update();
                    match (&listener, is_open) {
                        (Some(_), false) => listener = None,
                        // The port is reserved, so that a failure now is temporary.
                        (None, true) => match bind() {
                            Ok(bound) => listener = Some(bound),
                            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
                        },
                        (None, false) => {
                            if opened.changed().await.is_err() {
                                return;
                            }
                        }
                        (Some(listening), true) => tokio::select! {
                            accepted = listening.accept() => break accepted,
                            changed = opened.changed() => if changed.is_err() { return },
                        },
                    }
                };
                while connections.try_join_next().is_some() {}
                let Ok((dialled, address)) = accepted else { continue };
                let (all, diallers, held_up) = (all.clone(), diallers.clone(), counter.clone());
                connections.spawn(async move {
                    let from = match diallers {
                        Diallers::Anybody => 0,
                        Diallers::Members(pids) => match identify(address.port(), number, pids).await {
                            Some(from) => from,
                            None => return,
                        },
                    };
                    let link = all.lock().expect("no panic while locked").entry(from).or_default().subscribe();
                    // Both ends notice how their connection ended.
                    let _ = pass(dialled, to, link, held_up, Rng::new(seed ^ connection << 8)).await;
                });
            }
        });
        Ok(Self { port, links, held_up, open, task })
    }

    /// `127.0.0.1:PORT` at which it listens.
    pub fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Changes the rule for connections from `from`.
    pub fn change(&self, from: usize, change: impl FnOnce(&mut Rule)) {
        self.links.lock().expect("no panic while locked").entry(from).or_default().send_modify(change);
    }

    /// Opens or closes the port.
    pub fn set_open(&self, is_open: bool) {
        self.open.send_if_modified(|open| std::mem::replace(open, is_open) != is_open);
    }

    /// How many pieces and connections a rule has held up, delayed or closed so far.
    pub fn held_up(&self) -> u64 {
        self.held_up.load(Ordering::Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Waits until no rule cuts the link any more; counts once if one did.
async fn wait_uncut(link: &mut watch::Receiver<Rule>, is_cut: fn(&Rule) -> bool, held_up: &AtomicU64) -> Result<()> {
    if is_cut(&link.borrow()) {
        held_up.fetch_add(1, Ordering::Relaxed);
        link.wait_for(|rule| !is_cut(rule)).await?;
    }
    Ok(())
}

async fn pass(
    dialled: TcpStream,
    to: SocketAddr,
    link: watch::Receiver<Rule>,
    held_up: Arc<AtomicU64>,
    mut rng: Rng,
) -> Result<()> {
    let resets = link.borrow().resets;
    let (mut first, mut watched) = (link.clone(), link.clone());
    let both = async {
        // A connection is made in both directions.
        wait_uncut(&mut first, Rule::is_cut, &held_up).await?;
        let reached = TcpStream::connect(to).await?;
        reached.set_nodelay(true)?;
        dialled.set_nodelay(true)?;
        let (from_read, from_write) = dialled.into_split();
        let (to_read, to_write) = reached.into_split();
        let there =
            Pump { link: link.clone(), side: |rule| rule.to_server, held_up: &held_up, rng: Rng::new(rng.next_u64()) };
        let back =
            Pump { link: link.clone(), side: |rule| rule.to_dialler, held_up: &held_up, rng: Rng::new(rng.next_u64()) };
        // The connection ends with either side.
        tokio::select! {
            ended = there.run(from_read, to_write) => ended,
            ended = back.run(to_read, from_write) => ended,
        }
    };
    tokio::select! {
        ended = both => ended,
        _ = watched.wait_for(|rule| rule.resets > resets) => {
            held_up.fetch_add(1, Ordering::Relaxed);
            Ok(())
        }
    }
}

/// One direction of one connection.
struct Pump<'a> {
    link: watch::Receiver<Rule>,
    side: fn(&Rule) -> Link,
    held_up: &'a AtomicU64,
    rng: Rng,
}

impl Pump<'_> {
    /// Passes data on until one side ends: a queue of pieces, each with the time at which it arrives.
    async fn run(mut self, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) -> Result<()> {
        let (tx, mut rx) = mpsc::channel::<(Instant, Vec<u8>)>(PIECES_MAX);
        let (mut link, side, held_up) = (self.link.clone(), self.side, self.held_up);
        let read = async move {
            let mut piece = vec![0; PIECE_BYTES];
            loop {
                let read = from.read(&mut piece).await?;
                if read == 0 {
                    return anyhow::Ok(());
                }
                let now = side(&self.link.borrow());
                let mut wait = now.delay;
                if self.rng.chance(now.loss_percent) {
                    wait += RETRANSMIT;
                }
                if !wait.is_zero() {
                    held_up.fetch_add(1, Ordering::Relaxed);
                }
                if tx.send((Instant::now() + wait, piece[..read].to_vec())).await.is_err() {
                    return Ok(());
                }
            }
        };
        let write = async move {
            while let Some((due, piece)) = rx.recv().await {
                if due > Instant::now() {
                    tokio::time::sleep_until(due).await;
                }
                while side(&link.borrow()).is_cut {
                    held_up.fetch_add(1, Ordering::Relaxed);
                    link.wait_for(|rule| !side(rule).is_cut).await?;
                }
                to.write_all(&piece).await?;
            }
            to.shutdown().await?;
            anyhow::Ok(())
        };
        tokio::try_join!(read, write).map(|_| ())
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
