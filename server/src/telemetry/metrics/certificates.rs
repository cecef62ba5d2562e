//! Metrics on the expiry of the member's own certificates, and of its clients' certificates.

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntGaugeVec, Opts};

/// The gauges about certificates. One task updates them all.
#[derive(Clone, Debug)]
pub struct Expiry {
    /// The earliest expiry time in each certificate file, labelled with the flag that names the file.
    pub files: IntGaugeVec,
    /// The expiry time of one certificate that a client uses. It has no label, and no value without such a client.
    clients: IntGaugeVec,
    /// The total lifetime of the certificate in `clients`. It lets an alert tell a certificate that is short-lived by
    /// design from one that is overdue for renewal.
    client_lifetimes: IntGaugeVec,
}

impl Default for Expiry {
    fn default() -> Self {
        let gauges = |name: &str, help: &str, labels: &[&str]| {
            IntGaugeVec::new(Opts::new(name, help), labels).expect("the names are well formed")
        };

        Self {
            files: gauges(
                "mechi_certificate_expiration_timestamp_seconds",
                "Unix time at which the first certificate of a flag's file expires.",
                &["flag"],
            ),
            clients: gauges(
                "mechi_client_certificate_expiration_timestamp_seconds",
                "Unix time at which the client certificate expires whose renewal is due first.",
                &[],
            ),
            client_lifetimes: gauges(
                "mechi_client_certificate_lifetime_seconds",
                "The whole validity of that certificate.",
                &[],
            ),
        }
    }
}

impl Expiry {
    /// Sets the expiry time and the lifetime of the client certificate whose renewal is due first, if there is one.
    pub fn set_client(&self, due: Option<(i64, i64)>) {
        const NO_LABELS: &[&str] = &[];

        let (end, lifetime) = due.unzip();
        for (gauge, value) in [(&self.clients, end), (&self.client_lifetimes, lifetime)] {
            match value {
                Some(value) => gauge.with_label_values(NO_LABELS).set(value),
                None => gauge.reset(),
            }
        }
    }

    fn all(&self) -> [&IntGaugeVec; 3] {
        [&self.files, &self.clients, &self.client_lifetimes]
    }
}

impl Collector for Expiry {
    fn desc(&self) -> Vec<&Desc> {
        self.all().into_iter().flat_map(Collector::desc).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        self.all().into_iter().flat_map(Collector::collect).collect()
    }
}
