//! CRDs, custom resources and YAML bodies.
//!
//! Each line of the files in `custom/` has kube-apiserver's verdict and a case. A CRD is `refused` or `defined`; an
//! object is `accepted`, `false` by a rule, or otherwise `invalid`. All tests run on a test's own stack of 2 MiB.

use crate::fixture::{CRDS, Client};
use serde_json::{Value, json};

const CRD: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/things.test.example";
const THINGS: &str = "/apis/test.example/v1/things";

fn version(name: &str, is_stored: bool, spec: &Value) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
    json!({"name": name, "served": true, "storage": is_stored, "schema": schema})
}

/// The CRD of things, whose field `spec` has this schema.
fn crd(spec: &Value) -> Value {
    let (names, versions) = (json!({"plural": "things", "kind": "Thing"}), [version("v1", true, spec)]);
    let spec = json!({"group": "test.example", "scope": "Cluster", "names": names, "versions": versions});
    json!({"metadata": {"name": "things.test.example"}, "spec": spec})
}

fn thing(spec: &Value) -> Value {
    json!({"metadata": {"name": "a"}, "spec": spec})
}

fn with_rule(mut schema: Value, rule: &str) -> Value {
    schema["x-kubernetes-validations"] = json!([{"rule": rule}]);
    schema
}

fn list_of(items: Value) -> Value {
    json!({"type": "array", "items": items})
}

async fn serving(spec: &Value) -> Client {
    let client = Client::start().await;
    client.create(CRDS, crd(spec)).await;
    client
}

/// The verdict on a schema, a value and an old value, of which the last two may be missing; and the last response.
async fn verdict(case: &[Value]) -> (&'static str, Value) {
    let client = Client::start().await;
    let (code, response) = match (client.post(CRDS, crd(&case[0])).await, &case[1..]) {
        ((400 | 422, response), _) => return ("refused", response),
        ((201, _), []) => return ("defined", Value::Null),
        ((201, _), [value]) => client.post(THINGS, thing(value)).await,
        ((201, _), [value, old]) => {
            let mut object = client.create(THINGS, thing(old)).await;
            object["spec"] = value.clone();
            client.send("PUT", &format!("{THINGS}/a"), "application/json", object.to_string()).await
        }
        (response, _) => panic!("{response:?}"),
    };
    match code {
        200 | 201 => ("accepted", response),
        413 | 422 => (if message(&response).contains("failed rule") { "false" } else { "invalid" }, response),
        _ => panic!("{response}"),
    }
}

fn message(response: &Value) -> &str {
    response["message"].as_str().unwrap_or_default()
}

#[track_caller]
fn assert_says((found, response): (&str, Value), wanted: &str, text: &str) {
    assert!(
        found == wanted && message(&response).contains(text),
        "{found}, and not {text:?}: {:.900}",
        message(&response)
    );
}

/// Checks every line of a file, and reports all that differ.
async fn replay(file: &str, run: impl AsyncFn(&str) -> (&'static str, Value)) {
    let (mut differences, mut count) = (Vec::new(), 0);
    for (wanted, case) in file.lines().filter(|line| !line.starts_with('#')).map(|line| line.split_once(' ').unwrap()) {
        let (found, response) = run(case).await;
        differences
            .extend((found != wanted).then(|| format!("{found}, not {wanted}: {case}\n  {}", message(&response))));
        count += 1;
    }
    assert!(count > 0 && differences.is_empty(), "{}", differences.join("\n"));
}

fn parsed(case: &str) -> Vec<Value> {
    serde_json::from_str(case).unwrap()
}

async fn of_string(keyword: &str, case: &str) -> (&'static str, Value) {
    let mut case = parsed(case);
    case[0] = json!({"type": "string", keyword: case[0]});
    verdict(&case).await
}

#[tokio::test]
async fn patterns_have_gos_dialect() {
    replay(include_str!("custom/patterns.txt"), async |case| of_string("pattern", case).await).await;
}

#[tokio::test]
async fn formats_are_checked_as_in_kubernetes() {
    replay(include_str!("custom/formats.txt"), async |case| of_string("format", case).await).await;
    // Kubernetes 1.34 knows these two, and does not check them yet.
    for (format, valid, invalid) in [("k8s-short-name", "a-1", "a.b"), ("k8s-long-name", "a.b", "a_b")] {
        let schema = json!({"type": "string", "format": format});
        assert_says(verdict(&[schema.clone(), valid.into()]).await, "accepted", "");
        assert_says(verdict(&[schema, invalid.into()]).await, "invalid", format);
    }
}

#[tokio::test]
async fn expressions_are_checked_and_evaluated_as_in_kubernetes() {
    let subject: Value = serde_json::from_str(include_str!("custom/subject.json")).unwrap();
    let schema = json!({"type": "object", "properties": subject["properties"]});
    let run = async |rule: &str| verdict(&[with_rule(schema.clone(), rule), subject["value"].clone()]).await;
    replay(include_str!("custom/expressions.txt"), &run).await;
    // Kubernetes 1.34 does not allow these functions in a new rule yet.
    for rule in [
        "self.numbers.sort() == [1, 2, 3] && self.numbers.reverse() == [2, 1, 3] && self.numbers.slice(1, 2) == [1]",
        "[1, 2, 1].distinct() == [1, 2] && [[1], [2, 3]].flatten() == [1, 2, 3] && lists.range(2) == [0, 1]",
        "self.numbers.sortBy(n, -n) == [3, 2, 1]",
    ] {
        assert_says(run(rule).await, "accepted", "");
    }
}

#[tokio::test]
async fn schemas_and_their_values_get_kubernetes_verdicts() {
    replay(include_str!("custom/schemas.txt"), async |case| verdict(&parsed(case)).await).await;
}

#[tokio::test]
async fn mistakes_in_a_crd_are_refused_as_in_kubernetes() {
    let client = Client::start().await;
    let run = async |patch: &str| {
        let mut definition = crd(&json!({"type": "object"}));
        json_patch::merge(&mut definition, &serde_json::from_str(patch).unwrap());
        let (code, response) = client.post(&format!("{CRDS}?dryRun=All"), definition).await;
        assert!(matches!(code, 201 | 422), "{response}");
        (if code == 201 { "defined" } else { "refused" }, response)
    };
    replay(include_str!("custom/crds.txt"), run).await;
}

async fn post_yaml(client: &Client, body: impl Into<Vec<u8>>) -> (&'static str, Value) {
    let (code, response) = client.send("POST", &format!("{THINGS}?dryRun=All"), "application/yaml", body.into()).await;
    assert!(matches!(code, 201 | 400), "{response}");
    (if code == 201 { "accepted" } else { "refused" }, response)
}

#[tokio::test]
async fn yaml_is_read_as_in_kubernetes() {
    let client = serving(&json!({"x-kubernetes-preserve-unknown-fields": true})).await;
    let run = async |case: &str| {
        let case = parsed(case);
        match post_yaml(&client, format!("metadata: {{name: a}}\nspec: {}", case[0].as_str().unwrap())).await {
            ("accepted", stored) if case.get(1).is_some_and(|wanted| *wanted != stored["spec"]) => {
                ("different", json!({"message": stored["spec"].to_string()}))
            }
            other => other,
        }
    };
    replay(include_str!("custom/yaml.txt"), run).await;
}

#[tokio::test]
async fn yaml_with_a_byte_order_mark_is_read_in_its_encoding_also_by_an_apply() {
    let (client, text) = (serving(&json!({"type": "string"})).await, "\u{feff}metadata: {name: a}\r\nspec: é😀\r\n");
    let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
    for body in [text.into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
        assert_eq!(post_yaml(&client, body.clone()).await.1["spec"], "é😀");
        let path = format!("{THINGS}/a?fieldManager=test&dryRun=All");
        assert_eq!(client.send("PATCH", &path, "application/apply-patch+yaml", body).await.1["spec"], "é😀");
    }
    assert_says(
        post_yaml(&client, b"metadata: {name: a}\nspec: \xe9").await,
        "refused",
        "line 2: a character that is not",
    );
}

#[tokio::test]
async fn aliases_that_expand_too_much_or_too_deeply_are_refused() {
    let client = serving(&json!({"type": "string"})).await;
    let chain = |first: &str, next: &str| {
        let line = |n: usize| format!("a{n}: &a{n} {}\n", next.replace('*', &format!("*a{}", n - 1)));
        format!("a0: &a0 {first}\n{}", (1..200).map(line).collect::<String>())
    };
    for (body, limit) in [
        (chain("[]", "[*, *, *]"), "copy more than 3145728 bytes"),
        (chain("{a: 1}", "{<<: [*, *]}"), "copy more than 3145728 bytes"),
        (chain(&"x".repeat(100_000), "[*]"), "copy more than 3145728 bytes"),
        (chain("1", "[[[[[[[[*]]]]]]]]"), "more than 100 lists and mappings"),
        ("- ".repeat(100_000), "more than 100 lists and mappings"),
    ] {
        assert_says(post_yaml(&client, body).await, "refused", limit);
    }
}

#[tokio::test]
async fn a_failed_rule_has_its_message_reason_and_field() {
    let labels = json!({"type": "object", "additionalProperties": {"type": "string"}});
    let rules = json!([
        {"rule": "false", "messageExpression": "'n is %d'.format([self.n])", "fieldPath": ".n"},
        {"rule": "false", "messageExpression": "self.labels.b", "message": "fixed", "reason": "FieldValueForbidden"},
        {"rule": "false", "messageExpression": "''", "reason": "FieldValueRequired", "fieldPath": ".labels['a.b']"},
        {"rule": "false", "reason": "FieldValueDuplicate"},
    ]);
    let properties = json!({"n": {"type": "integer"}, "labels": labels});
    let schema = json!({"type": "object", "properties": properties, "x-kubernetes-validations": rules});
    let (_, response) = verdict(&[schema, json!({"n": 1})]).await;
    let causes = json!([
        {"field": "spec.n", "reason": "FieldValueInvalid", "message": "Invalid value: n is 1"},
        {"field": "spec", "reason": "FieldValueForbidden", "message": "Forbidden: fixed"},
        {"field": "spec.labels[a.b]", "reason": "FieldValueRequired", "message": "Required value: failed rule: false"},
        {"field": "spec", "reason": "FieldValueDuplicate", "message": "Duplicate value"},
    ]);
    assert_eq!(response["details"]["causes"], causes);
}

#[tokio::test]
async fn a_quadratic_rule_on_an_unbounded_list_is_refused_with_its_crd() {
    let schema = with_rule(list_of(json!({"type": "string"})), "self.all(a, self.exists_one(b, a == b))");
    assert_says(verdict(&[schema]).await, "refused", "estimated rule cost exceeds budget of 10000000");
}

/// Rules whose cost no estimate sees, on a long text.
fn expensive_rules() -> Vec<String> {
    let doubled = |first: &str, step: &str| format!("[{first}]{}", format!(".map(x, {step})").repeat(60));
    vec![
        "dyn(self).split('').all(a, dyn(self).split('').all(b, a == b)) || true".to_owned(),
        "[lists.range(9999)].all(l, l.all(a, l.all(b, l.all(c, true))))".to_owned(),
        "lists.range(9223372036854775807).size() > 0".to_owned(),
        "dyn(self).replace('', dyn(self)).size() > 0".to_owned(),
        "dyn(self).split('').join(dyn(self)).size() > 0".to_owned(),
        "dyn(self).indexOf(dyn(self).substring(9999) + 'b') < 0".to_owned(),
        "dyn(self).findAll('a.*b|a').size() > 0".to_owned(),
        "sets.contains(lists.range(9999), lists.range(9999))".to_owned(),
        format!("{}.size() > 0", doubled("'a'", "x + x")),
        format!("{}.size() > 0", doubled("[1]", "x + x")),
        format!("{}.all(x, x == x)", doubled("1", "[x, x]")),
        format!("{}.flatten(99).size() > 0", doubled("1", "[x, x]")),
        format!("'%s'.format({}) != ''", doubled("1", "[x, x]")),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_evaluation_that_costs_too_much_is_stopped() {
    for rule in expensive_rules() {
        let case = [with_rule(json!({"type": "string"}), &rule), "a".repeat(50_000).into()];
        assert_says(
            tokio::spawn(async move { verdict(&case).await }).await.unwrap(),
            "invalid",
            "exceeds limit of 1000000",
        );
    }
}

#[tokio::test]
async fn many_cheaper_evaluations_exhaust_the_budget_of_the_object() {
    let schema = list_of(with_rule(json!({"type": "integer"}), "dyn(self) > 0"));
    assert_eq!(verdict(&[schema, vec![1; 5_000].into()]).await.0, "accepted");
    let mut schema = list_of(with_rule(json!({"type": "string"}), "dyn(self).replace('', dyn(self)) != ''"));
    schema["maxItems"] = 100.into();
    let texts = vec!["a".repeat(1_500); 100];
    assert_says(verdict(&[schema, texts.into()]).await, "invalid", "running out of cost budget of 10000000");
}

#[tokio::test]
async fn a_webhooks_conditions_are_bounded_and_a_false_one_decides() {
    let expensive = "[object.spec].all(s, s.replace('', s) != '')";
    for (last, code) in [("true", 500), ("isURL(object.metadata.name)", 201)] {
        let client = serving(&json!({"type": "string"})).await;
        let hook = json!({
            "name": "a.test.example", "sideEffects": "None", "admissionReviewVersions": ["v1"],
            "clientConfig": {"url": "https://127.0.0.1:1"},
            "rules": [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["things"]}],
            "matchConditions": [{"name": "first", "expression": expensive}, {"name": "last", "expression": last}],
        });
        let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
        client.create(path, json!({"metadata": {"name": "a"}, "webhooks": [hook]})).await;
        let (found, response) = client.post(THINGS, thing(&"a".repeat(50_000).into())).await;
        assert_eq!((found, message(&response).contains("exceeds limit of 1000000")), (code, code == 500));
    }
}

#[tokio::test]
async fn deep_expressions_and_patterns_do_not_overflow_the_stack() {
    let nested =
        |open: &str, inner: &str, close: &str, n: usize| format!("{}{inner}{}", open.repeat(n), close.repeat(n));
    let forms = [
        ("(true == ", "true", ")"),
        ("", "true", " == true"),
        ("true ? true : ", "true", ""),
        ("[1].all(x, ", "true", ")"),
        ("{1: ", "true", "}[1]"),
        ("bool(", "true", ")"),
    ];
    // At the bottom of the deepest schema, where the least stack is left.
    let deep = |rule: &str| {
        let wrap =
            |[schema, value]: [Value; 2], _| [json!({"type": "array", "maxItems": 1, "items": schema}), json!([value])];
        (0..88).fold([with_rule(json!({"type": "integer"}), rule), 1.into()], wrap)
    };
    for (open, inner, close) in forms {
        let levels = if open.starts_with('{') { 120 } else { 240 };
        assert_says(verdict(&deep(&nested(open, inner, close, levels))).await, "accepted", "");
        let most = 16_000 / (open.len() + close.len());
        assert_says(
            verdict(&deep(&nested(open, inner, close, most))).await,
            "refused",
            "recursion limit exceeded: 250",
        );
    }
    for rule in [nested("", "1", "+1", 8_000), nested("", "self", ".a", 8_000), nested("[", "", "]", 8_000)] {
        assert_says(verdict(&deep(&rule)).await, "refused", "recursion limit exceeded: 250");
    }
    let wrapping = format!("[1]{}.size() > 0", format!(".map(x, {})", nested("[", "x", "]", 100)).repeat(60));
    assert_says(verdict(&deep(&wrapping)).await, "invalid", "more than 250 levels");
    let pattern = |text: String| [json!({"type": "string", "pattern": text}), "a".into()];
    assert_says(verdict(&pattern(nested("(b|", "a", ")+", 900))).await, "accepted", "");
    assert_says(verdict(&pattern(nested("(", "a", ")", 9_000))).await, "refused", "1000 levels at most");
    assert_says(verdict(&pattern(nested("", "a", "+(?i)", 6_000))).await, "refused", "nested repetition");
}

#[tokio::test]
async fn schemas_that_cost_too_much_are_stopped_and_usual_ones_take_large_values() {
    let text = |pattern: &str| json!({"type": "string", "pattern": pattern});
    // Binary numbers, so that the automaton keeps meeting new states.
    let irregular: String = (0..9_000).map(|n: u32| format!("{:b}", n.wrapping_mul(2_654_435_761))).collect();
    let words: Vec<String> = (0..20_000).map(|n| n.to_string()).collect();
    let alternatives = json!({"type": "string", "anyOf": vec![json!({"minLength": 1}); 100]});
    for case in [
        [text("1[01]{999}x"), irregular.clone().into()],
        [list_of(json!({"type": "string", "enum": words})), vec!["0"; 5_000].into()],
        [list_of(alternatives), vec!["a".repeat(20_000); 60].into()],
    ] {
        assert_says(verdict(&case).await, "invalid", "against its schema costs more than 10000000");
    }
    assert_says(verdict(&[text(&"a".repeat(40_000))]).await, "refused", "32768 at most");
    assert_says(verdict(&[text("^[01]{1,900}[01]*$"), irregular.into()]).await, "accepted", "");
    let set = json!({"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"});
    assert_says(verdict(&[set, words.into()]).await, "accepted", "");
}

fn items_with(field: Value) -> Value {
    list_of(json!({"type": "object", "properties": {"a": field}}))
}

#[tokio::test]
async fn defaults_that_add_too_much_are_refused_before_they_are_set() {
    let large = items_with(json!({"type": "string", "default": "x".repeat(200_000)}));
    let nested = (0..12).fold(json!({"type": "string"}), |inner, _| {
        let mut list = items_with(inner);
        list["default"] = vec![json!({}); 50].into();
        list
    });
    for case in [[large.clone(), vec![json!({}); 30_000].into()], [nested, json!([{}])]] {
        assert_says(verdict(&case).await, "invalid", "would add more than 1390000 bytes");
    }
    assert_says(verdict(&[large, vec![json!({}); 6].into()]).await, "accepted", "");
}

#[tokio::test]
async fn a_read_with_later_defaults_that_add_too_much_is_refused_until_they_are_removed() {
    let plain = items_with(json!({"type": "string"}));
    let client = serving(&plain).await;
    client.create(THINGS, thing(&vec![json!({}); 30_000].into())).await;
    let large = items_with(json!({"type": "string", "default": "x".repeat(200_000)}));
    assert_eq!(
        client
            .patch(CRD, json!({"spec": {"versions": [version("v1", true, &large), version("v2", false, &plain)]}}))
            .await
            .0,
        200
    );
    for path in [THINGS, "/apis/test.example/v1/things/a", "/apis/test.example/v2/things/a"] {
        let (code, response) = client.get(path).await;
        assert!(code == 413 && message(&response).contains("would add more than 1390000 bytes"), "{response}");
    }
    assert_eq!(client.patch(CRD, crd(&plain)).await.0, 200);
    assert_eq!(client.get(THINGS).await.0, 200);
}

#[tokio::test]
async fn a_field_that_the_stored_version_lacks_is_pruned() {
    let with =
        |name: &str| json!({"type": "object", "properties": {"both": {"type": "integer"}, name: {"type": "integer"}}});
    let (client, path) = (serving(&with("old")).await, "/apis/test.example/v2/things");
    let versions = |new: &str| json!({"spec": {"versions": [version("v1", true, &with(new)), version("v2", false, &with("new"))]}});
    assert_eq!(client.patch(CRD, versions("old")).await.0, 200);
    assert_eq!(client.create(path, thing(&json!({"both": 1, "new": 2}))).await["spec"], json!({"both": 1}));
    assert_eq!(client.patch(CRD, versions("new")).await.0, 200);
    assert_eq!(client.get(&format!("{path}/a")).await.1["spec"], json!({"both": 1}));
}

#[tokio::test]
async fn a_version_stays_until_it_leaves_the_stored_versions() {
    let schema = json!({"type": "string"});
    let (client, next) = (serving(&schema).await, version("v2", true, &schema));
    assert_eq!(client.patch(CRD, json!({"spec": {"versions": [version("v1", false, &schema), next]}})).await.0, 200);
    let only_next = json!({"spec": {"versions": [next]}});
    let (code, response) = client.patch(CRD, only_next.clone()).await;
    assert!(code == 422 && message(&response).contains("status.storedVersions[0]"), "{response}");
    assert_eq!(client.patch(&format!("{CRD}/status"), json!({"status": {"storedVersions": ["v2"]}})).await.0, 200);
    assert_eq!(client.patch(CRD, only_next).await.0, 200);
}

#[tokio::test]
async fn a_crd_with_anothers_name_is_not_served_until_it_gives_that_name_up() {
    let (client, others) = (serving(&json!({"type": "string"})).await, "/apis/test.example/v1/others");
    let mut other = crd(&json!({"type": "string"}));
    let names = json!({"plural": "others", "kind": "Other", "shortNames": ["thing"]});
    json_patch::merge(&mut other, &json!({"metadata": {"name": "others.test.example"}, "spec": {"names": names}}));
    let states = |crd: &Value| [0, 1].map(|n| crd["status"]["conditions"][n]["reason"].clone());
    assert_eq!(states(&client.create(CRDS, other).await), ["ShortNamesConflict", "NotAccepted"]);
    assert_eq!((client.get(others).await.0, client.get(THINGS).await.0), (404, 200));
    let path = format!("{CRDS}/others.test.example");
    let rename = async |name: &str| client.patch(&path, json!({"spec": {"names": {"shortNames": [name]}}})).await.1;
    assert_eq!(states(&rename("o").await), ["NoConflicts", "InitialNamesAccepted"]);
    assert_eq!(states(&rename("things").await), ["ShortNamesConflict", "InitialNamesAccepted"]);
    let (_, discovery) = client.get("/apis/test.example/v1").await;
    assert_eq!((client.get(others).await.0, &discovery["resources"][0]["shortNames"]), (200, &json!(["o"])));
}
