//! A parsed command line: flags, arguments and environment.

use crate::cli::environment;
use crate::cli::find::Path;
use crate::cli::flags::Flags;
use crate::exit::{ERROR, Exit, bad_args};
use crate::printers::Printer;
use crate::program::Program;
use crate::style;
use mechi_client::without_password;
use mechi_text::quote::shell_word;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A parsed command line.
pub(crate) struct Call {
    pub(crate) program: Arc<Program>,
    pub(crate) path: Path,
    pub(crate) flags: Flags,
    /// The flags that the command line, and not a variable, has changed from their defaults.
    pub(crate) given_flags: Vec<&'static str>,
    /// The raw words of the command line, starting with the program's name. The `watch` command parses them itself.
    pub(crate) words: Vec<Vec<u8>>,
    /// The variables that begin with `ETCDCTL_`.
    pub(crate) variables: BTreeMap<String, Vec<u8>>,
    /// The program's name and connection flags, without any password. Commands that we suggest to the user start with
    /// this text, so that they reach the same cluster.
    pub(crate) invocation: String,
    is_environment_read: bool,
}

impl Call {
    pub(crate) fn new(program: Arc<Program>, path: Path, flags: Flags, words: Vec<Vec<u8>>) -> Self {
        let variables = environment::variables();
        let invocation = invocation(&program, &flags);
        let given_flags = flags.given().collect();
        Self { program, path, flags, given_flags, words, variables, invocation, is_environment_read: false }
    }

    /// The entries of `--endpoints`. Skips empty entries, since a list generated from a template often ends in a comma.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        let entries = self.flags.list("endpoints").iter().map(|entry| entry.trim());
        entries.filter(|entry| !entry.is_empty()).map(str::to_owned).collect()
    }

    /// The arguments that are not flags.
    pub(crate) fn args(&self) -> &[Vec<u8>] {
        &self.flags.args
    }

    /// An argument that must be text: a name or a number.
    ///
    /// # Errors
    ///
    /// The argument is not UTF-8. The message does not contain it, since it may be a user's name with a password.
    pub(crate) fn text(&self, index: usize) -> Result<String, Exit> {
        let text = String::from_utf8(self.args()[index].clone());
        text.map_err(|_| bad_args(format!("argument {} is not UTF-8", index + 1)))
    }

    /// Sets flags that are not on the command line from the environment and DNS. Only the first call has an effect.
    pub(crate) async fn read_environment(&mut self) -> Result<(), Exit> {
        if self.is_environment_read {
            return Ok(());
        }
        self.is_environment_read = true;

        environment::apply(&self.program, &self.path, &mut self.flags, &self.variables)?;
        self.discover_endpoints().await
    }

    /// With `--discovery-srv`, takes the endpoints from SRV records.
    async fn discover_endpoints(&mut self) -> Result<(), Exit> {
        let domain = self.flags.text("discovery-srv").to_owned();
        if domain.is_empty() {
            return Ok(());
        }
        if self.flags.changed("endpoints") {
            return Err(bad_args("--discovery-srv and --endpoints exclude each other"));
        }

        let mut urls = mechi_net::discovery::urls("etcd-client", self.flags.text("discovery-srv-name"), &domain)
            .await
            .map_err(|why| Exit::new(ERROR, why.to_string()))?;
        urls.retain(|url| self.is_safe_srv_target(url, &domain));
        if urls.is_empty() {
            let why = "TLS flags need https records, and without --cacert their hosts must be in that domain";
            return Err(Exit::new(ERROR, format!("no SRV record of {domain} is safe to use: {why}")));
        }

        self.flags
            .set("endpoints", urls.join(",").as_bytes())
            .map_err(|_| Exit::new(ERROR, format!("the SRV records of {domain} are malformed")))
    }

    /// Whether a URL from the SRV records of `domain` may be used.
    ///
    /// DNS is not authenticated, so a record may be forged. It must therefore not turn TLS off. Without `--cacert`, it
    /// must not name a host outside `domain` either, because an attacker can get a publicly trusted certificate for a
    /// host of their own.
    fn is_safe_srv_target(&self, url: &str, domain: &str) -> bool {
        let has_own_ca = !self.flags.bytes("cacert").is_empty();

        if let Some(host_and_port) = url.strip_prefix("https://") {
            let domain_suffix = format!(".{}:", domain.trim_end_matches('.'));
            return has_own_ca || format!(".{host_and_port}").contains(&domain_suffix);
        }

        let wants_tls = has_own_ca || !self.flags.bytes("cert").is_empty();
        self.flags.on("insecure-discovery") && !wants_tls
    }

    /// The printer that the flags choose.
    pub(crate) fn printer(&self) -> Result<Printer, Exit> {
        let imitates_etcdctl = self.program.imitates_etcdctl();
        let is_styled = !imitates_etcdctl && style::allowed(&std::io::stdout());
        Printer::new(self.flags.text("write-out"), self.flags.on("hex"), is_styled, imitates_etcdctl)
    }
}

/// The program's name with the flags of the command line that choose the cluster and the user.
fn invocation(program: &Program, flags: &Flags) -> String {
    const CONNECTION_FLAGS: [&str; 9] = [
        "endpoints",
        "discovery-srv",
        "discovery-srv-name",
        "cacert",
        "cert",
        "key",
        "insecure-transport",
        "insecure-skip-tls-verify",
        "user",
    ];

    let mut line = program.name.to_owned();
    for name in CONNECTION_FLAGS.into_iter().filter(|name| flags.changed(name)) {
        let value = match name {
            "endpoints" => Vec::from_iter(flags.list(name).iter().map(|url| without_password(url))).join(","),
            // Omit the password from `user:password`. The suggested command will prompt for it.
            "user" => flags.text(name).split(':').next().unwrap_or_default().to_owned(),
            _ => flags.printed(name),
        };
        line.push_str(&format!(" --{name}={}", shell_word(&value)));
    }
    line
}
