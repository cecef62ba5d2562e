//! Reloads certificates, keys, CAs and revocation lists while the member serves, and warns before they expire.
//!
//! An operator replaces the files one after the other, and one member after the other. No handshake may fail meanwhile:
//! - Files are read only when two polls have seen the same content.
//! - Until all files that belong together have been replaced, the previous versions stay in use. Only a
//!   revocation takes effect at once.
//! - A CA that was removed from its file stays trusted for a while, since other members may still use certificates that
//!   it signed.

use super::clients::Validity;
use super::setup::Setup;
use super::{Tls, files, format_time, generated, now, warning_horizon};
use crate::limits::{CERTIFICATE_WARNING, CERTIFICATE_WARNING_PAUSE, FORMER_CA_TIME, TLS_POLL_INTERVAL};
use crate::telemetry::metrics::certificates::Expiry;
use mechi_pki::Certificate;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Instant;
use tokio::task::spawn_blocking;

/// The alert rules and `mechictl doctor` report a client's certificate so long before it expires.
const ALERT_SECONDS: i64 = 14 * 24 * 60 * 60;

/// Polls the files until the future is dropped.
pub async fn run(sides: Vec<Arc<Tls>>, expiry: Expiry) {
    let mut watched: Vec<_> = sides.into_iter().map(Watched::new).collect();
    while !watched.is_empty() {
        let gauges = expiry.clone();
        // Disks can be slow, and parsing takes time, so this does not run on a thread that serves.
        let polling = spawn_blocking(move || {
            for side in &mut watched {
                side.poll(&gauges);
            }
            watched
        });

        // The task is cancelled when the runtime ends.
        let Ok(polled) = polling.await else { return };
        watched = polled;
        tokio::time::sleep(TLS_POLL_INTERVAL).await;
    }
}

/// The reload state of the TLS files for either clients or peers.
struct Watched {
    tls: Arc<Tls>,
    /// The checksum of the files at the last poll.
    polled_sum: u64,
    /// Their checksum at the last attempt to load them.
    loaded_sum: u64,
    /// The CAs that were replaced, and are still accepted.
    former: Vec<FormerCa>,
    /// The time of the last warning that a certificate in the files is about to expire.
    last_warning: Option<Instant>,
    /// The clients whose certificates are in use, each with the time of the last warning about it.
    clients: BTreeMap<String, Option<Instant>>,
}

#[derive(Clone)]
struct FormerCa {
    certificate: Certificate,
    accepted_until: Instant,
}

impl Watched {
    fn new(tls: Arc<Tls>) -> Self {
        let sum = tls.files_sum();
        Self { tls, polled_sum: sum, loaded_sum: sum, former: Vec::new(), last_warning: None, clients: BTreeMap::new() }
    }

    fn poll(&mut self, expiry: &Expiry) {
        self.renew_generated();

        let sum = self.tls.files_sum();
        let now = Instant::now();
        let has_former_expired = self.drop_expired_cas(now);

        // Load new files only once they have stayed the same for two polls.
        let has_new_files = sum == self.polled_sum && sum != self.loaded_sum;
        if has_new_files || has_former_expired {
            self.loaded_sum = sum;
            self.reload(now);
        }
        self.polled_sum = sum;

        self.report_files(expiry);
        self.report_clients(expiry);
    }

    /// Stops trusting the former CAs whose time is over, and returns whether there were any.
    ///
    /// This changes the setup in use, because a reload fails as long as any file is unusable.
    fn drop_expired_cas(&mut self, now: Instant) -> bool {
        let expired: Vec<_> = self.former.extract_if(.., |ca| ca.accepted_until <= now).collect();
        for ca in &expired {
            self.tls.current.borrow().rules.distrust(&ca.certificate);
        }
        !expired.is_empty()
    }

    /// Reads the files, and switches to them if they are valid.
    fn reload(&mut self, now: Instant) {
        // Assume at first that every current CA has been removed. The CAs that the new file still contains are taken
        // off this list below.
        let mut former = self.former.clone();
        let current = self.tls.current.borrow().clone();
        for authority in &current.authorities {
            former.push(FormerCa { certificate: authority.clone(), accepted_until: now + FORMER_CA_TIME });
        }

        let accepted: Vec<_> = former.iter().map(|ca| ca.certificate.clone()).collect();
        let setup = match Setup::read(&self.tls.settings, &accepted) {
            Ok(setup) => setup,
            Err((_, error)) => {
                tracing::warn!(error, "new TLS files cannot be used: the former ones stay in use");
                self.add_revocations();
                return;
            }
        };
        former.retain(|ca| setup.authorities.iter().all(|authority| authority.der != ca.certificate.der));

        let owners: Vec<_> = setup.certificates.iter().map(|certificate| certificate.owner.as_str()).collect();
        tracing::info!(certificates = owners.join("; "), former_cas = former.len(), "took new TLS files into use");
        self.former = former;
        self.tls.current.send_replace(Arc::new(setup));
        self.tls.warn_of_refusals();
    }

    /// Adds the revocation list to the setup in use, since a revocation must not wait until all other files are usable.
    fn add_revocations(&self) {
        let Some(file) = &self.tls.settings.revoked else { return };
        let Ok(listed) = files::load(file, files::revoked) else { return };

        // This also wakes the open connections, which then check their certificates.
        self.tls.current.send_modify(|setup| setup.rules.revoked.write().extend(listed));
        tracing::info!(flag = file.flag, "took the revocation list into use");
    }

    /// Replaces a generated certificate before it expires.
    fn renew_generated(&self) {
        let Some(wanted) = &self.tls.settings.generated else { return };

        let horizon = warning_horizon();
        let expires_soon = self.tls.current.borrow().certificates.iter().any(|certificate| certificate.end <= horizon);
        if expires_soon && let Err((_, error)) = generated::ensure(&self.tls.settings.pair, wanted) {
            tracing::warn!(error, "a new certificate cannot be made");
        }
    }

    /// Updates the expiry gauges of the certificates in the files, and warns about those that expire soon.
    fn report_files(&mut self, expiry: &Expiry) {
        let current = self.tls.current.borrow().clone();

        // A file may have several certificates, and its gauge shows the first to expire.
        let mut first_end_by_flag = BTreeMap::new();
        for certificate in &current.certificates {
            let end = first_end_by_flag.entry(certificate.file.flag).or_insert(certificate.end);
            *end = certificate.end.min(*end);
        }
        for (flag, end) in first_end_by_flag {
            expiry.files.with_label_values(&[flag]).set(end);
        }

        if self.last_warning.is_some_and(|warned| warned.elapsed() < CERTIFICATE_WARNING_PAUSE) {
            return;
        }
        let horizon = warning_horizon();
        for certificate in current.certificates.iter().filter(|certificate| certificate.end <= horizon) {
            self.last_warning = Some(Instant::now());
            tracing::warn!(
                flag = certificate.file.flag,
                file = %certificate.file.path.display(),
                owner = certificate.owner,
                expires = format_time(certificate.end),
                "a certificate expires soon"
            );
        }
    }

    /// Updates the expiry gauges of the clients' certificates, and warns about those that expire soon.
    fn report_clients(&mut self, expiry: &Expiry) {
        let Some(certificates) = &self.tls.client_certificates else { return };
        let now = now();
        let in_use = certificates.first_to_expire(now);

        self.clients.retain(|name, _| in_use.contains_key(name));

        // Anyone may read the metrics, so they name no client. They show the certificate whose alert is due first.
        let alert_time = |validity: &&Validity| validity.end - ALERT_SECONDS.min(validity.lifetime_seconds() / 5);
        expiry.set_client(in_use.values().min_by_key(alert_time).map(|due| (due.end, due.lifetime_seconds())));

        for (name, validity) in in_use {
            // Warn about a short-lived certificate only in the last fifth of its lifetime. Automatic tools renew it
            // before then.
            let notice_seconds = (CERTIFICATE_WARNING.as_secs() as i64).min(validity.lifetime_seconds() / 5);
            let warned = self.clients.entry(name.clone()).or_default();
            let may_warn_again = warned.is_none_or(|warned| warned.elapsed() >= CERTIFICATE_WARNING_PAUSE);
            if validity.end - now < notice_seconds && may_warn_again {
                *warned = Some(Instant::now());
                tracing::warn!(name, expires = format_time(validity.end), "a client's certificate expires soon");
            }
        }
    }
}

impl Tls {
    /// A checksum over the contents of all files. For an unreadable file, the error is hashed instead.
    fn files_sum(&self) -> u64 {
        let settings = &self.settings;
        let pairs = std::iter::once(&settings.pair).chain(&settings.dialling);
        let files = pairs.flat_map(|pair| [&pair.certificate, &pair.key]);

        let mut sum = DefaultHasher::new();
        for file in files.chain(&settings.authorities).chain(&settings.revoked).chain(&settings.ca_key) {
            files::read(&file.path).hash(&mut sum);
        }
        sum.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::testing::{Authority, Ends, Wanted, shake};

    /// Two polls: one sees a change, the next one reads the files.
    fn look(side: &mut Watched) {
        side.poll(&Expiry::default());
        side.poll(&Expiry::default());
    }

    #[tokio::test]
    async fn files_that_are_replaced_one_after_the_other_never_refuse_a_member() {
        let (old, new) = (Authority::new("old"), Authority::new("new"));
        let (ours, theirs) = (Ends::peer(&old), Ends::peer(&old));
        // The other member knows both CAs and keeps its certificate of the old one.
        theirs.write("ca.pem", &(old.pem() + &new.pem()));
        let (mine, other) = (ours.load(), theirs.load());
        let mut side = Watched::new(mine.clone());
        shake(&mine, &other).await.unwrap();

        // The new CA alone: members with certificates of the old one are still accepted, and new ones are, too.
        ours.write("ca.pem", &new.pem());
        look(&mut side);
        shake(&mine, &other).await.unwrap();
        let renewed = Ends::peer(&new).load();
        assert!(mine.current.borrow().authorities.len() == 1 && side.former.len() == 1);

        // A certificate without its key changes nothing.
        let made = new.issue_with(Wanted::default());
        ours.write("cert.pem", &made.certificate);
        look(&mut side);
        shake(&mine, &other).await.unwrap();
        ours.write("key.pem", &made.key);
        look(&mut side);
        shake(&mine, &renewed).await.unwrap();
        shake(&renewed, &mine).await.unwrap();

        // Once the time of the old CA is over, its certificates are refused.
        side.former[0].accepted_until = Instant::now();
        look(&mut side);
        let refused = shake(&mine, &other).await.unwrap_err();
        assert!(refused.starts_with("server: Err") && refused.contains("UnknownIssuer"), "{refused}");
        shake(&mine, &renewed).await.unwrap();
    }

    #[tokio::test]
    async fn a_former_ca_is_refused_after_its_time_even_if_the_files_cannot_be_used() {
        let old = Authority::new("old");
        let new = Authority::new("new");
        let ours = Ends::peer(&new);
        let theirs = Ends::peer(&old);
        for ends in [&ours, &theirs] {
            ends.write("ca.pem", &(old.pem() + &new.pem()));
        }
        let mine = ours.load();
        let other = theirs.load();
        let mut side = Watched::new(mine.clone());

        ours.write("ca.pem", &new.pem());
        look(&mut side);
        ours.write("key.pem", "no key");
        look(&mut side);
        shake(&mine, &other).await.unwrap();

        side.former[0].accepted_until = Instant::now();
        look(&mut side);
        for refused in [shake(&mine, &other).await.unwrap_err(), shake(&other, &mine).await.unwrap_err()] {
            assert!(refused.contains("UnknownIssuer"), "{refused}");
        }
        shake(&mine, &Ends::peer(&new).load()).await.unwrap();
    }

    #[tokio::test]
    async fn a_certificate_is_refused_once_a_new_list_revokes_it() {
        let authority = Authority::new("ca");
        let (ours, theirs) = (Ends::peer(&authority), Ends::peer(&authority));
        let (mine, other) = (ours.load_with_revocations(), theirs.load());
        let mut side = Watched::new(mine.clone());
        shake(&other, &mine).await.unwrap();
        shake(&mine, &other).await.unwrap();
        ours.write("crl.pem", &authority.revoke(&[&theirs.made]));
        look(&mut side);
        for refused in [shake(&other, &mine).await.unwrap_err(), shake(&mine, &other).await.unwrap_err()] {
            assert!(refused.contains("Revoked"), "{refused}");
        }
    }

    #[test]
    fn the_first_certificate_of_a_file_to_expire_is_shown() {
        let authority = Authority::new("ca");
        let ends = Ends::peer(&authority);
        ends.write("ca.pem", &(authority.pem() + &Authority::until("other", 2100).pem()));
        let gauges = Expiry::default();
        Watched::new(ends.load()).poll(&gauges);
        let end = Certificate::parse(&Authority::until("other", 2100).der()).unwrap().not_after;
        assert_eq!(gauges.files.with_label_values(&["peer-trusted-ca-file"]).get(), end);
        assert!(gauges.files.with_label_values(&["peer-cert-file"]).get() > end);
    }
}
