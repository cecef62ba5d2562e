//! Config files as people and templates write them, and what they mean.

use super::*;

/// Flags that differ from their defaults, notices, and errors.
fn changed(bytes: &[u8]) -> (Vec<(String, String)>, Vec<String>, Vec<String>) {
    let (mut flags, mut notices) = (Flags::of_file("c.yml"), Vec::new());
    let flaws = parse(bytes, &mut flags, &mut notices);
    (
        flags.changed().map(|changed| (changed.flag.name.to_string(), changed.value.to_string())).collect(),
        notices.iter().map(Notice::to_string).collect(),
        flaws.iter().map(|Flaw { line, reason }| format!("{line}: {reason}")).collect(),
    )
}

/// The flags of a file that is read without notices or errors.
fn read(text: &str) -> Vec<(String, String)> {
    let (changed, notices, errors) = changed(text.as_bytes());
    assert_eq!((notices, errors), (vec![], vec![]), "{text}");
    changed
}

fn pair(name: &str, value: &str) -> (String, String) {
    (name.into(), value.into())
}

#[test]
fn keys_are_flags_with_etcds_exceptions() {
    let (changed, notices, errors) = changed(
        b"name: a\n\
          data-dir: /d\n\
          wal-dir:\n\
          heartbeat-interval: 50\n\
          grpc-keepalive-interval: 1000000000\n\
          log-outputs: [stderr, /tmp/x]\n\
          socket-options: {reuse-port: true}\n\
          client-transport-security:\n  cert-file:\n  client-cert-auth: false\n  auto-tls: false\n\
          peer-transport-security: {allowed-cn: [a, b]}\n\
          discovery-fallback: 'proxy'\nproxy: 'off'\nproxy-failure-wait: 5000\ndiscovery: \ndata_dir: x\n",
    );
    assert_eq!(
        changed,
        [
            pair("data-dir", "/d"),
            pair("discovery-fallback", "proxy"),
            pair("grpc-keepalive-interval", "1000000000ns"),
            pair("heartbeat-interval", "50"),
            pair("log-outputs", "stderr,/tmp/x"),
            pair("name", "a"),
            pair("peer-cert-allowed-cn", "a,b"),
            pair("proxy-failure-wait", "5000"),
            pair("socket-reuse-port", "true"),
        ]
    );
    assert_eq!(notices, ["ignored unknown keys of the config file keys=data_dir (line 17; meant is perhaps data-dir)"]);
    assert_eq!(errors, [""; 0]);
}

#[test]
fn json_and_an_empty_file_are_read() {
    for text in [r#"{"name": "a", "max-txn-ops": 5}"#, "{\n\t\"name\": \"a\",\n\t\"max-txn-ops\": 5\n}\n"] {
        assert_eq!(read(text), [pair("max-txn-ops", "5"), pair("name", "a")]);
    }
    for text in ["", "# nothing\n", "---\n", "null\n"] {
        assert_eq!(read(text), []);
    }
}

#[test]
fn values_are_read_as_etcd_reads_them() {
    for (line, flag, value) in [
        // A text stays as it is written, where etcd refuses it or changes it.
        ("name: 1.10", "name", "1.10"),
        ("name: no", "name", "no"),
        ("name: 0123", "name", "0123"),
        ("name: 2026-12-19", "name", "2026-12-19"),
        ("name: \"a\"  # the first", "name", "a"),
        ("name: a#b", "name", "a#b"),
        ("name:\ta", "name", "a"),
        ("NAME: a", "name", "a"),
        ("auto-compaction-retention: 1", "auto-compaction-retention", "1"),
        ("quota-backend-bytes: 2e9", "quota-backend-bytes", "2000000000"),
        ("quota-backend-bytes: 8_000_000", "quota-backend-bytes", "8000000"),
        ("quota-backend-bytes: 0x10", "quota-backend-bytes", "16"),
        ("quota-backend-bytes: 010", "quota-backend-bytes", "8"),
        ("quota-backend-bytes: '5'", "quota-backend-bytes", "5"),
        ("memory-limit: 2e9", "memory-limit", "2000000000"),
        ("memory-limit: 2GiB", "memory-limit", "2GiB"),
        ("socket-reuse-port: on", "socket-reuse-port", "true"),
        ("socket-reuse-port: YES", "socket-reuse-port", "true"),
        ("socket-reuse-port: 'true'", "socket-reuse-port", "true"),
        ("strict-reconfig-check: n", "strict-reconfig-check", "false"),
        ("initial-cluster-state: Existing", "initial-cluster-state", "existing"),
        ("grpc-keepalive-interval: 10s", "grpc-keepalive-interval", "10s"),
        ("grpc-keepalive-interval: 1e9", "grpc-keepalive-interval", "1000000000ns"),
        ("listen-metrics-urls: [http://a:1, http://b:1]", "listen-metrics-urls", "http://a:1,http://b:1"),
        ("x: &x {name: a}\n<<: *x", "name", "a"),
    ] {
        let (changed, _, errors) = changed(line.as_bytes());
        assert_eq!((changed, errors), (vec![pair(flag, value)], vec![]), "{line}");
    }
    for line in ["name:", "name: ~", "name: ''", "name: null", "pre-vote: on", "log-level: "] {
        assert_eq!(read(line), [], "{line}");
    }
}

#[test]
fn a_file_means_the_same_in_every_encoding_and_with_every_line_ending() {
    let text = "name: n\u{f6}de\nmax-txn-ops: 5\n";
    let wanted = read(text);
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
    for bytes in [
        format!("\u{feff}{text}").into_bytes(),
        utf16(&format!("\u{feff}{text}")),
        text.replace('\n', "\r\n").into_bytes(),
        text.replace('\n', "\r").into_bytes(),
        text.trim_end().into(),
    ] {
        assert_eq!(changed(&bytes), (wanted.clone(), vec![], vec![]), "{bytes:?}");
    }
}

#[test]
fn a_duplicate_key_resolves_as_in_etcd_with_a_warning() {
    for (text, value, used, ignored) in [
        ("name: a\nname: b\n", "b", 2, 1),
        // etcd sorts the keys by their bytes, so that the one in lower case is last.
        ("name: a\nNAME: b\n", "a", 1, 2),
        ("name: a\n<<: {name: b}\n", "b", 2, 1),
    ] {
        let (changed, notices, _) = changed(text.as_bytes());
        assert_eq!(changed, [pair("name", value)], "{text}");
        let wanted =
            format!("the config file sets a key more than once key=name used-line={used} ignored-line={ignored}");
        assert_eq!(notices, [wanted], "{text}");
    }
    assert_eq!(read("<<: {name: b}\nname: a\n"), [pair("name", "a")]);
    let (changed, notices, _) = changed(b"name: a\n---\nname: b\n");
    assert_eq!(changed, [pair("name", "a")]);
    assert_eq!(notices, ["only the first document of the config file is read ignored-from-line=2"]);
}

#[test]
fn errors_name_line_key_and_reason_all_at_once() {
    let (_, _, errors) = changed(
        "heartbeat-interval: x\n\
         pre-vote: maybe\n\
         name: {a: b}\n\
         quota-backend-bytes: 1.5\n\
         max-txn-ops: 99999999999999999999\n\
         grpc-keepalive-timeout: soon\n\
         initial-cluster-state: old\n\
         data-dir: [a]\n\
         log-outputs: ['a,b']\n\
         listen-client-urls: localhost\n\
         peer-transport-security: 1\n\
         client-transport-security: {allowed-cn: [x]}\n\
         wal-dir: “/wal”\n\
         \u{a0}cors: x\n\
         initial-cluster-token: a\u{a0}b\n"
            .as_bytes(),
    );
    assert_eq!(
        errors,
        [
            "1: heartbeat-interval: \"x\" is not a whole number of at least 0",
            "2: pre-vote: \"maybe\" is not true or false",
            "3: name: it must be a text",
            "4: quota-backend-bytes: \"1.5\" is not a whole number",
            "5: max-txn-ops: value out of range",
            "6: grpc-keepalive-timeout: \"soon\" is not a duration such as 300ms, 5s or 1h30m, or a whole number of \
             nanoseconds",
            "7: initial-cluster-state: \"old\" is not one of new, existing",
            "8: data-dir: it must be a text",
            "9: log-outputs: an item of the list has a comma",
            "10: listen-client-urls: URL scheme must be http, https, unix, or unixs: localhost",
            "11: peer-transport-security must be a mapping of keys to values",
            "12: client-transport-security.allowed-cn is not served, and serving without it could be unsafe",
            "13: wal-dir: it has a typographic quote (U+201C)",
            "14: the key \"\\u{a0}cors\": it has a no-break space (U+00A0)",
            "15: initial-cluster-token: it has a no-break space (U+00A0)",
        ]
    );
}

#[test]
fn a_file_that_is_no_mapping_is_refused_with_its_line() {
    for (text, error) in [
        ("- a\n", "1: the file is not a mapping of keys to values"),
        ("# c\nname=a\n", "2: the file is not a mapping of keys to values"),
    ] {
        assert_eq!(changed(text.as_bytes()).2, [error], "{text}");
    }
    for (text, line, part) in [
        ("name: a\n\tdata-dir: b\n", 2, "it is indented with a tab: "),
        ("name: a\nx: [\n", 2, "unclosed bracket"),
        ("max-txn-ops: 5\nname:\u{a0}a\nwal-dir: b\n", 2, "it has a no-break space (U+00A0): "),
        ("name:\u{a0} a\n\n# A directory.\ndata-dir:\n", 1, "it has a no-break space (U+00A0): "),
    ] {
        let errors = changed(text.as_bytes()).2;
        assert!(errors.len() == 1 && errors[0].starts_with(&format!("{line}: ")), "{text}: {errors:?}");
        assert!(errors[0].contains(part), "{text}: {errors:?}");
    }
}

#[test]
fn a_file_that_is_too_large_is_refused() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "#".repeat(FILE_BYTES_MAX as usize + 1)).unwrap();
    let path = file.path().display().to_string();
    let mut findings = Findings::default();
    super::read(&path, &mut findings);
    assert_eq!(findings.refused, [format!("config file {path} has more than 1048576 bytes")]);
}
