//! Connects to the store, with etcdctl's flags and variables.

use anyhow::{Context as _, Result, anyhow};
use clap::Args;
use mechi_client::{Client, Config, Tls};
use mechi_model::keys::{FORMAT, prefix_end};
use mechi_model::kv::{Etcd, Kv as _, Range};
use mechi_text::number::parse_bool;
use std::fmt;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

/// Options for the connection to the store. After [`Store::complete`], those that are not on the command line have the
/// values of etcdctl's variables.
#[derive(Args, Clone, Debug, Default)]
pub struct Store {
    /// Addresses of the store's members: host:port, http://host:port or https://host:port [default: 127.0.0.1:2379];
    /// like the other options for the store also set by etcdctl's variables (ETCDCTL_ENDPOINTS)
    #[arg(long, value_delimiter = ',', value_name = "URL,...")]
    endpoints: Vec<String>,
    /// File with the CA certificates for TLS
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// File with the client certificate
    #[arg(long, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// File with the key of --cert
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// With =false, addresses without http:// or https:// use TLS, as they do with a certificate
    #[arg(long, value_name = "BOOL", value_parser = parse_bool)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    insecure_transport: Option<bool>,
    /// Accepts any server certificate, for tests only
    #[arg(long, value_name = "BOOL", value_parser = parse_bool)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    insecure_skip_tls_verify: Option<bool>,
    /// User of the store
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    user: Option<Hidden>,
    /// The user's password
    #[arg(long, value_name = "PASSWORD", conflicts_with = "password_file")]
    password: Option<Hidden>,
    /// File with the user's password
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

/// A text that may hold a password, so it is not printed.
#[derive(Clone)]
struct Hidden(String);

impl From<String> for Hidden {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for Hidden {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hidden)")
    }
}

impl Store {
    /// A store on this machine, without TLS.
    pub fn local(port: u16) -> Self {
        Self::at(vec![format!("127.0.0.1:{port}")])
    }

    /// A store without TLS and authentication.
    pub fn at(endpoints: Vec<String>) -> Self {
        Self { endpoints, ..Self::default() }
    }

    /// Sets options that are not on the command line from the environment. As with etcdctl, an empty variable counts as
    /// absent.
    ///
    /// # Errors
    ///
    /// Fails if a variable is malformed, or if an option needs another one that is missing.
    pub fn complete(&mut self, variable: impl Fn(&str) -> Option<String>) -> Result<(), String> {
        self.read_variables(|name| variable(&format!("ETCDCTL_{name}")).filter(|value| !value.is_empty()))?;
        self.check_credentials()
    }

    /// Sets the missing options. `variable` looks a name up without the prefix `ETCDCTL_`.
    fn read_variables(&mut self, variable: impl Fn(&str) -> Option<String>) -> Result<(), String> {
        if self.endpoints.is_empty() {
            let endpoints = variable("ENDPOINTS").unwrap_or_else(|| DEFAULT_ENDPOINT.to_owned());
            self.endpoints = mechi_text::list(&endpoints).map(str::to_owned).collect();
        }

        for (file, name) in [(&mut self.cacert, "CACERT"), (&mut self.cert, "CERT"), (&mut self.key, "KEY")] {
            if file.is_none() {
                *file = variable(name).map(PathBuf::from);
            }
        }

        let switches = [
            (&mut self.insecure_transport, "INSECURE_TRANSPORT"),
            (&mut self.insecure_skip_tls_verify, "INSECURE_SKIP_TLS_VERIFY"),
        ];
        for (switch, name) in switches {
            if switch.is_none()
                && let Some(value) = variable(name)
            {
                *switch = Some(parse_bool(&value).map_err(|_| format!("ETCDCTL_{name} must be true or false"))?);
            }
        }

        // An empty `--user` overrides the variable, and means no user.
        let user = self.user.take().or_else(|| variable("USER").map(Hidden));
        self.user = user.filter(|Hidden(name)| !name.is_empty());
        if self.password.is_none() && self.password_file.is_none() {
            self.password = variable("PASSWORD").map(Hidden);
        }
        Ok(())
    }

    /// Checks that a certificate comes with its key, and a user with a password.
    fn check_credentials(&self) -> Result<(), String> {
        match (&self.cert, &self.key) {
            (Some(_), None) => return Err("--cert needs --key".to_owned()),
            (None, Some(_)) => return Err("--key needs --cert".to_owned()),
            _ => {}
        }

        let has_password = self.password.is_some() || self.password_file.is_some();
        match &self.user {
            None if has_password => Err("a password needs --user".to_owned()),
            Some(Hidden(user)) if !has_password && !user.contains(':') => {
                Err("--user needs --password-file, --password, or a password behind the name".to_owned())
            }
            _ => Ok(()),
        }
    }

    /// Whether any address of a store is set.
    pub fn has_endpoints(&self) -> bool {
        !self.endpoints.is_empty()
    }

    /// Whether any server certificate is accepted.
    pub fn skips_verification(&self) -> bool {
        self.insecure_skip_tls_verify == Some(true)
    }

    /// Warns if another user could read the control plane's keys, by trying to read one without credentials.
    pub(crate) async fn warn_if_open(self) {
        for endpoint in &self.endpoints {
            if is_private_socket(endpoint) {
                continue;
            }
            let Ok(kv) = self.anonymous_at(endpoint).open() else { continue };

            let range = Range { key: FORMAT.into(), end: prefix_end(FORMAT).into(), limit: 1, revision: 0 };
            if kv.range(range).await.is_ok() {
                tracing::warn!(
                    endpoint,
                    "the store is open: whoever reaches it can read all Secrets, change all objects, and become root \
                     on real nodes. Give it client certificates or users, or use --data-dir"
                );
                return;
            }
        }
    }

    /// Returns the options for one endpoint, without a certificate and without a user.
    fn anonymous_at(&self, endpoint: &str) -> Self {
        // A client certificate implies TLS. Since we drop the certificate, we must ask for TLS explicitly.
        let insecure_transport = if self.cert.is_some() { Some(false) } else { self.insecure_transport };
        let endpoints = vec![endpoint.to_owned()];
        Self { endpoints, insecure_transport, cert: None, key: None, user: None, ..self.clone() }
    }

    /// Creates a client with a connection of its own, which connects when it is first used, and reconnects when
    /// necessary.
    ///
    /// # Errors
    ///
    /// Fails if an endpoint is invalid, or if a file cannot be read.
    pub fn open(&self) -> Result<Etcd> {
        Ok(Etcd::new(Client::lazy(self.config()?)?))
    }

    fn config(&self) -> Result<Config> {
        let endpoints = self.endpoints.iter().filter(|endpoint| !endpoint.trim().is_empty());
        let config = Config::new(endpoints.map(|endpoint| self.url(endpoint))).require_leader().tls(self.tls());
        let Some(Hidden(user)) = &self.user else { return Ok(config) };

        if let Some(password) = self.separate_password()? {
            return Ok(config.credentials(user, password));
        }
        let (name, password) = user.split_once(':').expect("a user without a password was refused");
        Ok(config.credentials(name, password))
    }

    /// Prepends `https://` to an endpoint without a scheme, if the options imply TLS. The rules are those of etcdctl.
    fn url(&self, endpoint: &str) -> String {
        let uses_tls = self.insecure_transport == Some(false) || self.cacert.is_some() || self.cert.is_some();
        if uses_tls && !endpoint.contains("://") { format!("https://{endpoint}") } else { endpoint.to_owned() }
    }

    fn tls(&self) -> Tls {
        let mut tls = Tls::default();
        tls.ca_file = self.cacert.clone();
        if let (Some(cert), Some(key)) = (&self.cert, &self.key) {
            tls = tls.identity_files(cert, key);
        }
        tls.insecure_skip_verify = self.skips_verification();
        tls
    }

    /// Returns the password of `--password-file` or `--password`.
    fn separate_password(&self) -> Result<Option<String>> {
        let Some(path) = &self.password_file else {
            return Ok(self.password.clone().map(|Hidden(password)| password));
        };

        let bytes = std::fs::read(path).with_context(|| format!("read {}", path.display()))?;
        let decoded = mechi_text::encoding::decode(&bytes);
        let text = decoded.map_err(|flaw| anyhow!("{} has {}", path.display(), flaw.reason))?;
        Ok(Some(text.trim_end_matches(['\r', '\n']).to_owned()))
    }
}

/// Whether an endpoint is a Unix socket that only its owner, or the owner of a folder above it, can reach.
fn is_private_socket(endpoint: &str) -> bool {
    // The permission bits of the group and of all other users.
    const OTHERS_WRITE: u32 = 0o022;
    const OTHERS_SEARCH: u32 = 0o011;

    let Some(("unix" | "unixs", path)) = endpoint.split_once(':') else { return false };
    let Ok(socket) = std::fs::canonicalize(path.strip_prefix("//").unwrap_or(path)) else { return false };

    let denies = |path: &Path, bits: u32| path.metadata().is_ok_and(|file| file.mode() & bits == 0);
    denies(&socket, OTHERS_WRITE) || socket.ancestors().skip(1).any(|folder| denies(folder, OTHERS_SEARCH))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        store: Store,
    }

    /// The configuration for a command line and variables without their prefix.
    fn config(words: &str, variables: &[(&str, &str)]) -> Result<Config, String> {
        let words = std::iter::once("mechi-control").chain(words.split_whitespace());
        let mut store = Line::try_parse_from(words).map_err(|error| error.to_string())?.store;
        store.complete(|name| {
            let found = variables.iter().find(|(variable, _)| name == format!("ETCDCTL_{variable}"));
            found.map(|(_, value)| value.to_string())
        })?;
        assert!(!format!("{store:?}").contains("secret"), "{store:?}");
        store.config().map_err(|error| error.to_string())
    }

    fn endpoints(words: &str, variables: &[(&str, &str)]) -> Vec<String> {
        config(words, variables).unwrap().endpoints
    }

    #[test]
    fn addresses_without_a_scheme_use_tls_under_etcdctls_conditions() {
        assert_eq!(endpoints("", &[]), [DEFAULT_ENDPOINT]);
        assert_eq!(endpoints("--endpoints a:1,http://b:2 --cacert=ca", &[]), ["https://a:1", "http://b:2"]);
        assert_eq!(endpoints("--endpoints a:1 --insecure-transport=false", &[]), ["https://a:1"]);
        assert_eq!(endpoints("--endpoints a:1 --insecure-transport", &[]), ["a:1"]);
        assert_eq!(endpoints("--endpoints a:1, --cacert=ca", &[]), ["https://a:1"]);
        assert_eq!(endpoints("", &[("ENDPOINTS", "a:1,b:2,")]), ["a:1", "b:2"]);
    }

    #[test]
    fn variables_set_what_the_command_line_leaves_out() {
        let variables = [("ENDPOINTS", "a:1, b:2"), ("CACERT", "ca"), ("CERT", "cert"), ("KEY", ""), ("USER", "")];
        assert_eq!(config("", &variables).unwrap_err(), "--cert needs --key");
        assert_eq!(endpoints("--key=key", &variables), ["https://a:1", "https://b:2"]);
        assert_eq!(endpoints("--key=key --endpoints=c:3", &variables), ["https://c:3"]);
        let skips = |variables: &[_]| config("", variables).map(|config| config.tls.unwrap().insecure_skip_verify);
        assert_eq!(skips(&[("INSECURE_SKIP_TLS_VERIFY", "true")]), Ok(true));
        let refused = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY must be true or false";
        assert_eq!(skips(&[("INSECURE_SKIP_TLS_VERIFY", "maybe")]), Err(refused.to_owned()));
    }

    #[test]
    fn a_password_comes_from_the_user_option_the_password_option_or_a_variable() {
        let credentials = |words: &str, variables: &[(&str, &str)]| {
            config(words, variables).map(|config| config.credentials.map(|given| (given.user, given.password)))
        };
        let wanted = Ok(Some(("u".to_owned(), "secret".to_owned())));
        assert_eq!(credentials("--user u:secret", &[]), wanted);
        assert_eq!(credentials("--user u --password secret", &[]), wanted);
        assert_eq!(credentials("--user u", &[("PASSWORD", "secret")]), wanted);
        assert_eq!(credentials("", &[("USER", "u:secret")]), wanted);
        assert!(credentials("--user u", &[]).unwrap_err().starts_with("--user needs --password-file"));
        assert_eq!(credentials("--password secret", &[]).unwrap_err(), "a password needs --user");
    }
}
