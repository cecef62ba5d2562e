//! The default roles, and aggregation.

use super::*;

const WIDGETS: &str = "list a.io widgets";

fn key(name: &str) -> String {
    format!("/mechi-control/clusterroles.{RBAC}/{name}")
}

/// The rules of a ClusterRole in the store, as a watch sees them.
fn stored_rules(client: &Client, name: &str) -> Vec<Value> {
    let value = client.kv.with(|store| store.get(key(name).as_bytes()).unwrap().value.clone());
    serde_json::from_slice::<Value>(&value).unwrap()["rules"].as_array().cloned().unwrap_or_default()
}

fn part_of(whole: &str, mut role: Value) -> Value {
    role["metadata"]["labels"] = json!({format!("{RBAC}/aggregate-to-{whole}"): "true"});
    role
}

async fn may(admin: &Client, user: &str, text: &str) -> bool {
    let rule = rule(text);
    let [verb, group, resource] = ["verbs", "apiGroups", "resources"].map(|list| &rule[list][0]);
    let attributes = json!({"verb": verb, "group": group, "resource": resource, "namespace": "default"});
    let review = json!({"spec": {"user": user, "resourceAttributes": attributes}});
    admin.create(ACCESS_REVIEWS, review).await["status"]["allowed"] == true
}

#[tokio::test]
async fn view_edit_and_admin_build_on_each_other() {
    let admin = Client::start().await;
    let steps = ["list core pods", "get core secrets", "create rbac roles", "create core resourcequotas"];
    for (level, name) in ["view", "edit", "admin", "cluster-admin"].into_iter().enumerate() {
        admin.create(BINDINGS, binding(name, "ClusterRole", name, name)).await;
        for (step, text) in steps.into_iter().enumerate() {
            assert_eq!(may(&admin, name, text).await, step <= level, "{name}: {text}");
        }
    }
    assert!(may(&admin, "system:kube-scheduler", "create core bindings").await);
    assert!(may(&admin, "system:serviceaccount:kube-system:job-controller", "create core pods").await);
    assert!(!may(&admin, "system:serviceaccount:default:job-controller", "create core pods").await);
    let scheduler = as_user(&admin, "system:kube-scheduler");
    let maps = "/api/v1/namespaces/kube-system/configmaps";
    assert_eq!(scheduler.get(&format!("{maps}/extension-apiserver-authentication")).await.0, 404);
    assert_eq!(scheduler.get(&format!("{maps}/other")).await.0, 403);
}

#[tokio::test]
async fn every_default_object_is_valid_and_a_second_start_writes_nothing() {
    let admin = Client::start().await;
    let revision = admin.kv.with(|store| store.revision());
    Client::start_on(admin.kv.clone(), Options::default()).await;
    assert_eq!(admin.kv.with(|store| store.revision()), revision);
    for (resource, count) in [("clusterroles", 68), ("clusterrolebindings", 50), ("roles", 7), ("rolebindings", 7)] {
        let (_, list) = admin.get(&format!("/apis/{RBAC}/v1/{resource}")).await;
        assert_eq!(list["items"].as_array().unwrap().len(), count);
        for object in list["items"].as_array().unwrap() {
            let namespace = object["metadata"]["namespace"].as_str().map(|name| format!("namespaces/{name}/"));
            let path = format!("/apis/{RBAC}/v1/{}{resource}", namespace.unwrap_or_default());
            let mut copy = object.clone();
            copy["metadata"]["name"] = json!("copy");
            admin.create(&format!("{path}?dryRun=All&fieldValidation=Strict"), copy).await;
        }
    }
}

#[tokio::test]
async fn beside_built_in_controllers_only_a_durable_store_gets_the_roles_of_single_controllers() {
    for (is_durable, code) in [(false, 404), (true, 200)] {
        let mut options = Options::default();
        (options.has_controllers, options.is_durable) = (true, is_durable);
        let admin = Client::start_on(Local::new(1), options).await;
        assert_eq!(admin.get(&format!("{CLUSTER_ROLES}/system:controller:job-controller")).await.0, code);
        let reader = ROLES.replace("default", "kube-system") + "/extension-apiserver-authentication-reader";
        assert_eq!(admin.get(&reader).await.0, 200);
    }
}

#[tokio::test]
async fn a_start_restores_the_defaults_unless_autoupdate_is_off() {
    let admin = Client::start().await;
    let [discovery, basic, node] =
        ["discovery", "basic-user", "node"].map(|name| format!("{CLUSTER_ROLES}/system:{name}"));
    let [bound, rebound] = ["discovery", "monitoring"].map(|name| format!("{CLUSTER_BINDINGS}/system:{name}"));
    let (default, own) = (stored_rules(&admin, "system:discovery"), rule(WIDGETS));
    admin.patch(&discovery, json!({"rules": [own]})).await;
    let annotations = json!({"rbac.authorization.kubernetes.io/autoupdate": "false"});
    admin.patch(&basic, json!({"metadata": {"annotations": annotations}, "rules": [own]})).await;
    admin.patch(&bound, json!({"subjects": [{"kind": "User", "name": "una"}]})).await;
    admin.delete(&node).await;
    admin.delete(&rebound).await;
    admin.create(CLUSTER_BINDINGS, binding("system:monitoring", "ClusterRole", "view", "una")).await;
    assert_eq!(as_user(&admin, "vic").get("/api").await.0, 403);

    Client::start_on(admin.kv.clone(), Options::default()).await;
    assert_eq!(stored_rules(&admin, "system:discovery"), [vec![own.clone()], default].concat());
    assert_eq!(stored_rules(&admin, "system:basic-user"), [own]);
    assert_eq!((admin.get(&node).await.0, as_user(&admin, "vic").get("/api").await.0), (200, 200));
    assert_eq!(admin.get(&bound).await.1["subjects"][0]["name"], "una");
    let group = json!({"apiGroup": RBAC, "kind": "Group", "name": "system:monitoring"});
    assert_eq!(admin.get(&rebound).await.1["subjects"], json!([group]));
}

#[tokio::test]
async fn an_aggregated_role_follows_its_parts_on_every_server() {
    let first = Client::start().await;
    let second = Client::start_on(first.kv.clone(), Options::default()).await;
    first.create(BINDINGS, binding("una", "ClusterRole", "admin", "una")).await;
    let check = async |has: bool| {
        for name in ["view", "edit", "admin"] {
            assert_eq!(stored_rules(&first, name).contains(&rule(WIDGETS)), has, "{name}");
        }
        assert_eq!(may(&first, "una", WIDGETS).await, has);
    };
    let (part, path) = (part_of("view", role("part", &[WIDGETS])), format!("{CLUSTER_ROLES}/part"));
    second.create(CLUSTER_ROLES, part.clone()).await;
    check(true).await;
    for change in [json!({"metadata": {"labels": null}}), role("part", &["list a.io gadgets"])] {
        second.patch(&path, change).await;
        check(false).await;
        second.patch(&path, part.clone()).await;
        check(true).await;
    }
    second.patch(&format!("{CLUSTER_ROLES}/view"), json!({"rules": []})).await;
    check(true).await;
    second.delete(&path).await;
    check(false).await;
}

#[tokio::test]
async fn a_part_that_is_deleted_in_the_store_stops_counting_at_once() {
    let admin = Client::start().await;
    admin.create(BINDINGS, binding("una", "ClusterRole", "view", "una")).await;
    admin.create(CLUSTER_ROLES, part_of("view", role("part", &[WIDGETS]))).await;
    assert!(may(&admin, "una", WIDGETS).await);
    admin.kv.txn(&Txn::new().delete(key("part"))).await.unwrap();
    assert!(!may(&admin, "una", WIDGETS).await);
    let (_, view) = admin.get(&format!("{CLUSTER_ROLES}/view")).await;
    assert_eq!(view["rules"], json!(stored_rules(&admin, "system:aggregate-to-view")));
}

#[tokio::test]
async fn roles_that_select_each_other_lose_a_removed_rule() {
    let admin = Client::start().await;
    let selector = json!({"matchExpressions": [{"key": format!("{RBAC}/aggregate-to-ring"), "operator": "Exists"}]});
    for name in ["one", "two"] {
        let whole = json!({"metadata": {"name": name}, "aggregationRule": {"clusterRoleSelectors": [selector]}});
        admin.create(CLUSTER_ROLES, part_of("ring", whole)).await;
    }
    admin.create(CLUSTER_ROLES, part_of("ring", role("part", &[WIDGETS, WIDGETS]))).await;
    assert_eq!(["one", "two"].map(|name| stored_rules(&admin, name)), [[rule(WIDGETS)], [rule(WIDGETS)]]);
    admin.delete(&format!("{CLUSTER_ROLES}/part")).await;
    assert_eq!(["one", "two"].map(|name| stored_rules(&admin, name).len()), [0, 0]);
}
