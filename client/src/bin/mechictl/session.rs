//! Creates the client from the flags, and converts its errors to etcdctl's messages.

use crate::call::Call;
use crate::cli::environment;
use crate::exit::{BAD_ARGS, BAD_CONNECTION, ERROR, Exit, bad_args};
use crate::failures::{self, Failure};
use crate::limits::{PASSWORD_TRIAL_MAX, PROBE_DELAY, SLOW_CALL_TIME};
use crate::log;
use crate::output::complain;
use crate::password;
use crate::printers::{Printer, Reply};
use crate::program::Program;
use crate::quoting::one_line;
use crate::style;
use mechi_client::{Client, Code, Config, Error, Kind, Tls};
use std::ffi::OsStr;
use std::future::Future;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, Once};

/// A client and what commands need beside it.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) client: Client,
    pub(crate) printer: Printer,
    pub(crate) program: Arc<Program>,
}

impl Session {
    /// Reads environment and flags, and creates the client. With credentials it connects at once.
    pub(crate) async fn open(call: &mut Call) -> Result<Self, Exit> {
        call.read_environment()?;
        let printer = call.printer();
        let config = config(call).await?;
        // etcdctl reports an invalid format last.
        let printer = printer?;
        Self::with(call, config, printer).await
    }

    /// A session with the destination of `make-mirror`, by the flags `--dest-*`.
    pub(crate) async fn destination(&self, call: &Call, endpoints: &[String]) -> Result<Self, Exit> {
        Self::with(call, config_of(call, "dest-", endpoints).await?, self.printer).await
    }

    async fn with(call: &Call, config: Config, printer: Printer) -> Result<Self, Exit> {
        let has_user = config.credentials.is_some();
        let timeout = call.flags.duration("command-timeout");
        let config = config.request_timeout(timeout);
        let program = call.program.clone();
        let lazy = Client::lazy(config.clone()).map_err(|error| match &error {
            // For etcdctl, an unusable TLS file is a bad argument.
            Error::Config(why) if !why.starts_with("endpoint ") => bad_args(words(&error)),
            _ => Exit::new(BAD_CONNECTION, words(&error)),
        })?;
        let client = if has_user {
            // Wrong credentials have an exit code of their own.
            match noting_slowness(Client::connect(config)).await {
                Ok(client) => client,
                Err(error @ Error::Server(_)) => {
                    log::about_call(&program, &lazy.endpoints().join(","), &status(&error));
                    return Err(Exit::new(BAD_CONNECTION, words(&error)));
                }
                Err(_) => lazy,
            }
        } else {
            lazy
        };
        Ok(Self { client, printer, program })
    }

    /// A session with a single endpoint.
    pub(crate) fn at(&self, endpoint: &str) -> Result<Self, Exit> {
        let address = address(endpoint, self.client.config().tls.is_some());
        let client = self.client.at(&address).map_err(|error| Exit::new(BAD_CONNECTION, words(&error)))?;
        Ok(Self { client, ..self.clone() })
    }

    /// A session with other endpoints.
    pub(crate) fn at_any(&self, endpoints: &[String]) -> Result<Self, Exit> {
        let mut config = self.client.config().clone();
        config.endpoints = endpoints.iter().map(|endpoint| address(endpoint, config.tls.is_some())).collect();
        let client = Client::lazy(config).map_err(|error| Exit::new(BAD_CONNECTION, words(&error)))?;
        Ok(Self { client, ..self.clone() })
    }

    /// Clients with separate connections and no timeout.
    pub(crate) fn others(&self, count: usize) -> Result<Vec<Client>, Exit> {
        let config = self.client.config().clone().request_timeout(None);
        let client = || Client::lazy(config.clone()).map_err(|error| Exit::new(BAD_CONNECTION, words(&error)));
        (0..count).map(|_| client()).collect()
    }

    /// The client without a timeout. It retries for more than a minute, so mechictl warns once if it cannot connect.
    pub(crate) fn patient(&self) -> Client {
        static PROBE: Once = Once::new();
        if !self.program.is_etcdctl() {
            PROBE.call_once(|| drop(tokio::spawn(warn_if_unreachable(self.client.config().clone()))));
        }
        self.client.with_timeout(None)
    }

    /// Waits for a response. Logs a failure, and returns etcdctl's message.
    pub(crate) async fn ask<T>(&self, call: impl Future<Output = Result<T, Error>>) -> Result<T, String> {
        noting_slowness(call).await.map_err(|error| {
            log::about_call(&self.program, &self.client.endpoints().join(","), &status(&error));
            self.words(&error)
        })
    }

    /// Like [`Session::ask`], for commands that end with exit code 1 after a failure.
    pub(crate) async fn done<T>(&self, call: impl Future<Output = Result<T, Error>>) -> Result<T, Exit> {
        self.ask(call).await.map_err(|why| Exit::new(ERROR, why))
    }

    /// Prints a reply in the chosen format.
    pub(crate) fn print(&self, reply: &Reply) -> Result<(), Exit> {
        self.printer.print(reply)
    }

    /// etcdctl's message for an error. As mechictl it adds the outcome of a write.
    pub(crate) fn words(&self, error: &Error) -> String {
        let text = words(error);
        match error {
            _ if self.program.is_etcdctl() => text,
            Error::OutcomeUnknown { .. } => format!("{text}; the write may or may not have been done"),
            Error::Unavailable { last } => format!("no endpoint was reached, nothing was sent: {last}"),
            Error::Deadline { last: Some(last) } => format!("{text}; {last}"),
            Error::TooLarge { .. } => format!("{text} (--max-request-bytes)"),
            _ if text.contains("decoded message length too large") => format!("{text} (--max-recv-bytes)"),
            _ => text,
        }
    }
}

/// Waits for a call, and has it diagnosed if it takes long.
async fn noting_slowness<T>(call: impl Future<Output = T>) -> T {
    let mut call = pin!(call);
    if let Ok(response) = tokio::time::timeout(SLOW_CALL_TIME, &mut call).await {
        return response;
    }

    failures::note_slow_call();
    call.await
}

async fn warn_if_unreachable(mut config: Config) {
    tokio::time::sleep(PROBE_DELAY).await;
    config.credentials = None;
    if let Err(Error::Unavailable { last }) = Client::connect(config).await {
        complain(&format!("warning: cannot connect, retrying: {}", one_line(&last)));
    }
}

/// Builds the configuration from the flags. Asks for a missing password.
pub(crate) async fn config(call: &Call) -> Result<Config, Exit> {
    let flags = &call.flags;
    if flags.on("debug") {
        for flag in environment::inherited(&call.path) {
            complain(&format!("{}={}", environment::variable(flag.name), flags.printed(flag.name)));
        }
    }
    let mut config = config_of(call, "", &call.endpoints()).await?;
    // Otherwise a watch on a member without a leader would be silent.
    config.require_leader = call.path.last().is_some_and(|command| matches!(command.name, "watch" | "make-mirror"));
    Ok(config)
}

/// The configuration for `endpoints`, with the flags for TLS and users whose names begin with `side`.
async fn config_of(call: &Call, side: &str, endpoints: &[String]) -> Result<Config, Exit> {
    let flags = &call.flags;
    let tls = tls(call, side)?;
    let token = Some(flags.text("auth-jwt-token").trim()).filter(|token| side.is_empty() && !token.is_empty());
    let credentials = if token.is_some() { None } else { credentials(call, side)? };
    if endpoints.is_empty() {
        return Err(Exit::new(BAD_CONNECTION, "etcdclient: no available endpoints"));
    }
    let mut config = Config::new(endpoints.iter().map(|endpoint| address(endpoint, tls.is_some())))
        .dial_timeout(flags.duration("dial-timeout"))
        .keep_alive(flags.duration("keepalive-time"), flags.duration("keepalive-timeout"));
    config.tls = tls;
    let bytes = |name: &str, default: usize| match usize::try_from(flags.number(name)) {
        Ok(bytes) => Ok(if bytes == 0 { default } else { bytes }),
        Err(_) => Err(bad_args(format!("--{name}={} is negative", flags.number(name)))),
    };
    config.send_bytes_max = bytes("max-request-bytes", config.send_bytes_max)?;
    config.receive_bytes_max = bytes("max-recv-bytes", config.receive_bytes_max)?;
    let config = match (token, credentials) {
        (Some(token), _) => config.token(token),
        (None, Some(login)) => with_accepted_password(config, login).await,
        (None, None) => config,
    };
    failures::note_cluster(&config);
    Ok(config)
}

/// A user, and what its password may be.
struct Login {
    user: String,
    password: String,
    /// Other readings of a line of standard input; see [`password::Line::older_passwords`].
    older_passwords: Vec<String>,
}

/// Adds the credentials, with an older reading of the password only if the server refuses the ones before it.
async fn with_accepted_password(config: Config, login: Login) -> Config {
    let mut current = config.clone().credentials(&login.user, login.password);

    for older_password in login.older_passwords {
        let connected = tokio::time::timeout(PASSWORD_TRIAL_MAX, Client::connect(current.clone())).await;
        if !matches!(connected, Ok(Err(error)) if error.kind() == Kind::AuthFailed) {
            break;
        }
        current = config.clone().credentials(&login.user, older_password);
    }
    current
}

/// With TLS settings, an address without a scheme counts as https.
fn address(endpoint: &str, is_secure: bool) -> String {
    if is_secure && !endpoint.contains("://") { format!("https://{endpoint}") } else { endpoint.to_owned() }
}

fn tls(call: &Call, side: &str) -> Result<Option<Tls>, Exit> {
    let flags = &call.flags;
    let names = ["cert", "key", "cacert"].map(|name| format!("{side}{name}"));
    if let Some(name) = names.iter().find(|name| flags.bytes(name).is_empty() && flags.changed(name)) {
        return Err(Exit::new(BAD_ARGS, format!("empty string is passed to --{name} option")));
    }
    let [cert, key, ca] = names.map(|name| flags.bytes(&name));
    let is_secure =
        !flags.on(&format!("{side}insecure-transport")) || [cert, key, ca].iter().any(|path| !path.is_empty());
    let has_secure_endpoint = call.endpoints().iter().any(|word| word.to_ascii_lowercase().starts_with("https://"));
    let skips_verification =
        side.is_empty() && flags.on("insecure-skip-tls-verify") && (is_secure || has_secure_endpoint);
    if !is_secure && !skips_verification {
        return Ok(None);
    }
    if cert.is_empty() != key.is_empty() {
        let [key, cert] = [key, cert].map(String::from_utf8_lossy);
        let why = format!("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]");
        return Err(Exit::new(BAD_ARGS, why));
    }
    let mut tls = Tls::default();
    if !cert.is_empty() {
        tls = tls.identity_files(readable(cert)?, readable(key)?);
    }
    if !ca.is_empty() {
        tls = tls.ca_file(readable(ca)?);
    }
    if skips_verification {
        tls = tls.insecure_skip_verify();
        let risk = "--insecure-skip-tls-verify: any machine on the way to the server can read and change all requests, \
                    and take the password";
        complain(&format!("{} {risk}", style::label("Warning:", false)));
    }
    Ok(Some(tls))
}

/// The path of a file, once it was read: the client's own error has other words than etcdctl's.
fn readable(path: &[u8]) -> Result<&Path, Exit> {
    let path = Path::new(OsStr::from_bytes(path));
    std::fs::read(path).map(|_| path).map_err(|error| {
        // Go's message is in lower case and has no error number.
        let text = error.to_string();
        let text = text.split(" (os error").next().unwrap_or_default().to_lowercase();
        Exit::new(BAD_ARGS, format!("open {}: {text}", path.display()))
    })
}

fn credentials(call: &Call, side: &str) -> Result<Option<Login>, Exit> {
    let (user, password) = (call.flags.text(&format!("{side}user")), call.flags.text(&format!("{side}password")));
    let login = |user: &str, password: &str| Login {
        user: user.to_owned(),
        password: password.to_owned(),
        older_passwords: Vec::new(),
    };

    Ok(match (user.split_once(':'), password) {
        _ if user.is_empty() => None,
        (Some((user, password)), "") => Some(login(user, password)),
        (None, "") => {
            let given = password::ask(if side.is_empty() { "Password: " } else { "Destination Password: " })
                .map_err(|why| Exit::new(ERROR, why))?;
            Some(Login { older_passwords: given.older_passwords(), ..login(user, given.password()) })
        }
        (_, password) => Some(login(user, password)),
    })
}

/// The message of etcd's client for an error. If the command fails, the last error that was worded is diagnosed.
pub(crate) fn words(error: &Error) -> String {
    failures::note(Failure::Call(error.clone()));

    match error {
        Error::Server(refused) if refused.message.starts_with("etcdserver: ") => refused.message.clone(),
        Error::OutcomeUnknown { cause } => words(cause),
        // etcd's client retries until the timeout.
        Error::Deadline { .. } | Error::Unavailable { .. } => "context deadline exceeded".into(),
        Error::Config(why) => why.clone(),
        other => status(other),
    }
}

/// gRPC's message for an error.
fn status(error: &Error) -> String {
    let (code, text) = match error {
        Error::Server(refused) => (refused.code, refused.message.clone()),
        Error::OutcomeUnknown { cause } => return status(cause),
        Error::Deadline { last: Some(last) } => match &**last {
            Error::Unavailable { last } => (Code::DeadlineExceeded, no_connection(last)),
            other => (Code::DeadlineExceeded, format!("latest balancer error: {other}")),
        },
        Error::Deadline { last: None } => (Code::DeadlineExceeded, "context deadline exceeded".into()),
        Error::Unavailable { last } => (Code::DeadlineExceeded, no_connection(last)),
        Error::Broken { detail, .. } => (Code::Unavailable, detail.clone()),
        other => (Code::Unknown, other.to_string()),
    };
    format!("rpc error: code = {code:?} desc = {text}")
}

fn no_connection(last: &str) -> String {
    format!("latest balancer error: last connection error: connection error: desc = \"transport: {last}\"")
}
