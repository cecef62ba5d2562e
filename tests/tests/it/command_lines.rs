//! Command lines that etcd does not have: help is complete, and invalid ones are refused with the reason.

use mechi_harness::oracle;
use mechi_harness::usage::{helps, refuses};

#[test]
fn the_commands_of_mechi_help_and_refuse() {
    let mechi = oracle::mechi();
    helps(
        &mechi,
        &["local"],
        &["--members <N>", "[default: 3]", "--dir <DIR>", "--base-port <PORT>", "[default: 2379]"],
    );
    helps(&mechi, &["config"], &["-w, --write-out <FORMAT>", "[default: simple]", "mechi config --config-file="]);
    let options = ["--data-dir <DIR>", "[default: default.etcd]", "--wal", "--snapshots", "--store", "--keys"];
    helps(
        &mechi,
        &["dump"],
        &[&options[..], &["--from-index <INDEX>", "--limit <N>", "-w, --write-out <FORMAT>"]].concat(),
    );
    let options = ["init", "add-member", "add-client", "renew", "--dir <DIR>", "[default: certs]", "--output <FORMAT>"];
    helps(&mechi, &["certs"], &options);
    refuses(
        &mechi,
        &[
            (
                "certs add-member m1 --hosts a:2379",
                "invalid value 'a:2379' for '--hosts <HOST,...>': it must be a host",
            ),
            ("certs renew --within soon", "invalid value 'soon' for '--within <N>'"),
            ("local --members 0", "invalid value '0' for '--members <N>': 0 is not in 1..=7"),
            ("local --base-port=-1", "invalid value '-1' for '--base-port <PORT>': -1 is not in 0..=65535"),
            ("local --dir", "a value is required for '--dir <DIR>' but none was supplied"),
            ("local --log-level=debug", "unexpected argument '--log-level' found"),
            ("dump --limit many", "invalid value 'many' for '--limit <N>'"),
            ("dump --nonsense", "unexpected argument '--nonsense' found"),
            ("dump -w yaml", "invalid value 'yaml' for '--write-out <FORMAT>'\n  [possible values: simple, json]"),
        ],
    );
}
