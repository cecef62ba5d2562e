//! Metrics on the expiry of the member's own certificates, and of its clients' certificates.

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntGaugeVec, Opts};

/// The gauges about certificates. One task updates them all.
#[derive(Clone, Debug)]
pub struct Expiry {
    /// The earliest expiry time in each certificate file, labelled with the flag that names the file.
    pub files: IntGaugeVec,
    /// The earliest expiry time of the certificates that clients use, labelled with their common name.
    pub clients: IntGaugeVec,
    /// The total lifetime of each certificate in `clients`. It lets an alert tell a certificate that is short-lived by
    /// design from one that is overdue for renewal.
    pub client_lifetimes: IntGaugeVec,
}

impl Default for Expiry {
    fn default() -> Self {
        let gauges = |name: &str, help: &str, label: &str| {
            IntGaugeVec::new(Opts::new(name, help), &[label]).expect("the names are well formed")
        };

        Self {
            files: gauges(
                "mechi_certificate_expiration_timestamp_seconds",
                "Unix time at which the first certificate of a flag's file expires.",
                "flag",
            ),
            clients: gauges(
                "mechi_client_certificate_expiration_timestamp_seconds",
                "Unix time at which the first certificate expires that clients with this common name use.",
                "name",
            ),
            client_lifetimes: gauges(
                "mechi_client_certificate_lifetime_seconds",
                "The whole validity of that certificate.",
                "name",
            ),
        }
    }
}

impl Expiry {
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
