//! The tests that are programs of their own, so that one pool runs them beside the others: pytest files, scripts, and
//! the doc tests.

use std::path::{Path, PathBuf};
use std::process::Command;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Runs a program at the top of the repository; its output is the test's.
fn passes(program: &str, arguments: &[&str]) {
    let mut command = Command::new(program);
    // Cargo would rebuild dependencies that read these variables, which describe this test.
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("CARGO_PKG_") || name.contains("_MANIFEST_"))
    {
        command.env_remove(name);
    }
    let status = command.args(arguments).current_dir(root()).status().expect("it starts");
    assert!(status.success(), "{program} {}: {status}", arguments.join(" "));
}

/// Makes a test of each pytest file.
macro_rules! pytest {
    ($($name:ident: $file:literal,)*) => {
        pub(super) const FILES: &[&str] = &[$($file),*];
        $(#[test]
        fn $name() {
            let results = std::env::var("MECHI_TEST_RESULTS").unwrap_or(env!("CARGO_TARGET_TMPDIR").to_owned());
            passes("tests/clients/run", &[$file, &format!("--junitxml={results}/{}.xml", stringify!($name))]);
        })*
    };
}

pytest! {
    administration: "test_administration.py",
    compatibility: "test_compatibility.py",
    compatibility_results: "test_compatibility_results.py",
    decode: "test_decode.py",
    docs: "test_docs.py",
    examples: "test_examples.py",
    flags: "test_flags.py",
    gateway: "test_gateway.py",
    inspect: "test_inspect.py",
    page: "test_page.py",
    package: "test_package.py",
    python: "test_python.py",
    quota: "test_quota.py",
    released: "test_released.py",
    setup: "test_setup.py",
    signatures: "test_signatures.py",
    takeover: "test_takeover.py",
    traces: "test_traces.py",
    tutorial: "test_tutorial.py",
    undo: "test_undo.py",
    undo_objects: "test_undo_objects.py",
    version: "test_version.py",
    kubernetes_api: "kubernetes/test_api.py",
    kubernetes_chart: "kubernetes/test_chart.py",
    kubernetes_commands: "kubernetes/test_commands.py",
    kubernetes_confirm: "kubernetes/test_confirm.py",
    kubernetes_differential: "kubernetes/test_differential.py",
    kubernetes_durable: "kubernetes/test_durable.py",
    kubernetes_explore: "kubernetes/test_explore.py",
    kubernetes_faults: "kubernetes/test_faults.py",
    kubernetes_helm: "kubernetes/test_helm.py",
    kubernetes_kubectl: "kubernetes/test_kubectl.py",
    kubernetes_node: "kubernetes/test_node.py",
    kubernetes_owners: "kubernetes/test_owners.py",
    kubernetes_placement: "kubernetes/test_placement.py",
    kubernetes_verdicts: "kubernetes/test_verdicts.py",
    kubernetes_tasks: "kubernetes/test_tasks.py",
}

#[test]
fn every_pytest_file_is_in_a_tier() {
    for folder in ["", "kubernetes/"] {
        for entry in std::fs::read_dir(root().join("tests/clients").join(folder)).expect("a folder") {
            let name = entry.expect("an entry").file_name().into_string().expect("text");
            let is_listed = [FILES, long::FILES].concat().contains(&format!("{folder}{name}").as_str());
            assert!(is_listed || !name.starts_with("test_"), "{} does not list {folder}{name}", file!());
        }
    }
}

#[test]
fn the_commands_of_the_readme_work() {
    passes("tests/readme.sh", &["target/debug"]);
}

#[test]
fn the_doc_tests_pass() {
    let features = "--features=mechi-sim/mutants,mechi-tests/failpoints";
    passes("cargo", &["test", "--locked", "--workspace", features, "--doc"]);
}

mod long {
    use super::passes;

    pytest! {
        alerts: "test_alerts.py",
        failover: "test_failover_long.py",
        languages: "test_languages.py",
        patroni: "test_patroni.py",
        takeover: "test_takeover_long.py",
        kubernetes_chart: "kubernetes/test_chart_long.py",
        kubernetes_conformance: "kubernetes/test_conformance.py",
        kubernetes_explore: "kubernetes/test_explore_long.py",
        kubernetes_flood: "kubernetes/test_flood.py",
        kubernetes_owners: "kubernetes/test_owners_long.py",
        kubernetes_real_nodes: "kubernetes/test_real_nodes.py",
        kubernetes_undo_conflicts: "kubernetes/test_undo_conflicts.py",
        kubernetes_undo_namespace: "kubernetes/test_undo_namespace.py",
    }

    #[test]
    fn kube_rs_and_controller_runtime_work() {
        passes("tests/clients/kubernetes/libraries.sh", &[]);
    }
}
