//! The sample files in `docs/reference/samples`: complete, with the defaults, and read alike however they are saved.

use super::findings::Findings;
use super::flags::Flags;
use super::table::{Effect, FLAGS, Flag, Group};
use super::{Config, env, file, validate};

const FILE: &str = include_str!("../../../docs/reference/samples/mechi.conf.yml");
const VARIABLES: &str = include_str!("../../../docs/reference/samples/mechi.env");

/// The flags that a sample must have.
fn acting() -> impl Iterator<Item = &'static Flag> {
    let acting = FLAGS.iter().filter(|flag| flag.effect == Effect::Acts && flag.group != Group::Hidden);
    acting.filter(|flag| !matches!(flag.name, "config-file" | "version"))
}

/// What a config file means, and the errors and warnings about it.
fn read_file(bytes: &[u8]) -> (Flags, Option<Config>, Findings) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), bytes).unwrap();
    let mut findings = Findings::default();
    let flags = file::read(&file.path().display().to_string(), &mut findings);
    let config = validate::config(&flags, &mut findings, crate::tls::check);
    (flags, config, findings)
}

/// What the lines of a file of variables mean, passed on as `docker --env-file` does.
fn read_variables(text: &str) -> (Flags, Findings) {
    let lines = text.split('\n').filter(|line| !line.is_empty() && !line.starts_with('#') && *line != "\r");
    let pairs: Vec<_> = lines.filter_map(|line| line.split_once('=')).map(|(a, b)| (a.into(), b.into())).collect();
    let (mut flags, mut findings) = (Flags::default(), Findings::default());
    env::apply(&mut flags, &pairs, &mut findings);
    (flags, findings)
}

fn default_config() -> Option<Config> {
    validate::config(&Flags::default(), &mut Findings::default(), crate::tls::check)
}

#[test]
fn the_samples_list_every_effective_flag_with_its_help_and_default() {
    for flag in acting() {
        let options = file::SECTIONS.iter().flat_map(|(_, options)| options.iter());
        let key = match options.into_iter().find(|(_, name)| *name == flag.name) {
            Some((option, _)) => format!("  # {}\n  {option}:", flag.help),
            None => format!("# {}\n{}:", flag.help, flag.name),
        };
        assert!(FILE.contains(&format!("\n{key}")), "{key}");
        let variable = format!("\n# {}\n{}=", flag.help, env::variable(flag.name));
        assert!(VARIABLES.contains(&variable), "{variable}");
    }
    let (flags, config, findings) = read_file(FILE.as_bytes());
    assert_eq!((flags.changed().count(), findings), (0, Findings::default()));
    assert_eq!(config, default_config());
    let (flags, findings) = read_variables(VARIABLES);
    assert_eq!((flags.changed().count(), findings.errors().count()), (0, 0));
    assert!(findings.notices.iter().all(|notice| !notice.warning), "{:?}", findings.notices);
}

#[test]
fn the_sample_file_means_the_same_however_it_is_saved() {
    let text = FILE
        .replace("\nname: default", "\nname: node-1")
        .replace("max-txn-ops: 128", "max-txn-ops: 1000")
        .replace("reuse-port: false", "reuse-port: true");
    let (_, wanted, _) = read_file(text.as_bytes());
    assert!(wanted.as_ref().is_some_and(|c| c.name == "node-1" && c.max_txn_ops == 1000 && c.socket.reuse_port));
    let utf16 = |unit: fn(u16) -> [u8; 2]| format!("\u{feff}{text}").encode_utf16().flat_map(unit).collect::<Vec<u8>>();
    // Each line that is no comment, changed.
    let each = |change: fn(&str, &str) -> String| {
        let lines = text.lines().map(|line| match line.split_once(':') {
            Some((key, value)) if !line.trim_start().starts_with('#') => change(key, value.trim()),
            _ => line.to_string(),
        });
        lines.collect::<Vec<_>>().join("\n").into_bytes()
    };
    let quoted = |key: &str, value: &str| {
        if value.starts_with('\'') || value.is_empty() {
            format!("{key}: {value}")
        } else {
            format!("{key}: \"{value}\"")
        }
    };
    for (saved, bytes) in [
        ("with a byte order mark", format!("\u{feff}{text}").into_bytes()),
        ("in UTF-16, little end first", utf16(u16::to_le_bytes)),
        ("in UTF-16, big end first", utf16(u16::to_be_bytes)),
        ("on Windows", text.replace('\n', "\r\n").into_bytes()),
        ("with keys in upper case", each(|key, value| format!("{}: {value}", key.to_uppercase()))),
        ("with quoted values", each(quoted)),
        ("with blanks behind values", each(|key, value| format!("{key}:   {value}  \t"))),
        ("with comments behind values", each(|key, value| format!("{key}: {value} # default"))),
        ("with other booleans", text.replace(": false", ": Off").replace(": true", ": YES").into_bytes()),
        (
            "with other numbers",
            text.replace(": 1000\n", ": 1e3\n").replace(": 4294967295", ": 0xFFFF_FFFF").into_bytes(),
        ),
    ] {
        let (_, config, findings) = read_file(&bytes);
        assert_eq!((findings, &config), (Findings::default(), &wanted), "{saved}");
    }
}

#[test]
fn the_sample_of_variables_means_the_same_however_it_is_saved() {
    let text = VARIABLES.replace("ETCD_NAME=default", "ETCD_NAME=node-1");
    let quoted = |quote: char| {
        let lines = text.lines().map(|line| match line.split_once('=') {
            Some((name, value)) if !line.starts_with('#') => format!("{name}={quote}{value}{quote}"),
            _ => line.to_string(),
        });
        lines.collect::<Vec<_>>().join("\n")
    };
    for (saved, text) in [
        ("on Windows", text.replace('\n', "\r\n")),
        ("in double quotes", quoted('"')),
        ("in single quotes", quoted('\'')),
        ("with booleans in upper case", text.replace("=false", "=FALSE")),
        ("with blanks behind values", text.replace('\n', "  \n")),
    ] {
        let (flags, findings) = read_variables(&text);
        assert_eq!(findings.errors().collect::<Vec<_>>(), [""; 0], "{saved}");
        let changed: Vec<_> = flags.changed().map(|changed| (changed.flag.name, changed.value)).collect();
        assert_eq!(changed, [("name", "node-1")], "{saved}");
    }
}

/// A value of the flag's kind that is not its default.
fn other_value(flag: &Flag) -> String {
    use super::value::Kind::*;

    match (flag.name, flag.kind) {
        ("auto-compaction-mode", _) => "revision".into(),
        ("bcrypt-cost", _) => "7".into(),
        ("tls-max-version", _) => "TLS1.2".into(),
        ("log-rotation-config-json", _) => r#"{"maxsize": 7}"#.into(),
        (_, Bool) => (flag.default != "true").to_string(),
        (_, Int | Uint | Uint32) => "77".into(),
        (_, Duration) => "777ms".into(),
        (_, Bytes) => "77MiB".into(),
        (_, Text | Strings) => "other".into(),
        (_, Urls | UrlsOrStar) => "http://localhost:77".into(),
        (_, Choice(choices) | QuotedChoice(choices)) => {
            choices.iter().rfind(|it| **it != flag.default).unwrap().to_string()
        }
    }
}

/// etcd's flags without a meaning here are those that the table calls inert or ignored.
#[test]
fn every_other_flag_changes_the_configuration_or_is_refused() {
    // Some flags only tune a feature, or allow it. Each of these lines turns some on.
    const BASES: [&str; 5] = [
        "--auto-tls --listen-client-urls=https://localhost:1 --advertise-client-urls=https://localhost:1",
        "--auto-compaction-retention=1 --enable-distributed-tracing --enable-log-rotation --log-outputs=mechi.log",
        "--listen-client-urls=http://0.0.0.0:1 --advertise-client-urls=http://192.0.2.1:1",
        "--discovery-srv=example.test",
        "--peer-cert-file=a --peer-key-file=b --peer-trusted-ca-file=c --listen-peer-urls=https://localhost:1",
    ];
    let configure = |flags: Vec<String>| match super::reading::read(&flags, &[], &Default::default(), |_| Ok(())) {
        super::reading::Invocation::Member(reading) => {
            reading.config.map(|it| Config { safeguards: Default::default(), ..it })
        }
        other => panic!("{other:?}"),
    };
    let has_effect = |flag: &Flag, base: &str| {
        let base = Vec::from_iter(base.split(' ').map(str::to_owned));
        let changed = configure([base.clone(), vec![format!("--{}={}", flag.name, other_value(flag))]].concat());
        changed != configure(base)
    };

    let idle = acting().filter(|flag| !BASES.iter().any(|base| has_effect(flag, base)));
    assert_eq!(Vec::from_iter(idle.map(|flag| flag.name)), [""; 0]);
}
