//! Resolves host names with the system resolver. Concurrent callers for the same name share one lookup.
//!
//! A lookup cannot be canceled, so each runs on a dedicated thread. On the runtime's blocking pool, lookups against a
//! dead name server would occupy the threads needed for file I/O, and would delay the program's exit.

use crate::limits::{ANSWER_REUSE_FACTOR, ANSWER_REUSE_MAX, LOOKUPS_MAX};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};
use tokio::sync::watch;

static LOOKUPS: Lookups = Lookups::new();

/// Returns the addresses of `host`, a name or an IP address, in the system's order of preference.
///
/// It has no timeout. If the caller gives up, the lookup goes on, and the next caller gets its answer.
///
/// # Errors
///
/// Fails if the resolver returns an error, or if [`LOOKUPS_MAX`] other names are being looked up.
pub async fn lookup(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }

    // In a URL, the `%` before the zone of an IPv6 address is escaped (RFC 6874).
    let host = host.replacen("%25", "%", 1);
    let mut addresses = LOOKUPS.get(&host, |host| Ok((host, 0).to_socket_addrs()?.collect())).await?;
    for address in &mut addresses {
        address.set_port(port);
    }
    Ok(addresses)
}

/// The lookups that are running, or whose answer is still fresh.
struct Lookups {
    by_name: Mutex<BTreeMap<String, Lookup>>,
}

/// One lookup. It holds `None` until its thread has the answer.
type Lookup = watch::Receiver<Option<Answer>>;

struct Answer {
    addresses: Result<Vec<SocketAddr>, String>,
    fresh_until: Instant,
}

impl Answer {
    /// The answer of a lookup that began at `start`, and that has just ended.
    fn new(addresses: io::Result<Vec<SocketAddr>>, start: Instant) -> Self {
        let reuse = match addresses {
            Ok(_) => (start.elapsed() * ANSWER_REUSE_FACTOR).min(ANSWER_REUSE_MAX),
            // Do not cache failures: the name may get an address at any moment.
            Err(_) => Duration::ZERO,
        };
        Self { addresses: addresses.map_err(|error| error.to_string()), fresh_until: Instant::now() + reuse }
    }
}

impl Lookups {
    const fn new() -> Self {
        Self { by_name: Mutex::new(BTreeMap::new()) }
    }

    async fn get(
        &self,
        host: &str,
        resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let mut lookup = self.join_or_start(host, resolve)?;
        let answer = lookup.wait_for(Option::is_some).await.map_err(io::Error::other)?;
        answer.as_ref().expect("it was waited for").addresses.clone().map_err(io::Error::other)
    }

    /// Returns the running or fresh lookup of `host`. If there is none, it starts one that calls `resolve`.
    fn join_or_start(
        &self,
        host: &str,
        resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> io::Result<Lookup> {
        let mut by_name = self.by_name.lock();
        let now = Instant::now();
        by_name.retain(|_, lookup| lookup.borrow().as_ref().is_none_or(|answer| answer.fresh_until > now));
        if let Some(lookup) = by_name.get(host) {
            return Ok(lookup.clone());
        }

        let running = by_name.values().filter(|lookup| lookup.borrow().is_none()).count();
        if running >= LOOKUPS_MAX {
            return Err(io::Error::other(format!("{LOOKUPS_MAX} other names are being looked up")));
        }

        let (tx, lookup) = watch::channel(None);
        let name = host.to_owned();
        std::thread::Builder::new().name("lookup".into()).spawn(move || {
            tx.send_replace(Some(Answer::new(resolve(&name), now)));
        })?;
        by_name.insert(host.to_owned(), lookup.clone());
        Ok(lookup)
    }
}

/// Makes a static glibc resolve names by `/etc/hosts` and DNS only. It would otherwise load the modules that
/// `/etc/nsswitch.conf` names, which can crash the program if they belong to another version of glibc. Runs before
/// `main`.
#[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
#[allow(unsafe_code)]
#[used]
#[unsafe(link_section = ".init_array")]
static WITHOUT_NSS_MODULES: extern "C" fn() = {
    use std::ffi::{c_char, c_int};
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
    }
    extern "C" fn configure() {
        // SAFETY: both are C strings, and there is no second thread yet.
        unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
    }
    configure
};

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::sync::mpsc;

    fn address(last: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([127, 0, 0, last], 0))]
    }

    #[tokio::test]
    async fn the_answer_for_a_caller_that_gave_up_goes_to_the_next_one() {
        let (lookups, (answer, answered)) = (Lookups::new(), mpsc::channel());
        assert!(lookups.get("a", move |_| Ok(answered.recv().unwrap())).now_or_never().is_none());
        let mut next = Box::pin(lookups.get("a", |_| Ok(address(2))));
        assert!((&mut next).now_or_never().is_none());
        answer.send(address(1)).unwrap();
        assert_eq!(next.await.unwrap(), address(1));
    }

    #[tokio::test]
    async fn a_failed_lookup_is_repeated() {
        let lookups = Lookups::new();
        assert_eq!(lookups.get("a", |_| Err(io::Error::other("no"))).await.unwrap_err().to_string(), "no");
        assert_eq!(lookups.get("a", |_| Ok(address(1))).await.unwrap(), address(1));
    }

    #[tokio::test]
    async fn a_lookup_beyond_the_bound_fails() {
        let (lookups, mut hanging) = (Lookups::new(), Vec::new());
        for name in 0..LOOKUPS_MAX {
            let (answer, answered) = mpsc::channel();
            lookups.join_or_start(&name.to_string(), move |_| answered.recv().map_err(io::Error::other)).unwrap();
            hanging.push(answer);
        }
        assert!(lookups.get("a", |_| Ok(address(1))).await.is_err());
    }

    #[tokio::test]
    async fn the_zone_of_an_ipv6_address_may_be_escaped_as_in_a_url() {
        assert_eq!(lookup("fe80::1%251", 7).await.unwrap(), ["[fe80::1%1]:7".parse().unwrap()]);
    }
}
