//! Reads a member's `/metrics`, which need neither a login nor a quorum.

use crate::quoting::shown;

/// The samples of one scrape, in Prometheus' text format.
#[derive(Debug, Default)]
pub(crate) struct Metrics(Vec<Sample>);

#[derive(Debug)]
pub(crate) struct Sample {
    name: String,
    labels: Vec<(String, String)>,
    pub(crate) value: f64,
}

impl Metrics {
    /// Skips comments and malformed lines.
    pub(crate) fn parse(text: &[u8]) -> Self {
        Self(String::from_utf8_lossy(text).lines().filter_map(Sample::parse).collect())
    }

    pub(crate) fn samples<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Sample> {
        self.0.iter().filter(move |sample| sample.name == name)
    }

    /// The value of a metric without labels.
    pub(crate) fn value(&self, name: &str) -> Option<f64> {
        self.samples(name).next().map(|sample| sample.value)
    }

    /// The id of the member that has answered. It has none early in a takeover.
    pub(crate) fn member_id(&self) -> Option<u64> {
        u64::from_str_radix(self.info("etcd_server_id", "server_id")?, 16).ok().filter(|id| *id != 0)
    }

    /// The server's version: Mechi's version with its commit, or `etcd` and its version. The Status RPC cannot tell
    /// this, because Mechi reports an etcd version there.
    pub(crate) fn version(&self) -> Option<String> {
        let version = match self.info("mechi_build_info", "version") {
            Some(version) => format!("{version}+{}", self.info("mechi_build_info", "commit")?),
            None => format!("etcd {}", self.info("etcd_server_version", "server_version")?),
        };
        Some(shown(version.as_bytes()))
    }

    /// Reads a label of an info metric, which carries its information in the labels of a sample with the value 1.
    fn info<'a>(&'a self, name: &'a str, label: &str) -> Option<&'a str> {
        self.samples(name).find(|sample| sample.value == 1.0).map(|sample| sample.label(label))
    }
}

impl Sample {
    /// A label's value; as in Prometheus, a missing one is empty.
    pub(crate) fn label(&self, name: &str) -> &str {
        self.labels.iter().find(|(known, _)| known == name).map_or("", |(_, value)| value)
    }

    fn parse(line: &str) -> Option<Self> {
        if line.starts_with('#') {
            return None;
        }
        let (name, mut rest) = line.split_at(line.find(['{', ' '])?);

        let mut labels = Vec::new();
        while let Some(pair) = rest.strip_prefix(['{', ',']) {
            let (label, quoted) = pair.split_once("=\"")?;
            let (value, after) = unquote(quoted)?;
            labels.push((label.to_owned(), value));
            rest = after;
        }

        let value: f64 = rest.trim_start_matches('}').split_whitespace().next()?.parse().ok()?;
        value.is_finite().then(|| Self { name: name.to_owned(), labels, value })
    }
}

/// Reads a label's value up to its closing quote. Returns it with the text after that quote.
fn unquote(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut letters = text.chars();
    loop {
        match letters.next()? {
            '"' => return Some((value, letters.as_str())),
            '\\' => match letters.next()? {
                'n' => value.push('\n'),
                escaped => value.push(escaped),
            },
            letter => value.push(letter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_without_metrics_has_no_version() {
        assert_eq!(Metrics::parse(b"404 page not found").version(), None);
    }

    #[test]
    fn a_label_may_hold_quotes_commas_and_braces() {
        let metrics = Metrics::parse(br#"slow{dir="a\",b=\"} 7\\",device="sda"} 1.5e3"#);
        let sample = metrics.samples("slow").next().expect("it is well formed");
        assert_eq!((sample.label("dir"), sample.label("device"), sample.value), (r#"a",b="} 7\"#, "sda", 1500.0));
    }
}
