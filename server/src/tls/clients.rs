//! The certificates that clients use, so that the member can warn before one expires.
//!
//! Checking only at the handshake is not enough: a kube-apiserver keeps its connection for months, and notices an
//! expired certificate only when it reconnects. So a certificate is tracked while a connection with it is open, and for
//! a while after the last connection closes, for clients that come and go. It is forgotten at once when its holder has
//! renewed it.
//!
//! Several clients may share a name. The name is reported with the certificate that expires first.

use super::limits::{CLIENT_CERTIFICATE_IDLE_MAX, CLIENT_CERTIFICATES_MAX};
use crate::limits::CERTIFICATE_NAME_CHARS_MAX;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The validity of a certificate, in Unix time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Validity {
    /// This field comes first, so that the derived order sorts by expiry.
    pub(super) end: i64,
    pub(super) begin: i64,
}

impl Validity {
    pub(super) fn lifetime_seconds(self) -> i64 {
        self.end.saturating_sub(self.begin)
    }
}

/// The certificates in use.
#[derive(Debug, Default)]
pub(super) struct ClientCertificates {
    /// By validity and common name, so the certificate that expires first is at the front.
    uses: Mutex<BTreeMap<(Validity, String), Use>>,
}

#[derive(Debug)]
struct Use {
    /// Each open connection holds a clone.
    connections: Arc<()>,
    /// Unix time of the last handshake, or of the last poll at which a connection was open.
    seen: i64,
}

impl Use {
    fn is_open(&self) -> bool {
        Arc::strong_count(&self.connections) > 1
    }
}

impl ClientCertificates {
    /// Notes a new connection, which counts as open until the result is dropped.
    pub(super) fn connected(&self, common_name: &str, validity: Validity, now: i64) -> Arc<()> {
        let name: String = common_name.chars().take(CERTIFICATE_NAME_CHARS_MAX).collect();
        let mut uses = self.uses.lock();

        let own = uses.entry((validity, name)).or_insert_with(|| Use { connections: Arc::default(), seen: now });
        own.seen = now;
        let connection = own.connections.clone();

        if uses.len() > CLIENT_CERTIFICATES_MAX {
            uses.pop_last();
        }
        connection
    }

    /// Forgets the certificates that are no longer used. For each name, returns the validity of the certificate that
    /// expires first.
    pub(super) fn first_to_expire(&self, now: i64) -> BTreeMap<String, Validity> {
        let mut uses = self.uses.lock();

        // Start with the certificate that expires last, so that a renewed certificate is visited before the one that it
        // replaces.
        let mut last_use_of_name = BTreeMap::<String, i64>::new();
        let mut first = BTreeMap::new();
        let mut unused = Vec::new();
        for ((validity, name), usage) in uses.iter_mut().rev() {
            if usage.is_open() {
                usage.seen = now;
            }

            // A short-lived certificate must be forgotten before it would be reported as about to expire.
            let idle_seconds_max = (CLIENT_CERTIFICATE_IDLE_MAX.as_secs() as i64).min(validity.lifetime_seconds() / 10);
            let is_idle = now - usage.seen > idle_seconds_max;
            let is_renewed = last_use_of_name.get(name).is_some_and(|successor_seen| *successor_seen > usage.seen);

            if !usage.is_open() && (is_idle || is_renewed) {
                unused.push((*validity, name.clone()));
            } else {
                first.insert(name.clone(), *validity);
                let last_use = last_use_of_name.entry(name.clone()).or_insert(usage.seen);
                *last_use = usage.seen.max(*last_use);
            }
        }

        for key in unused {
            uses.remove(&key);
        }
        first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400;
    const OLD: Validity = Validity { begin: 0, end: 365 * DAY };
    const NEW: Validity = Validity { begin: 0, end: 700 * DAY };

    fn reported(certificates: &ClientCertificates, now: i64) -> Option<Validity> {
        certificates.first_to_expire(now).get("app").copied()
    }

    #[test]
    fn an_open_connection_keeps_its_certificate_reported_although_another_client_has_renewed() {
        let certificates = ClientCertificates::default();
        let old = certificates.connected("app", OLD, 0);
        let _new = certificates.connected("app", NEW, 1);
        assert_eq!(reported(&certificates, 300 * DAY), Some(OLD));

        drop(old);
        assert_eq!(reported(&certificates, 300 * DAY + 1), Some(NEW));
    }

    #[test]
    fn a_daily_client_is_reported_between_its_runs_until_it_renews_or_stays_away() {
        let certificates = ClientCertificates::default();
        drop(certificates.connected("app", OLD, 0));
        assert_eq!(reported(&certificates, DAY), Some(OLD));

        drop(certificates.connected("app", NEW, DAY));
        assert_eq!(reported(&certificates, DAY), Some(NEW));
        assert_eq!(reported(&certificates, 3 * DAY), None);
    }

    #[test]
    fn a_certificate_of_an_hour_is_forgotten_within_minutes() {
        let certificates = ClientCertificates::default();
        drop(certificates.connected("app", Validity { begin: 0, end: 3600 }, 0));
        assert_eq!(reported(&certificates, 600), None);
    }

    #[test]
    fn beyond_the_bound_the_certificates_that_expire_last_are_left_out() {
        let certificates = ClientCertificates::default();
        for client in 0..CLIENT_CERTIFICATES_MAX {
            drop(certificates.connected(&client.to_string(), NEW, 0));
        }
        drop(certificates.connected("app", OLD, 0));

        assert_eq!(certificates.first_to_expire(0).len(), CLIENT_CERTIFICATES_MAX);
        assert_eq!(reported(&certificates, 0), Some(OLD));
    }
}
