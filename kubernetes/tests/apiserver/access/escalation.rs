//! Who may write roles and bindings, and approve and sign certificates.

use super::*;

const NOT_HELD: &str = "is attempting to grant RBAC permissions not currently held";
const WRITES: &str = "create,update,patch rbac *";

#[tokio::test]
async fn a_role_may_have_only_permissions_that_its_author_holds() {
    let held = [WRITES, "get core pods,*/status", "list core pods", "get core secrets a", "* apps *", "get /a/*"];
    let user = user_with(&Client::start().await, "una", CLUSTER_BINDINGS, &held).await;
    let create = async |rule| user.post(&format!("{CLUSTER_ROLES}?dryRun=All"), role("new", &[rule])).await;
    for rule in
        ["get,list core pods x", "get core nodes/status,*/status", "get core secrets a", "* apps *", "get /a/b*"]
    {
        assert_eq!(create(rule).await.0, 201, "{rule}");
    }
    for rule in [
        "* core pods",
        "get * pods",
        "get core *",
        "get core pods/log",
        "get core secrets",
        "get core secrets a,b",
        "list core secrets a",
        "get /a",
        "get *",
        "post /a/b",
        "escalate rbac roles",
    ] {
        assert_refused(create(rule).await, 403, NOT_HELD);
    }
    let (_, status) = user.post(CLUSTER_ROLES, role("new", &["get,list core secrets a,b", "get /b"])).await;
    let message = [
        &format!(r#"clusterroles.{RBAC} "new" is forbidden: user "una" (groups=["system:authenticated"]) {NOT_HELD}:"#),
        r#"{APIGroups:[""], Resources:["secrets"], ResourceNames:["a"], Verbs:["list"]}"#,
        r#"{APIGroups:[""], Resources:["secrets"], ResourceNames:["b"], Verbs:["get" "list"]}"#,
        r#"{NonResourceURLs:["/b"], Verbs:["get"]}"#,
    ];
    assert_eq!(status["message"], message.join("\n"));
}

#[tokio::test]
async fn no_kind_of_write_escalates() {
    let admin = Client::start().await;
    let user = user_with(&admin, "una", CLUSTER_BINDINGS, &[WRITES]).await;
    let (rules, subjects) = (json!([rule("get core secrets")]), json!([{"kind": "User", "name": "una"}]));
    let bound = binding("old", "ClusterRole", "edit", "vic");
    for (collection, kind, mut object, field, value) in [
        (ROLES, "Role", role("old", &[]), "rules", &rules),
        (CLUSTER_ROLES, "ClusterRole", role("old", &[]), "rules", &rules),
        (BINDINGS, "RoleBinding", bound.clone(), "subjects", &subjects),
        (CLUSTER_BINDINGS, "ClusterRoleBinding", bound, "subjects", &subjects),
    ] {
        admin.create(collection, object.clone()).await;
        (object["apiVersion"], object["kind"], object[field]) =
            (json!(format!("{RBAC}/v1")), json!(kind), value.clone());
        let mut other = object.clone();
        other["metadata"]["name"] = json!("new");
        for (method, path, format, body) in [
            ("POST", "", "json", other.clone()),
            ("PUT", "/old", "json", object.clone()),
            ("PATCH", "/old", "merge-patch+json", json!({field: value})),
            ("PATCH", "/old", "strategic-merge-patch+json", json!({field: value})),
            ("PATCH", "/old", "json-patch+json", json!([{"op": "add", "path": format!("/{field}"), "value": value}])),
            ("PATCH", "/old?fieldManager=a&force=true", "apply-patch+yaml", object),
            ("PATCH", "/new?fieldManager=a", "apply-patch+yaml", other),
        ] {
            let (path, format) = (format!("{collection}{path}"), format!("application/{format}"));
            assert_refused(user.send(method, &path, &format, body.to_string()).await, 403, NOT_HELD);
        }
    }
    assert_eq!(user.get(SECRETS).await.0, 403);
}

#[tokio::test]
async fn permissions_in_a_namespace_can_be_granted_only_there() {
    let admin = Client::start().await;
    let user = user_with(&admin, "una", CLUSTER_BINDINGS, &[WRITES]).await;
    admin.create(BINDINGS, binding("una", "ClusterRole", "edit", "una")).await;
    let (reader, viewer) = (role("reader", &["get core secrets"]), binding("vic", "ClusterRole", "view", "vic"));
    for (here, cluster, object) in [(ROLES, CLUSTER_ROLES, reader), (BINDINGS, CLUSTER_BINDINGS, viewer)] {
        user.create(here, object.clone()).await;
        assert_refused(user.post(cluster, object.clone()).await, 403, NOT_HELD);
        assert_refused(user.post(&here.replace("default", "kube-system"), object).await, 403, NOT_HELD);
    }
    assert_refused(user.post(BINDINGS, binding("early", "Role", "later", "una")).await, 404, r#""later" not found"#);
}

#[tokio::test]
async fn the_verbs_escalate_and_bind_lift_the_check_for_their_names() {
    let admin = Client::start().await;
    let rules = [WRITES, "escalate rbac roles mine", "bind rbac clusterroles view,later"];
    let user = user_with(&admin, "una", BINDINGS, &rules).await;
    for (name, code) in [("mine", 200), ("other", 403)] {
        user.create(ROLES, role(name, &[])).await;
        assert_eq!(user.patch(&format!("{ROLES}/{name}"), role(name, &["* * *"])).await.0, code);
    }
    admin.create(ROLES, role("view", &["* * *"])).await;
    for (kind, name, code) in [
        ("ClusterRole", "view", 201),
        ("ClusterRole", "later", 201),
        ("ClusterRole", "edit", 403),
        ("Role", "view", 403),
    ] {
        assert_eq!(user.post(&format!("{BINDINGS}?dryRun=All"), binding("new", kind, name, "vic")).await.0, code);
    }
}

#[tokio::test]
async fn aggregation_needs_all_permissions_and_a_finalizer_needs_none() {
    const NEEDS_ALL: &str = "must have cluster-admin privileges to use the aggregationRule";
    let admin = Client::start().await;
    let user = user_with(&admin, "una", CLUSTER_BINDINGS, &[WRITES]).await;
    let whole = json!({"metadata": {"name": "whole"}, "aggregationRule": {"clusterRoleSelectors": [{}]}});
    assert_refused(user.post(CLUSTER_ROLES, whole.clone()).await, 403, NEEDS_ALL);
    let (view, node) = (format!("{CLUSTER_ROLES}/view"), format!("{CLUSTER_ROLES}/system:node"));
    assert_refused(user.patch(&view, json!({"aggregationRule": null, "rules": null})).await, 403, NEEDS_ALL);
    let label = json!({"metadata": {"labels": {"rbac.authorization.k8s.io/aggregate-to-view": "true"}}});
    assert_refused(user.patch(&node, label).await, 403, NOT_HELD);
    assert_eq!(user.patch(&node, json!({"metadata": {"finalizers": ["a.io/b"]}})).await.0, 200);
    admin.create(CLUSTER_BINDINGS, binding("root", "ClusterRole", "cluster-admin", "root")).await;
    as_user(&admin, "root").create(CLUSTER_ROLES, whole).await;
}

#[tokio::test]
async fn a_role_with_a_trillion_permissions_is_refused_within_bounds() {
    let admin = Client::start().await;
    let words = (0..1_000).map(|n| format!("w{n}")).collect::<Vec<_>>().join(",");
    let huge = [&*words; 4].join(" ");
    let stranger = user_with(&admin, "una", BINDINGS, &[WRITES]).await;
    let (code, status) = stranger.post(ROLES, role("huge", &[&huge])).await;
    assert!(code == 403 && status["message"].as_str().unwrap().len() < 20_000);
    let holder = user_with(&admin, "vic", BINDINGS, &[WRITES, &huge]).await;
    assert_refused(holder.post(ROLES, role("huge", &[&huge])).await, 413, "more than 10000000 comparisons");
}

#[tokio::test]
async fn a_certificate_needs_permissions_for_its_signer_and_names_its_real_requester() {
    const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    const UPDATES: &str = "create,patch certificates.k8s.io *";
    let admin = Client::start().await;
    let requester = user_with(&admin, "una", CLUSTER_BINDINGS, &[UPDATES]).await;
    let approver = user_with(&admin, "vic", CLUSTER_BINDINGS, &[UPDATES, "approve * signers a.io/*"]).await;
    let signer = user_with(&admin, "wes", CLUSTER_BINDINGS, &[UPDATES, "sign * signers a.io/b"]).await;
    let key = rcgen::KeyPair::generate().unwrap();
    let pem = rcgen::CertificateParams::default().serialize_request(&key).unwrap().pem().unwrap();
    let pem = base64::Engine::encode(&base64::prelude::BASE64_STANDARD, pem);
    let spec =
        json!({"request": pem, "signerName": "a.io/b", "usages": ["client auth"], "username": "admin", "uid": "1"});
    let spec = requester.create(REQUESTS, json!({"metadata": {"name": "r"}, "spec": spec})).await["spec"].take();
    assert_eq!((&spec["username"], &spec["uid"]), (&json!("una"), &Value::Null));
    let (_, changed) = requester.patch(&format!("{REQUESTS}/r"), json!({"spec": {"username": "admin"}})).await;
    assert_eq!(changed["spec"], spec);

    let conditions = |types: &[&str]| {
        let conditions: Value = types.iter().map(|one| json!({"type": one, "status": "True"})).collect();
        json!({"status": {"conditions": conditions}})
    };
    let (approval, status) = (format!("{REQUESTS}/r/approval"), format!("{REQUESTS}/r/status"));
    let (approved, failed) = (conditions(&["Approved"]), conditions(&["Failed"]));
    assert_refused(signer.patch(&approval, approved.clone()).await, 403, "not permitted to approve requests");
    assert_refused(signer.patch(&status, approved).await, 422, r#"may not add a condition of type "Approved""#);
    assert_refused(approver.patch(&status, failed.clone()).await, 403, "not permitted to sign requests");
    assert_eq!(signer.patch(&status, failed).await.0, 200);
    assert_eq!(approver.patch(&approval, conditions(&["Failed", "Approved"])).await.0, 200);
}
