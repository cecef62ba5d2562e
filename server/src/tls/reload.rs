//! Reloads certificates, keys, CAs and revocation lists while the member serves, and warns before they expire.
//!
//! Files are replaced one after the other. Until all that belong together are there, the former ones stay in use; and the CAs
//! that a new file lacks are accepted for a while, since other members still have certificates of theirs.

use super::setup::Setup;
use super::{Tls, generated, now, shown};
use crate::limits::{CERTIFICATE_WARNING, CERTIFICATE_WARNING_PAUSE, FORMER_CA_TIME, TLS_LOOK_INTERVAL};
use crate::telemetry::metrics::certificates::Expiry;
use mechi_pki::Certificate;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Instant;
use tokio::task::spawn_blocking;

/// Polls the files, until it is dropped.
pub async fn run(sides: Vec<Arc<Tls>>, expiry: Expiry) {
    let mut watched: Vec<_> = sides.into_iter().map(Watched::new).collect();
    while !watched.is_empty() {
        let gauges = expiry.clone();
        // Disks can be slow, and parsing takes time: not on a thread that serves.
        let looked = spawn_blocking(move || {
            watched.iter_mut().for_each(|side| side.look(&gauges));
            watched
        });
        // It ends with the runtime.
        let Ok(looked) = looked.await else { return };
        watched = looked;
        tokio::time::sleep(TLS_LOOK_INTERVAL).await;
    }
}

/// The files of one side.
struct Watched {
    tls: Arc<Tls>,
    /// The checksum of the files at the last poll.
    seen: u64,
    /// Their checksum when they were last loaded.
    read: u64,
    /// CAs that were replaced, and until when they are accepted.
    former: Vec<(Instant, Certificate)>,
    warned: Option<Instant>,
    /// The clients that have gauges, each with the time of the last warning about it.
    clients: BTreeMap<String, Option<Instant>>,
}

impl Watched {
    fn new(tls: Arc<Tls>) -> Self {
        let sum = tls.sum();
        Self { tls, seen: sum, read: sum, former: Vec::new(), warned: None, clients: BTreeMap::new() }
    }

    fn look(&mut self, expiry: &Expiry) {
        self.renew();
        let sum = self.tls.sum();
        let now = Instant::now();
        let is_over = self.former.iter().any(|(until, _)| *until <= now);
        self.former.retain(|(until, _)| *until > now);
        // Files that still change are read at the next poll.
        if is_over || (sum == self.seen && sum != self.read) {
            self.read = sum;
            self.reload(now);
        }
        self.seen = sum;
        self.tell(expiry);
        self.report_clients(expiry);
    }

    fn reload(&mut self, now: Instant) {
        let mut former = self.former.clone();
        let current = self.tls.current.borrow().clone();
        former.extend(current.authorities.iter().map(|authority| (now + FORMER_CA_TIME, authority.clone())));
        let accepted: Vec<_> = former.iter().map(|(_, authority)| authority.clone()).collect();
        match Setup::read(&self.tls.settings, &accepted) {
            Ok(setup) => {
                former.retain(|(_, authority)| setup.authorities.iter().all(|one| one.der != authority.der));
                let owners: Vec<_> = setup.certificates.iter().map(|one| one.owner.as_str()).collect();
                tracing::info!(
                    certificates = owners.join("; "),
                    former_cas = former.len(),
                    "took new TLS files into use"
                );
                self.former = former;
                self.tls.current.send_replace(Arc::new(setup));
                self.tls.warn_of_refusals();
            }
            Err((_, error)) => tracing::warn!(error, "new TLS files cannot be used: the former ones stay in use"),
        }
    }

    /// Replaces a generated certificate before it expires.
    fn renew(&self) {
        let Some(wanted) = &self.tls.settings.generated else { return };
        let soon = now().saturating_add_unsigned(CERTIFICATE_WARNING.as_secs());
        if self.tls.current.borrow().certificates.iter().any(|one| one.end <= soon)
            && let Err((_, error)) = generated::ensure(&self.tls.settings.pair, wanted)
        {
            tracing::warn!(error, "a new certificate cannot be made");
        }
    }

    /// Shows when certificates expire, and warns of those that do soon.
    fn tell(&mut self, expiry: &Expiry) {
        let current = self.tls.current.borrow().clone();
        let mut first = BTreeMap::new();
        for one in &current.certificates {
            let end = first.entry(one.file.flag).or_insert(one.end);
            *end = one.end.min(*end);
        }
        first.into_iter().for_each(|(flag, end)| expiry.files.with_label_values(&[flag]).set(end));
        if self.warned.is_some_and(|warned| warned.elapsed() < CERTIFICATE_WARNING_PAUSE) {
            return;
        }
        let soon = now().saturating_add_unsigned(CERTIFICATE_WARNING.as_secs());
        for one in current.certificates.iter().filter(|one| one.end <= soon) {
            self.warned = Some(Instant::now());
            let (file, expires) = (one.file.path.display(), shown(one.end));
            tracing::warn!(flag = one.file.flag, %file, owner = one.owner, expires, "a certificate expires soon");
        }
    }

    /// Shows when the certificates of clients expire, and warns of those that do soon.
    fn report_clients(&mut self, expiry: &Expiry) {
        let Some(certificates) = &self.tls.client_certificates else { return };
        let now = now();
        let in_use = certificates.first_to_expire(now);

        for name in self.clients.keys().filter(|name| !in_use.contains_key(*name)) {
            // An error only says that the gauge is gone already.
            let _ = expiry.clients.remove_label_values(&[name]);
            let _ = expiry.client_lifetimes.remove_label_values(&[name]);
        }
        self.clients.retain(|name, _| in_use.contains_key(name));

        for (name, validity) in in_use {
            expiry.clients.with_label_values(&[&name]).set(validity.end);
            expiry.client_lifetimes.with_label_values(&[&name]).set(validity.lifetime_seconds());

            // Tools renew a short-lived certificate by themselves before its last fifth.
            let notice_seconds = (CERTIFICATE_WARNING.as_secs() as i64).min(validity.lifetime_seconds() / 5);
            let warned = self.clients.entry(name.clone()).or_default();
            let is_due = warned.is_none_or(|warned| warned.elapsed() >= CERTIFICATE_WARNING_PAUSE);
            if validity.end - now < notice_seconds && is_due {
                *warned = Some(Instant::now());
                tracing::warn!(name, expires = shown(validity.end), "a client's certificate expires soon");
            }
        }
    }
}

impl Tls {
    /// A sum over the contents of all files; those that cannot be read count, too.
    fn sum(&self) -> u64 {
        let settings = &self.settings;
        let pairs = std::iter::once(&settings.pair).chain(&settings.dialling);
        let files = pairs.flat_map(|pair| [&pair.certificate, &pair.key]);
        let mut sum = DefaultHasher::new();
        for file in files.chain(&settings.authorities).chain(&settings.revoked).chain(&settings.ca_key) {
            super::files::read(&file.path).hash(&mut sum);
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
        side.look(&Expiry::default());
        side.look(&Expiry::default());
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
        side.former[0].0 = Instant::now();
        look(&mut side);
        let refused = shake(&mine, &other).await.unwrap_err();
        assert!(refused.starts_with("server: Err") && refused.contains("UnknownIssuer"), "{refused}");
        shake(&mine, &renewed).await.unwrap();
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
        Watched::new(ends.load()).look(&gauges);
        let end = Certificate::parse(&Authority::until("other", 2100).der()).unwrap().not_after;
        assert_eq!(gauges.files.with_label_values(&["peer-trusted-ca-file"]).get(), end);
        assert!(gauges.files.with_label_values(&["peer-cert-file"]).get() > end);
    }
}
