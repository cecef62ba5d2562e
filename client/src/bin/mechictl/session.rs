//! Creates the client from the flags, and converts its errors to etcdctl's messages.
//!
//! A command opens a [`Session`], and passes each call through [`Session::ask`] or [`Session::ask_or_exit`].
//! These log a failure as etcdctl does, and note it for the diagnosis that mechictl adds ([`failures`]).

use crate::call::Call;
use crate::cli::environment;
use crate::exit::{BAD_CONNECTION, ERROR, Exit, bad_args};
use crate::failures::{self, Failure};
use crate::ignored;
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

/// A client, together with the printer and the program's identity, which most commands also need.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) client: Client,
    pub(crate) printer: Printer,
    pub(crate) program: Arc<Program>,
    /// Whether `--command-timeout` or its variable is set.
    is_timeout_given: bool,
}

impl Session {
    /// Reads environment and flags, and creates the client. With credentials it connects at once.
    pub(crate) async fn open(call: &mut Call) -> Result<Self, Exit> {
        call.read_environment().await?;

        // etcdctl reports an invalid format only after the errors of the other flags.
        let printer = call.printer();
        let config = config(call).await?;
        Self::connect(call, config, printer?).await
    }

    /// A session with the destination of `make-mirror`, configured by the flags `--dest-*`.
    pub(crate) async fn destination(&self, call: &Call, endpoints: &[String]) -> Result<Self, Exit> {
        let config = config_of(call, Side::Destination, endpoints).await?;
        Self::connect(call, config, self.printer).await
    }

    /// Creates the client. Without credentials, it connects only at its first call.
    async fn connect(call: &Call, config: Config, printer: Printer) -> Result<Self, Exit> {
        let config = config.request_timeout(call.flags.duration("command-timeout"));
        let program = call.program.clone();
        let is_timeout_given = call.flags.changed("command-timeout");

        let lazy = Client::lazy(config.clone()).map_err(|error| match &error {
            // For etcdctl, an unusable TLS file is a bad argument.
            Error::Config(why) if !why.starts_with("endpoint ") => bad_args(etcdctl_message(&error)),
            _ => bad_connection(&error),
        })?;
        if config.credentials.is_none() {
            return Ok(Self { client: lazy, printer, program, is_timeout_given });
        }

        // Log in now, since wrong credentials have an exit code of their own.
        let client = match noting_slowness(Client::connect(config)).await {
            Ok(client) => client,
            Err(error @ Error::Server(_)) => {
                log::about_call(&program, &lazy.endpoints().join(","), &status(&error));
                return Err(bad_connection(&error));
            }
            // The command's first call tries again, and reports the error.
            Err(_) => lazy,
        };
        Ok(Self { client, printer, program, is_timeout_given })
    }

    /// A session with a single endpoint.
    pub(crate) fn at(&self, endpoint: &str) -> Result<Self, Exit> {
        let address = address(endpoint, self.client.config().tls.is_some());
        let client = self.client.at(&address).map_err(|error| bad_connection(&error))?;
        Ok(Self { client, ..self.clone() })
    }

    /// A session with other endpoints.
    pub(crate) fn at_any(&self, endpoints: &[String]) -> Result<Self, Exit> {
        let mut config = self.client.config().clone();
        config.endpoints = endpoints.iter().map(|endpoint| address(endpoint, config.tls.is_some())).collect();
        let client = Client::lazy(config).map_err(|error| bad_connection(&error))?;
        Ok(Self { client, ..self.clone() })
    }

    /// Clients with separate connections and no timeout.
    pub(crate) fn separate_clients(&self, count: usize) -> Result<Vec<Client>, Exit> {
        let config = self.client.config().clone().request_timeout(None);
        (0..count).map(|_| Client::lazy(config.clone()).map_err(|error| bad_connection(&error))).collect()
    }

    /// Returns the client without a timeout. Its calls retry silently for more than a minute, so mechictl also starts a
    /// background check that warns once if no endpoint is reachable.
    pub(crate) fn client_without_timeout(&self) -> Client {
        static PROBE: Once = Once::new();
        if !self.program.imitates_etcdctl() {
            PROBE.call_once(|| {
                tokio::spawn(warn_if_unreachable(self.client.config().clone()));
            });
        }
        self.client.with_timeout(None)
    }

    /// Returns the client for a short call on which etcdctl sets no timeout. mechictl sets one if the user gives one.
    pub(crate) fn client_with_given_timeout(&self) -> Client {
        if self.is_timeout_given && !self.program.imitates_etcdctl() {
            return self.client.clone();
        }
        self.client_without_timeout()
    }

    /// Waits for a response. Logs a failure, and returns etcdctl's message.
    pub(crate) async fn ask<T>(&self, call: impl Future<Output = Result<T, Error>>) -> Result<T, String> {
        noting_slowness(call).await.map_err(|error| self.report(&error))
    }

    /// Logs a failed call as etcdctl does, and returns etcdctl's message.
    pub(crate) fn report(&self, error: &Error) -> String {
        log::about_call(&self.program, &self.client.endpoints().join(","), &status(error));
        self.error_message(error)
    }

    /// Like [`Session::ask`], for commands that end with exit code 1 after a failure.
    pub(crate) async fn ask_or_exit<T>(&self, call: impl Future<Output = Result<T, Error>>) -> Result<T, Exit> {
        self.ask(call).await.map_err(|why| Exit::new(ERROR, why))
    }

    /// Prints a reply in the chosen format.
    pub(crate) fn print(&self, reply: &Reply) -> Result<(), Exit> {
        self.printer.print(reply)
    }

    /// Returns the error message to show to the user. This is etcdctl's message, except that mechictl adds details,
    /// such as whether a write may have been applied.
    pub(crate) fn error_message(&self, error: &Error) -> String {
        let text = etcdctl_message(error);
        if self.program.imitates_etcdctl() {
            return text;
        }

        match error {
            Error::OutcomeUnknown { .. } => format!("{text}; the write may or may not have been done"),
            Error::Unavailable { last } => format!("no endpoint was reached, nothing was sent: {last}"),
            Error::Deadline { last: Some(last) } => format!("{text}; {last}"),
            Error::TooLarge { .. } => format!("{text} (--max-request-bytes)"),
            _ if text.contains("decoded message length too large") => format!("{text} (--max-recv-bytes)"),
            _ => text,
        }
    }
}

fn bad_connection(error: &Error) -> Exit {
    Exit::new(BAD_CONNECTION, etcdctl_message(error))
}

/// Waits for a call. If it takes long, wakes the task that prints a diagnosis.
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
    ignored::check_connection(call)?;

    let flags = &call.flags;
    if flags.on("debug") {
        for flag in environment::inherited(&call.path) {
            complain(&format!("{}={}", environment::variable(flag.name), flags.printed(flag.name)));
        }
    }

    let mut config = config_of(call, Side::Main, &call.endpoints()).await?;
    // Make a member without a leader end the watch. Otherwise the watch would stay open there without receiving events.
    config.require_leader = call.path.last().is_some_and(|command| matches!(command.name, "watch" | "make-mirror"));
    Ok(config)
}

/// The cluster that a set of flags for TLS and users belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    /// The cluster in `--endpoints`.
    Main,
    /// The destination of `make-mirror`.
    Destination,
}

impl Side {
    /// The name that a flag has for this side.
    fn flag(self, name: &str) -> String {
        match self {
            Self::Main => name.to_owned(),
            Self::Destination => format!("dest-{name}"),
        }
    }
}

/// The configuration for `endpoints`, with one side's flags for TLS and users.
async fn config_of(call: &Call, side: Side, endpoints: &[String]) -> Result<Config, Exit> {
    let flags = &call.flags;
    let tls = tls(call, side)?;

    let token = flags.text("auth-jwt-token").trim();
    let uses_token = side == Side::Main && !token.is_empty();
    let login = if uses_token { None } else { credentials(call, side)? };

    if endpoints.is_empty() {
        return Err(Exit::new(BAD_CONNECTION, "etcdclient: no available endpoints"));
    }
    let mut config = Config::new(endpoints.iter().map(|endpoint| address(endpoint, tls.is_some())))
        .dial_timeout(flags.duration("dial-timeout"))
        .keep_alive(flags.duration("keepalive-time"), flags.duration("keepalive-timeout"));
    config.tls = tls;
    config.send_bytes_max = size_flag(call, "max-request-bytes", config.send_bytes_max)?;
    config.receive_bytes_max = size_flag(call, "max-recv-bytes", config.receive_bytes_max)?;

    if uses_token {
        config = config.token(token);
    } else if let Some(login) = login {
        config = with_accepted_password(config, login).await;
    }

    failures::note_cluster(&config);
    Ok(config)
}

/// Reads a flag with a number of bytes, in which 0 stands for `default`.
fn size_flag(call: &Call, name: &str, default: usize) -> Result<usize, Exit> {
    let number = call.flags.number(name);
    match usize::try_from(number) {
        Ok(0) => Ok(default),
        Ok(bytes) => Ok(bytes),
        Err(_) => Err(bad_args(format!("--{name}={number} is negative"))),
    }
}

/// A user's name, with the passwords to try.
struct Login {
    user: String,
    password: String,
    /// The passwords that older programs would have read from the same input; see [`password::Line::older_passwords`].
    older_passwords: Vec<String>,
}

/// Adds the credentials to `config`. Each time the server refuses a password, falls back to the next of
/// `older_passwords`.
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

/// Adds `https://` to an endpoint without a scheme if TLS is configured.
fn address(endpoint: &str, is_secure: bool) -> String {
    if is_secure && !endpoint.contains("://") { format!("https://{endpoint}") } else { endpoint.to_owned() }
}

/// The TLS settings of one side, or `None` if its flags ask for none.
fn tls(call: &Call, side: Side) -> Result<Option<Tls>, Exit> {
    let flags = &call.flags;
    let cert = path_flag(call, &side.flag("cert"))?;
    let key = path_flag(call, &side.flag("key"))?;
    let ca = path_flag(call, &side.flag("cacert"))?;

    let has_files = !cert.is_empty() || !key.is_empty() || !ca.is_empty();
    let is_secure = has_files || !flags.on(&side.flag("insecure-transport"));
    let has_secure_endpoint = call.endpoints().iter().any(|url| url.to_ascii_lowercase().starts_with("https://"));
    let may_skip_verification = side == Side::Main && flags.on("insecure-skip-tls-verify");
    let skips_verification = may_skip_verification && (is_secure || has_secure_endpoint);
    if !is_secure && !skips_verification {
        return Ok(None);
    }

    if cert.is_empty() != key.is_empty() {
        let key = String::from_utf8_lossy(key);
        let cert = String::from_utf8_lossy(cert);
        return Err(bad_args(format!("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]")));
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
        complain(&format!("{} {risk}", style::warning_label()));
    }
    Ok(Some(tls))
}

/// Reads a flag with a path. The result is empty only if the flag is not given.
fn path_flag<'a>(call: &'a Call, name: &str) -> Result<&'a [u8], Exit> {
    let path = call.flags.bytes(name);
    if path.is_empty() && call.flags.changed(name) {
        return Err(bad_args(format!("empty string is passed to --{name} option")));
    }
    Ok(path)
}

/// Checks that a file can be read. The client checks that too, but its message differs from etcdctl's.
fn readable(path: &[u8]) -> Result<&Path, Exit> {
    let path = Path::new(OsStr::from_bytes(path));
    let Err(error) = std::fs::read(path) else { return Ok(path) };

    // Go's message is in lower case and has no error number.
    let message = error.to_string();
    let why = message.split(" (os error").next().unwrap_or_default().to_lowercase();
    Err(bad_args(format!("open {}: {why}", path.display())))
}

/// Reads the credentials for the main cluster or for the destination. The password comes from its own flag, or else
/// from `--user`, or else from a prompt.
fn credentials(call: &Call, side: Side) -> Result<Option<Login>, Exit> {
    let user = call.flags.text(&side.flag("user"));
    let password = call.flags.text(&side.flag("password"));
    if user.is_empty() {
        return Ok(None);
    }

    let login = |user: &str, password: &str| Login {
        user: user.to_owned(),
        password: password.to_owned(),
        older_passwords: Vec::new(),
    };
    if !password.is_empty() {
        return Ok(Some(login(user, password)));
    }
    if let Some((user, password)) = user.split_once(':') {
        return Ok(Some(login(user, password)));
    }

    let prompt = match side {
        Side::Main => "Password: ",
        Side::Destination => "Destination Password: ",
    };
    let line = password::ask(prompt).map_err(|why| Exit::new(ERROR, why))?;
    Ok(Some(Login { older_passwords: line.older_passwords(), ..login(user, line.password()) }))
}

/// Returns the message that etcdctl prints for an error. Also records the error, so that it can be diagnosed if the
/// command fails.
pub(crate) fn etcdctl_message(error: &Error) -> String {
    failures::note(Failure::Call(error.clone()));

    match error {
        Error::Server(refused) if refused.message.starts_with("etcdserver: ") => refused.message.clone(),
        Error::OutcomeUnknown { cause } => etcdctl_message(cause),
        // etcd's client retries an unreachable server until the timeout, so it reports both cases as a timeout.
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
