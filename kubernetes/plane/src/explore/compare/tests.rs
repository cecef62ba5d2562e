//! Which differences the comparison reports, and which it takes for noise.

use super::*;
use crate::limits::RELATED_VALUES_MAX;
use aws_lc_rs::digest;
use base64::prelude::*;
use md5::{Digest as _, Md5};
use mechi_model::json::Json;
use mechi_model::keys::ROOT;
use serde_json::{Value, json};

fn state(objects: &[(&str, &str, Value)]) -> State {
    let item = |(resource, name, object): &(&str, &str, Value)| {
        let mut object = object.clone();
        object.set("metadata.name", *name);
        object.set("metadata.namespace", "n");
        (format!("{ROOT}{resource}/n/{name}"), object)
    };
    State::of(objects.iter().map(item).collect(), "a certificate")
}

fn expecting(samples: &[State], ignored: &[&str]) -> Expected {
    let mut expected = Expected::ignoring(ignored.iter().map(|pattern| (*pattern).to_owned()).collect());
    for sample in samples {
        expected.learn(sample);
    }
    expected
}

fn told(samples: &[State], ignored: &[&str], found: &State) -> Vec<String> {
    expecting(samples, ignored).compare(found).iter().map(ToString::to_string).collect()
}

fn map(name: &'static str, data: Value) -> (&'static str, &'static str, Value) {
    ("configmaps", name, json!({"data": data}))
}

#[test]
fn missing_left_over_and_different_objects_are_named_unless_they_are_ignored() {
    let sample = [state(&[map("a", json!({"k": "1", "message": "x"})), map("b", json!({}))])];
    let found = state(&[map("a", json!({"k": "2", "new": "3"})), map("c", json!({}))]);
    let all = [
        "missing: configmaps/n/b",
        "left over: configmaps/n/c",
        r#"different: configmaps/n/a data.k is "2" instead of "1""#,
        r#"different: configmaps/n/a data.message is absent instead of "x""#,
        r#"different: configmaps/n/a data.new is "3" instead of absent"#,
    ];
    assert_eq!(told(&sample, &[], &found), all);
    assert_eq!(told(&sample, &["*/b", "config*/*/a data"], &found), all[1..2]);
    assert_eq!(told(&sample, &["*/a data.k", "*/a data.ne", "secrets/*"], &found).len(), 4);
}

#[test]
fn times_uids_addresses_generated_names_and_the_order_of_lists_are_no_difference() {
    let run = |name: &'static str, uid: &str, time: &str, address: &str, list: [u8; 2]| {
        let child = json!({"metadata": {"generateName": "c-", "uid": uid, "generation": list[0]}});
        let status = json!({"url": format!("{name}.n.svc"), "uid": uid, "at": time, "ip": address, "list": list});
        state(&[("secrets", name, child), ("sites", "s", json!({"status": status}))])
    };
    let sample = run("c-abcde", "1-2", "2026-01-01T00:00:00Z", "10.0.0.1", [1, 2]);
    assert_eq!(sample, run("c-fghij", "3-4", "2026-01-02T00:00:00.5+01:00", "10.0.0.2", [2, 1]));
}

#[test]
fn what_varies_without_faults_is_left_out_but_must_not_be_missing() {
    let run =
        |name, key: &str, token: &str| state(&[map("a", json!({"token": token, key: "1"})), map(name, json!({}))]);
    let samples = [run("hash-1", "k1", "t1"), run("hash-2", "k2", "t2")];
    assert_eq!(told(&samples, &[], &run("hash-3", "k3", "t3")), [""; 0]);
    let lacking = told(&samples, &[], &state(&[map("a", json!({"k4": "1"}))]));
    assert_eq!(lacking[0], "missing: configmaps/n/hash-{random}");
    assert!(lacking.len() == 2 && lacking[1].contains("data.token is absent"), "{lacking:?}");
}

#[test]
fn a_changed_secret_is_named_without_its_values() {
    let run = |value: &str| state(&[("secrets", "s", json!({"data": {"k": value}}))]);
    let told = told(&[run("b2xk")], &[], &run("bmV3"));
    assert_eq!(told, ["different: secrets/n/s data.k is (hidden) instead of (hidden)"]);
    assert!(!json!(run("b2xk")).to_string().contains("b2xk"));
}

fn site(generation: u8, status: Value) -> State {
    state(&[("sites", "s", json!({"metadata": {"generation": generation}, "status": status}))])
}

#[test]
fn an_observed_generation_must_be_as_current_as_without_faults() {
    let sample = [site(2, json!({"observedGeneration": 2}))];
    assert_eq!(told(&sample, &[], &site(5, json!({"observedGeneration": 5}))), [""; 0]);
    assert_eq!(
        told(&sample, &[], &site(3, json!({"observedGeneration": 2}))),
        [r#"different: sites/n/s status.observedGeneration is "(stale)" instead of "(current)""#]
    );
}

#[test]
fn messages_annotations_of_secrets_schemas_endpoints_and_readiness_gates_are_compared() {
    let objects = |text: &str| {
        [
            ("sites", "s", json!({"status": {"message": text}})),
            ("secrets", "s", json!({"metadata": {"annotations": {"a": text}}})),
            ("customresourcedefinitions.apiextensions.k8s.io", "s", json!({"spec": {"versions": [{"schema": text}]}})),
            ("endpoints", "s", json!({"subsets": [{"ports": [{"name": text}]}]})),
            ("pods", "s", json!({"status": {"conditions": [{"type": "example.com/gate", "status": text}]}})),
            ("nodes", "s", json!({"status": {"capacity": {"example.com/gpu": text}}})),
        ]
    };
    assert_eq!(told(&[state(&objects("a"))], &[], &state(&objects("b"))).len(), objects("").len());
}

#[test]
fn a_random_item_hides_no_other_item_and_a_wavering_value_no_third_one() {
    let run = |items: [&str; 2], phase: &str| site(1, json!({"items": items, "phase": phase}));
    let samples = [run(["a", "x1"], "Up"), run(["a", "x2"], "Up"), run(["a", "x3"], "Ready")];
    assert_eq!(told(&samples, &[], &run(["a", "x4"], "Ready")), [""; 0]);
    assert_eq!(told(&samples, &[], &run(["b", "x4"], "Failed")).len(), 2);
    assert_eq!(expecting(&samples, &[]).variations().unsteady, ["sites/n/s status.phase"]);
}

#[test]
fn an_object_that_only_some_runs_without_faults_leave_is_reported() {
    let samples = [state(&[]), state(&[]), state(&[map("twin", json!({}))])];
    assert_eq!(expecting(&samples, &[]).variations().unsteady, ["configmaps/n/twin"]);
    assert!(expecting(&samples, &["*/twin"]).variations().is_empty());
}

#[test]
fn random_names_without_a_pattern_are_counted_by_their_resource() {
    let run = |name| state(&[map(name, json!({}))]);
    let samples = [run("x1"), run("x2-y2"), run("x3.y3")];
    assert_eq!(told(&samples, &[], &run("x4-y4-z4")), [""; 0]);
    assert_eq!(told(&samples, &[], &state(&[])), ["missing: configmaps/*/*"]);
}

#[test]
fn a_copied_resource_version_must_be_that_of_the_same_object() {
    let run = |current: &str, copied: &str| {
        let source = ("secrets", "s", json!({"metadata": {"resourceVersion": current}}));
        state(&[source, map("copy", json!({"from-version": copied, "app-version": "30"}))])
    };
    assert_eq!(told(&[run("30", "30")], &[], &run("31", "31")), [""; 0]);
    assert_eq!(told(&[run("30", "30")], &[], &run("31", "29")).len(), 1);
}

#[test]
fn a_varying_value_must_keep_its_form_and_its_number() {
    let run = |value: Value| site(1, json!({"value": value}));
    for (samples, right, wrong) in [
        (json!(["a1", "b2", "c3"]), json!(["dd", "44"]), json!(["", true, ["d4", "e5"]])),
        (json!([1, 2, 3]), json!([0, 4.5]), json!(["", "error 5", "NaN"])),
        (json!(["1s", "1s", "2s"]), json!(["1m3s"]), json!(["", "never"])),
        (json!([["a1"], ["b2", "c3"]]), json!([["d4", "e5", "f6"]]), json!([[], ["d4", ""]])),
    ] {
        let states = |values: &Value| values.as_array().unwrap().iter().cloned().map(run).collect::<Vec<_>>();
        for (values, count) in [(right, 0), (wrong, 1)] {
            for found in states(&values) {
                assert_eq!(told(&states(&samples), &[], &found).len(), count, "{samples}: {found:?}");
            }
        }
    }
}

#[test]
fn a_random_password_must_not_be_empty() {
    let run = |value: &str| state(&[("secrets", "s", json!({"data": {"k": value}}))]);
    let samples = [run("YQ=="), run("Yg==")];
    assert_eq!(told(&samples, &[], &run("Yw==")), [""; 0]);
    assert_eq!(told(&samples, &[], &run("")), [r#"different: secrets/n/s data.k is "" instead of (hidden)"#]);
}

#[test]
fn entries_with_random_keys_are_counted_and_compared() {
    let run = |jobs: Value| site(1, json!({"jobs": jobs}));
    let done = json!({"phase": "Done", "tries": 1});
    let samples = [run(json!({"k1": done})), run(json!({"k2": done}))];
    assert!(expecting(&samples, &[]).variations().is_empty());
    assert_eq!(told(&samples, &[], &run(json!({"k3": done}))), [""; 0]);
    assert_eq!(
        told(&samples, &[], &run(json!({"k3": {"phase": "Lost", "tries": 1}}))),
        [r#"different: sites/n/s status.jobs.{random}.phase is "Lost" instead of "Done""#]
    );

    for found in [run(json!({})), run(json!({"k3": done, "k4": done}))] {
        assert_eq!(told(&samples, &[], &found).len(), 2);
        assert_eq!(told(&samples, &["*/s status.jobs.k*"], &found), [""; 0]);
    }
}

#[test]
fn a_value_must_stay_in_its_item_unless_it_is_ignored_or_moves_without_faults() {
    let run = |items: [(&str, &str); 3]| {
        let items = items.map(|(name, value)| json!({"name": name, "value": value}));
        site(1, json!({"env": items}))
    };
    let samples = [run([("a", "1"), ("b", "2"), ("id", "x1")]), run([("a", "1"), ("b", "2"), ("id", "x2")])];
    assert_eq!(told(&samples, &[], &run([("id", "x3"), ("b", "2"), ("a", "1")])), [""; 0]);

    let swapped = |id| run([("a", "2"), ("b", "1"), ("id", id)]);
    let lines = told(&samples, &[], &swapped("x3"));
    assert!(lines.len() == 1 && lines[0].contains(r#"env is "name=a value=2", "name=b value=1" instead"#), "{lines:?}");
    assert_eq!(told(&samples, &["*/s status.env.value"], &swapped("x3")), [""; 0]);
    assert_eq!(told(&[samples[0].clone(), swapped("x2")], &[], &swapped("x3")), [""; 0]);
}

#[test]
fn objects_must_stop_changing_if_they_do_without_faults() {
    let run = |beat: u8, is_unsettled| State { is_unsettled, ..site(1, json!({"beat": beat})) };
    assert_eq!(expecting(&[run(1, false), run(2, false)], &[]).compare(&run(1, true)), [Difference::Unsettled]);
    assert_eq!(told(&[run(1, false), run(2, true)], &[], &run(3, true)), [""; 0]);
    assert_eq!(told(&[run(1, true), run(2, true)], &[], &run(3, false)), [""; 0]);
}

const PASSWORDS: [&str; 4] = ["correct-horse", "battery-staple", "purple monkey", "dishwasher?>~"];

/// A Secret with a password, and a ConfigMap with a value that was derived from one.
fn password_and(password: &str, derived: &str) -> State {
    let secret = json!({"data": {"password": BASE64_STANDARD.encode(password)}});
    state(&[("secrets", "s", secret), map("m", json!({"derived": derived}))])
}

fn hex(bytes: impl AsRef<[u8]>) -> String {
    bytes.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

fn sha256(text: &str) -> digest::Digest {
    digest::digest(&digest::SHA256, text.as_bytes())
}

#[test]
fn a_copy_or_hash_of_a_random_value_must_stay_one_in_each_usual_encoding() {
    let copies: [fn(&str) -> String; 3] = [str::to_owned, |text| BASE64_STANDARD.encode(text), |text| hex(text)];
    let hashes: [fn(&str) -> String; 9] = [
        |text| hex(sha256(text)),
        |text| hex(sha256(text))[..15].to_uppercase(),
        |text| format!("sha256:{}", hex(sha256(text))),
        |text| hex(sha256(&format!("{text}\n"))),
        |text| hex(sha256(&BASE64_STANDARD.encode(text))),
        |text| BASE64_URL_SAFE_NO_PAD.encode(sha256(text)),
        |text| hex(Md5::digest(text)),
        |text| BASE64_STANDARD.encode(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, text.as_bytes())),
        |text| hex(digest::digest(&digest::SHA512, text.as_bytes())),
    ];

    for (words, encodings) in [("equal to", &copies[..]), ("a hash of", &hashes[..])] {
        for derive in encodings {
            let runs = PASSWORDS.map(|password| password_and(password, &derive(password)));
            let (right, samples) = runs.split_last().unwrap();
            assert_eq!(told(samples, &[], right), [""; 0]);

            let wrong = password_and(PASSWORDS[3], &derive("another password"));
            let line = format!("mismatched: configmaps/n/m data.derived is not {words} secrets/n/s data.password");
            assert_eq!(told(samples, &[], &wrong), [line], "{}", derive("an example"));
            for ignored in ["secrets/*", "*/m data.derived"] {
                assert_eq!(told(samples, &[ignored], &wrong), [""; 0]);
            }
        }
    }
}

#[test]
fn values_that_are_equal_by_chance_or_only_in_some_runs_may_differ() {
    for (clean, after_fault) in [
        (["1799442628", "1799442631", "1799442635"], ["1799442640", "1799442641"]),
        (["Jan 8 21:10:28", "Jan 8 21:10:31", "Jan 8 21:10:35"], ["Jan 8 21:10:40", "Jan 8 21:10:41"]),
        (["a", "b", "c"], ["d", "e"]),
        // The ConfigMap's copy loses its text to the alias of an address.
        ([PASSWORDS[0], PASSWORDS[1], PASSWORDS[2]], ["secret!::!word"; 2]),
    ] {
        let samples = clean.map(|value| password_and(value, value));
        assert_eq!(told(&samples, &[], &password_and(after_fault[0], after_fault[1])), [""; 0], "{clean:?}");
    }

    let [first, second, third, fourth] = PASSWORDS;
    let samples = [password_and(first, first), password_and(second, second), password_and(third, first)];
    assert_eq!(told(&samples, &[], &password_and(fourth, first)), [""; 0]);
}

#[test]
fn a_digest_that_has_lost_its_leading_zero_is_still_a_hash() {
    let run = |password: &str| password_and(password, hex(sha256(password)).trim_start_matches('0'));
    let unlucky = (0..).map(|number| format!("password {number}")).find(|text| hex(sha256(text)).starts_with('0'));
    assert_eq!(told(&PASSWORDS.map(run), &[], &run(&unlucky.unwrap())), [""; 0]);
}

#[test]
fn random_values_beyond_the_limit_are_admitted_to_be_uncompared() {
    let run = |count: usize, password: &str| {
        let values: Vec<String> = (0..count).map(|number| format!("{password} {number}")).collect();
        state(&[map("m", json!({"values": values}))])
    };
    for (count, is_too_many) in [(RELATED_VALUES_MAX, false), (RELATED_VALUES_MAX + 1, true)] {
        let expected = expecting(&[run(count, PASSWORDS[0]), run(count, PASSWORDS[1])], &[]);
        assert_eq!(expected.has_too_many_random_values(), is_too_many);
    }
}

#[test]
fn a_change_of_an_ignored_field_is_told_from_any_other() {
    let run = |beat: &str, other: &str| state(&[map("m", json!({"beat": beat, "other": other}))]);
    let expected = expecting(&[], &["*/m data.beat"]);
    assert!(expected.differ_only_where_ignored(&run("1", "a"), &run("2", "a")));
    assert!(!expected.differ_only_where_ignored(&run("1", "a"), &run("2", "b")));
}
