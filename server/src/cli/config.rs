//! `mechi config`: the effective settings, each with its source, or everything that is wrong with them. It starts
//! nothing and changes nothing.

use super::{action, join, preflight};
use crate::config::addresses::join_cluster;
use crate::config::flags::{Flags, Source};
use crate::config::reading::{Invocation, Reading};
use crate::config::table::{self, Effect, FLAGS, Flag, Group};
use crate::config::value::{Kind, shown_bytes};
use crate::config::{Config, help};
use crate::member::bootstrap::predict;
use crate::takeover;
use serde_json::{Value, json};
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

const HELP: &str = "\
Print the settings that a member would start with, each with its source, or the errors in them

Usage: mechi config [FLAGS] [OPTIONS]

FLAGS are those of a member (mechi --help lists them); its ETCD_* variables and its config file are read as well.
No member is started, and nothing is written. If --data-dir exists, the flags are compared with it, and an empty
one with --backup-to. If it is etcd's, which may be running, the flags, the directory and the free disk space are
checked for a takeover.

Options:
  -w, --write-out <FORMAT>  Output format [default: simple]
                            [possible values: simple, json]
  -h, --help                Print help

The exit code is 1 if something is wrong with these settings, and otherwise 0. A start can still fail, for example
because of damage, another member's answer or a port that is in use.

Examples:
  mechi config --name=node-1 --data-dir=/var/lib/mechi
  mechi config --config-file=mechi.conf.yml -w json
";

/// Prints the configuration that results from `args` (those after `config`) and the environment.
///
/// Settings go to standard output, and warnings and errors to standard error. As JSON, all go to standard output. The
/// exit code is 0 or 1.
pub fn run(args: &[String], env: &[(String, String)]) -> ExitCode {
    let (format, args) = match split_format(args) {
        Ok(read) => read,
        Err(reason) => {
            eprintln!("error: {reason}\n\nFor more information, try 'mechi config --help'.");
            return ExitCode::FAILURE;
        }
    };
    let joined = match join::stored_defaults(&args, env) {
        Ok(joined) => joined,
        Err(error) => {
            eprintln!("error: {error:#}");
            return ExitCode::FAILURE;
        }
    };
    let shown = match action::read(&args, env, &joined) {
        Invocation::Help => return print(HELP, ExitCode::SUCCESS),
        Invocation::Version => return print(&help::version(), ExitCode::SUCCESS),
        Invocation::Member(reading) => Report::new(&reading),
    };

    let code = if shown.errors.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    if format == Format::Json {
        return print(&format!("{:#}\n", shown.json()), code);
    }

    for warning in &shown.warnings {
        eprintln!("warning: {warning}");
    }
    for error in &shown.errors {
        eprintln!("error: {error}");
    }
    print(&shown.table(), code)
}

/// Writes to standard output, and returns `code` unless that fails.
fn print(text: &str, code: ExitCode) -> ExitCode {
    // A closed pipe is not an error: a reader such as `head` may stop early.
    match io::stdout().lock().write_all(text.as_bytes()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => ExitCode::FAILURE,
        _ => code,
    }
}

/// The value of `--write-out`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Simple,
    Json,
}

impl Format {
    fn parse(text: &str) -> Result<Self, String> {
        match text {
            "simple" => Ok(Self::Simple),
            "json" => Ok(Self::Json),
            _ => Err(format!("invalid value '{text}' for '--write-out <FORMAT>'\n  [possible values: simple, json]")),
        }
    }
}

/// Separates `--write-out`, the only option of this command, from the member's flags.
fn split_format(args: &[String]) -> Result<(Format, Vec<String>), String> {
    let mut format = Format::Simple;
    let mut flags = Vec::new();
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let without_dashes = arg.strip_prefix("--").or(arg.strip_prefix('-')).unwrap_or_default();
        let (name, value) = match without_dashes.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (without_dashes, None),
        };

        if matches!(name, "w" | "write-out") {
            let value = value.or_else(|| args.next().map(String::as_str));
            format = Format::parse(value.unwrap_or_default())?;
            continue;
        }

        // Pass a flag's separate value on together with the flag, so that a value of `-w` is not mistaken for the
        // option.
        flags.push(arg.clone());
        let needs_value = value.is_none() && table::find(name).is_some_and(|flag| flag.target().kind != Kind::Bool);
        if needs_value && let Some(next) = args.next() {
            flags.push(next.clone());
        }
    }
    Ok((format, flags))
}

/// What is printed.
struct Report {
    settings: Vec<Setting>,
    warnings: Vec<String>,
    errors: Vec<String>,
}

/// One flag with its effective value.
struct Setting {
    name: &'static str,
    value: String,
    /// Where the value comes from.
    source: String,
    /// Whether the flag has an effect in Mechi.
    acts: bool,
}

impl Report {
    fn new(reading: &Reading) -> Self {
        let findings = &reading.findings;
        let mut shown = Self {
            settings: Vec::new(),
            warnings: findings.notices.iter().filter(|notice| notice.warning).map(ToString::to_string).collect(),
            errors: findings.errors().map(str::to_string).collect(),
        };

        if let Some(config) = &reading.config {
            shown.settings = FLAGS.iter().filter_map(|flag| Setting::new(flag, &reading.flags, config)).collect();
            shown.check_start(config);
        }
        shown
    }

    /// Adds the warnings and errors of the checks that a starting member runs once its flags are accepted.
    fn check_start(&mut self, config: &Config) {
        self.warnings.extend(crate::tls::warnings(config));

        match takeover::check(config) {
            Ok(Some(warnings)) => self.warnings.extend(warnings),
            // This is not a takeover from etcd, so a first start would need a valid --initial-cluster.
            Ok(None) => {
                if let Err(why) = &config.initial_cluster {
                    self.errors.push(format!("{why} (this matters at a member's first start only)"));
                }
                self.check_data(config);
            }
            Err(refusal) => self.errors.push(format!("{refusal:#}")),
        }

        self.errors.extend(preflight::refusals(config));
    }

    /// Compares the flags with the data directory. Without one, this may not be the member's machine.
    fn check_data(&mut self, config: &Config) {
        if !config.data_dir.is_dir() {
            return;
        }

        match predict::refusal(config) {
            Ok(refusal) => self.errors.extend(refusal),
            Err(error) => self.warnings.push(format!("the flags are not compared with the data: {error:#}")),
        }
    }

    fn table(&self) -> String {
        mechi_text::table::text(self.settings.iter().map(|setting| [setting.name, &setting.source, &setting.value]))
    }

    fn json(&self) -> Value {
        let settings = self.settings.iter().map(|Setting { name, value, source, acts }| {
            json!({ "name": name, "value": value, "source": source, "acts": acts })
        });
        json!({
            "settings": settings.collect::<Vec<_>>(),
            "warnings": self.warnings,
            "errors": self.errors,
        })
    }
}

impl Setting {
    /// The flag's setting; `None` if it is not worth showing.
    fn new(flag: &'static Flag, flags: &Flags, config: &Config) -> Option<Self> {
        let source = flags.source(flag.name);
        let acts = flag.effect == Effect::Acts;
        let is_setting = !matches!(flag.name, "config-file" | "version");
        let is_shown_if_unset = acts && flag.group != Group::Hidden;
        let is_shown = source.is_some() || is_shown_if_unset;
        if !is_setting || !is_shown {
            return None;
        }

        let mut text = match source {
            None => "default".to_string(),
            Some((typed_as, Source::Flag)) => format!("flag --{typed_as}"),
            Some((_, Source::Variable(name))) => format!("variable {name}"),
            Some((_, Source::File(line))) => {
                let path = Path::new(flags.file().unwrap_or_default());
                format!("{}:{line}", path.file_name().unwrap_or_default().display())
            }
        };
        if !acts {
            text.push_str(" (has no effect)");
        }
        Some(Self { name: flag.name, value: effective(flag, flags, config), source: text, acts })
    }
}

/// The value that the member would use. For some flags, it is derived from other flags or from the machine.
fn effective(flag: &Flag, flags: &Flags, config: &Config) -> String {
    match flag.name {
        "data-dir" => config.data_dir.display().to_string(),
        "memory-limit" => shown_bytes(config.memory_limit),
        "watch-progress-notify-interval" => format!("{:?}", config.watch_progress_interval),
        "warning-unary-request-duration" => format!("{:?}", config.slow_request),
        "grpc-keepalive-interval" => format!("{:?}", config.keepalive.interval.unwrap_or_default()),
        "initial-cluster" => match &config.initial_cluster {
            Ok(cluster) => join_cluster(cluster),
            Err(_) => flag.shown(flags.get(flag.name)),
        },
        name => flag.shown(&flag.kind.plain(flags.get(name))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(args: &[&str], env: &[(&str, &str)]) -> Report {
        let args: Vec<_> = args.iter().map(ToString::to_string).collect();
        let env: Vec<_> = env.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        let Invocation::Member(reading) = action::read(&args, &env, &Default::default()) else { panic!("no member") };
        Report::new(&reading)
    }

    fn row(shown: &Report, name: &str) -> (String, String) {
        let setting = shown.settings.iter().find(|setting| setting.name == name);
        setting.map(|setting| (setting.value.clone(), setting.source.clone())).unwrap_or_default()
    }

    #[test]
    fn every_effective_value_comes_with_its_source() {
        let shown = shown(
            &["--name=a", "--experimental-watch-progress-notify-interval=1ms", "--snapshot-count=0x10"],
            &[("ETCD_MAX_TXN_OPS", "0100"), ("ETCD_MEMORY_LIMIT", "1024M")],
        );
        for (name, value, source) in [
            ("name", "a", "flag --name"),
            ("data-dir", "a.etcd", "default"),
            ("initial-cluster", "a=http://localhost:2380", "default"),
            ("max-txn-ops", "64", "variable ETCD_MAX_TXN_OPS"),
            ("memory-limit", "1GiB", "variable ETCD_MEMORY_LIMIT"),
            ("grpc-keepalive-interval", "7200s", "default"),
            ("watch-progress-notify-interval", "100ms", "flag --experimental-watch-progress-notify-interval"),
            ("snapshot-count", "16", "flag --snapshot-count (has no effect)"),
            // Unset, and without effect.
            ("max-wals", "", ""),
        ] {
            assert_eq!(row(&shown, name), (value.into(), source.into()), "{name}");
        }
        assert_eq!(shown.errors, [""; 0]);
        let line = format!("{:30}", "name");
        assert!(shown.table().lines().any(|row| row.starts_with(&line) && row.ends_with("  a")), "{}", shown.table());
    }

    #[test]
    fn all_errors_are_shown_at_once_and_secrets_never() {
        let shown = shown(
            &["--max-txn-ops=many", "--election-timeout=1", "--cert-file=a", "--discovery-user=root:hunter2"],
            &[("ETCD_HEARTBEAT_INTERVAL", "soon"), ("ETCD_ROOT_PASSWORD", "hunter2")],
        );
        assert_eq!(
            shown.errors,
            [
                "invalid value \"many\" for flag -max-txn-ops: parse error",
                "invalid value \"soon\" for ETCD_HEARTBEAT_INTERVAL: parse error",
                "--discovery-user is refused: a discovery service is not supported: use --initial-cluster, \
                 --discovery-srv or mechi join",
                "--cert-file needs --key-file",
            ]
        );
        assert_eq!(shown.warnings, ["unrecognized environment variable environment-variable=ETCD_ROOT_PASSWORD"]);
        assert!(shown.settings.is_empty());
    }

    #[test]
    fn a_wrong_initial_cluster_is_an_error_beside_the_settings() {
        let shown = shown(&["--initial-cluster=b=http://localhost:1"], &[]);
        assert_eq!(
            shown.errors,
            ["couldn't find local name \"default\" in the initial cluster configuration (this matters at a member's \
                 first start only)"]
        );
        assert_eq!(row(&shown, "initial-cluster").0, "b=http://localhost:1");
    }

    #[test]
    fn a_peer_certificate_that_other_members_would_refuse_is_a_warning() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut params = rcgen::CertificateParams::new(["localhost".to_string()]).expect("a name");
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
        let key = rcgen::KeyPair::generate().expect("a key");
        let (certificate_file, key_file) = (folder.path().join("crt"), folder.path().join("key"));
        std::fs::write(&certificate_file, params.self_signed(&key).expect("signed").pem()).expect("written");
        std::fs::write(&key_file, key.serialize_pem()).expect("written");
        let flag = format!("--peer-cert-file={}", certificate_file.display());
        let args = [
            flag.as_str(),
            &format!("--peer-key-file={}", key_file.display()),
            &format!("--peer-trusted-ca-file={}", certificate_file.display()),
            "--listen-peer-urls=https://127.0.0.1:2380",
            "--initial-advertise-peer-urls=https://127.0.0.1:2380",
        ];
        let shown = shown(&args, &[]);
        assert_eq!(shown.errors, [""; 0]);
        let begin = format!("{flag}: other members will refuse this member's certificate: ");
        for reason in ["(clientAuth)", "is not for the advertised host 127.0.0.1"] {
            let is_it = |warning: &String| warning.starts_with(&begin) && warning.contains(reason);
            assert!(shown.warnings.iter().any(is_it), "{reason}: {:?}", shown.warnings);
        }
    }

    #[test]
    fn one_ca_for_clients_and_members_is_a_warning_unless_names_are_restricted() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = |name: &str| folder.path().join(name).display().to_string();
        let key = rcgen::KeyPair::generate().expect("a key");
        let [one, other] = ["localhost", "other"].map(|host| {
            let params = rcgen::CertificateParams::new([host.to_string()]).expect("a name");
            params.self_signed(&key).expect("signed").pem()
        });
        let files = [("key", key.serialize_pem()), ("both", format!("{other}{one}")), ("one", one), ("other", other)];
        for (name, content) in files {
            std::fs::write(path(name), content).expect("written");
        }
        for (clients, flag, warns) in [
            ("one", "--name=a", true),
            ("both", "--name=a", true),
            ("other", "--name=a", false),
            ("one", "--peer-cert-allowed-cn=a", false),
            ("one", "--peer-cert-allowed-hostname=localhost", false),
        ] {
            let mut args = vec![flag.to_owned()];
            for (side, ca) in [("", clients), ("peer-", "one")] {
                let files = [("cert", "one"), ("key", "key"), ("trusted-ca", ca)];
                args.extend(files.map(|(kind, name)| format!("--{side}{kind}-file={}", path(name))));
            }
            args.extend(["listen", "advertise"].map(|kind| format!("--{kind}-client-urls=https://localhost:1")));
            args.extend(["listen", "initial-advertise"].map(|kind| format!("--{kind}-peer-urls=https://localhost:2")));
            let shown = shown(&args.iter().map(String::as_str).collect::<Vec<_>>(), &[]);
            assert_eq!(shown.errors, [""; 0]);
            assert_eq!(shown.warnings.concat().contains("also opens the peer port"), warns, "{clients} {flag}");
        }
    }

    #[test]
    fn the_output_format_is_found_among_the_members_flags() {
        let read = |args: &[&str]| split_format(&args.iter().map(ToString::to_string).collect::<Vec<_>>());
        let name = vec!["--name".to_string(), "-w".into()];
        assert_eq!(read(&["--name", "-w"]), Ok((Format::Simple, name.clone())));
        assert_eq!(read(&["-w", "json", "--name", "-w"]), Ok((Format::Json, name.clone())));
        assert_eq!(read(&["--name", "-w", "--write-out=json"]), Ok((Format::Json, name)));
        let error = read(&["-w", "yaml"]).unwrap_err();
        assert_eq!(error, "invalid value 'yaml' for '--write-out <FORMAT>'\n  [possible values: simple, json]");
    }
}
