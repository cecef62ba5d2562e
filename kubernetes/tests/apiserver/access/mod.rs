//! Authentication, tokens and RBAC. Codes and messages are those of kube-apiserver 1.34.3.

mod escalation;
mod roles;
mod tokens;

use crate::fixture::{ACCOUNTS, Client, MAPS, assert_refused, named};
use bytes::Bytes;
use mechi_apiserver::{ApiServer, Options};
use mechi_controller::kv::{Error, Kv, LeaseId, Local, Outcome, Page, Range, Revision, Txn};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const RBAC: &str = "rbac.authorization.k8s.io";
const CLUSTER_ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/clusterroles";
const CLUSTER_BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const WHO_AM_I: &str = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
const ACCESS_REVIEWS: &str = "/apis/authorization.k8s.io/v1/subjectaccessreviews";

/// A rule from lists with commas: `VERBS GROUPS RESOURCES [NAMES]`, or `VERBS PATHS`. The core group is `core`.
fn rule(text: &str) -> Value {
    let text = text.replace("core", "").replace("rbac", RBAC);
    match &text.split(' ').map(|list| list.split(',').collect()).collect::<Vec<Vec<_>>>()[..] {
        [verbs, paths] => json!({"verbs": verbs, "nonResourceURLs": paths}),
        [verbs, groups, resources] => json!({"verbs": verbs, "apiGroups": groups, "resources": resources}),
        [verbs, groups, resources, names] => {
            json!({"verbs": verbs, "apiGroups": groups, "resources": resources, "resourceNames": names})
        }
        _ => panic!("{text} is no rule"),
    }
}

fn role(name: &str, rules: &[&str]) -> Value {
    json!({"metadata": {"name": name}, "rules": rules.iter().map(|text| rule(text)).collect::<Value>()})
}

fn binding(name: &str, kind: &str, role: &str, user: &str) -> Value {
    let role = json!({"apiGroup": RBAC, "kind": kind, "name": role});
    json!({"metadata": {"name": name}, "roleRef": role, "subjects": [{"kind": "User", "name": user}]})
}

fn with_headers(client: &Client, headers: &[(&'static str, &str)]) -> Client {
    Client { headers: headers.iter().map(|&(name, value)| (name, value.to_owned())).collect(), ..client.clone() }
}

fn as_user(admin: &Client, name: &str) -> Client {
    with_headers(admin, &[("impersonate-user", name)])
}

/// A user who has these rules through a ClusterRole and a binding of its name in the collection `bindings`.
async fn user_with(admin: &Client, name: &str, bindings: &str, rules: &[&str]) -> Client {
    admin.create(CLUSTER_ROLES, role(name, rules)).await;
    admin.create(bindings, binding(name, "ClusterRole", name, name)).await;
    as_user(admin, name)
}

/// The service account `robot` with a token for this spec of a `TokenRequest`.
async fn robot(admin: &Client, spec: Value) -> Client {
    admin.post(ACCOUNTS, named("robot")).await;
    let response = admin.create(&format!("{ACCOUNTS}/robot/token"), json!({"spec": spec})).await;
    Client { token: response["status"]["token"].as_str().unwrap().to_owned(), ..admin.clone() }
}

async fn identity(client: &Client) -> Value {
    client.create(WHO_AM_I, json!({})).await["status"]["userInfo"].take()
}

/// A store that counts the keys that are read, and fails the reads of a prefix.
#[derive(Clone)]
struct Observed {
    kv: Local,
    keys_read: Arc<AtomicUsize>,
    failure: Arc<Mutex<Option<(&'static str, Error)>>>,
}

impl Observed {
    async fn start() -> (Self, Client) {
        let store = Self { kv: Local::new(1), keys_read: Arc::default(), failure: Arc::default() };
        let api = ApiServer::start(store.clone(), Options::default()).await.unwrap();
        let admin = Client::start_on(store.kv.clone(), Options::default()).await;
        (store, Client { token: api.administrator_token("admin"), api, ..admin })
    }
}

impl Kv for Observed {
    type Watch = <Local as Kv>::Watch;

    async fn range(&self, range: Range) -> Result<Page, Error> {
        let failure = self.failure.lock().unwrap().clone();
        if let Some((_, error)) = failure.filter(|(prefix, _)| range.key.starts_with(prefix.as_bytes())) {
            return Err(error);
        }
        self.kv.range(range).await.inspect(|page| _ = self.keys_read.fetch_add(page.items.len(), Relaxed))
    }

    async fn txn(&self, txn: &Txn) -> Result<Outcome, Error> {
        self.kv.txn(txn).await
    }

    async fn watch(&self, key: Bytes, end: Bytes, from: Revision) -> Result<Self::Watch, Error> {
        self.kv.watch(key, end, from).await
    }

    async fn grant(&self, ttl: Duration) -> Result<LeaseId, Error> {
        self.kv.grant(ttl).await
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<(), Error> {
        self.kv.keep_alive(lease).await
    }

    async fn revoke(&self, lease: LeaseId) -> Result<(), Error> {
        self.kv.revoke(lease).await
    }
}

#[tokio::test]
async fn a_store_that_fails_gives_503_and_no_verdict() {
    let (store, admin) = Observed::start().await;
    admin.create(SECRETS, named("bound")).await;
    let robot = robot(&admin, json!({"boundObjectRef": {"kind": "Secret", "name": "bound"}})).await;
    admin.create(BINDINGS, binding("robot", "ClusterRole", "view", "system:serviceaccount:default:robot")).await;
    let prefixes = [
        "/mechi-control/serviceaccounts/",
        "/mechi-control/secrets/",
        "/mechi-control/clusterroles.",
        "/mechi-control/clusterrolebindings.",
        "/mechi-control/rolebindings.",
    ];
    for prefix in prefixes {
        for error in [Error::Unavailable("no leader".into()), Error::Refused("denied".into()), Error::Compacted(7)] {
            *store.failure.lock().unwrap() = Some((prefix, error));
            assert_eq!(robot.get(MAPS).await.0, 503, "{prefix}");
        }
    }
    *store.failure.lock().unwrap() = Some((prefixes[0], Error::Unavailable("no leader".into())));
    let review = json!({"spec": {"token": robot.token}});
    assert_eq!(admin.post("/apis/authentication.k8s.io/v1/tokenreviews", review).await.0, 503);
    *store.failure.lock().unwrap() = None;
    assert_eq!(robot.get(MAPS).await.0, 200);
}

#[tokio::test]
async fn among_2000_bindings_a_repeated_request_reads_two_keys_and_is_never_stale() {
    let (store, admin) = Observed::start().await;
    for n in 0..2_000 {
        let name = format!("other-{n}");
        let key = format!("/mechi-control/clusterrolebindings.{RBAC}/{name}");
        store.txn(&Txn::new().put(key, binding(&name, "ClusterRole", "view", &name).to_string())).await.unwrap();
    }
    let second = Client::start_on(store.kv.clone(), Options::default()).await;
    for (name, bindings) in [("una", CLUSTER_BINDINGS), ("vic", BINDINGS)] {
        let user = user_with(&admin, name, bindings, &["list core configmaps"]).await;
        assert_eq!(user.get(MAPS).await.0, 200);
        store.keys_read.store(0, Relaxed);
        assert_eq!((user.get(MAPS).await.0, store.keys_read.load(Relaxed)), (200, 2));

        let (role, bound) = (format!("{CLUSTER_ROLES}/{name}"), format!("{bindings}/{name}"));
        for (path, patch, code) in [
            (&role, json!({"rules": [rule("list core secrets")]}), 403),
            (&role, json!({"rules": [rule("list core configmaps")]}), 200),
            (&bound, json!({"subjects": [{"kind": "Group", "name": name}]}), 403),
            (&bound, json!({"subjects": [{"kind": "User", "name": name}]}), 200),
        ] {
            assert_eq!(second.patch(path, patch.clone()).await.0, 200);
            assert_eq!(user.get(MAPS).await.0, code, "{patch}");
        }
        second.delete(&bound).await;
        assert_eq!(user.get(MAPS).await.0, 403);
    }
}

#[tokio::test]
async fn a_selected_name_counts_for_lists_and_watches_and_not_for_deletions() {
    let admin = Client::start().await;
    let user = user_with(&admin, "una", BINDINGS, &["list,watch,deletecollection core configmaps x"]).await;
    for name in ["x", "y"] {
        admin.create(MAPS, named(name)).await;
    }
    for selector in ["metadata.name=x", "metadata.name%3D%3Dx", "metadata.namespace=default,metadata.name=x"] {
        let (code, list) = user.get(&format!("{MAPS}?fieldSelector={selector}")).await;
        assert_eq!((code, list["items"].as_array().unwrap().len()), (200, 1));
        assert_eq!(list["items"][0]["metadata"]["name"], "x");
    }
    let (code, event) = user.get(&format!("{MAPS}?fieldSelector=metadata.name=x&watch=1&timeoutSeconds=1")).await;
    assert_eq!((code, &event["object"]["metadata"]["name"]), (200, &json!("x")));
    for selector in ["", "metadata.name=y", "metadata.name!=x", "metadata.name=", "metadata.name!=a%5C,metadata.name=x"]
    {
        for watch in ["0", "1"] {
            assert_eq!(user.get(&format!("{MAPS}?fieldSelector={selector}&watch={watch}")).await.0, 403, "{selector}");
        }
    }
    assert_refused(user.delete(&format!("{MAPS}?fieldSelector=metadata.name=x")).await, 403, "cannot deletecollection");
}

#[tokio::test]
async fn a_binding_in_a_namespace_applies_to_that_namespace_itself() {
    let user = user_with(&Client::start().await, "una", BINDINGS, &["get,list core namespaces"]).await;
    assert_eq!(user.get("/api/v1/namespaces/default").await.0, 200);
    assert_refused(user.get("/api/v1/namespaces/kube-system").await, 403, r#"in the namespace "kube-system""#);
    assert_refused(user.get("/api/v1/namespaces?fieldSelector=metadata.name=default").await, 403, "cluster scope");
}

#[tokio::test]
async fn an_impersonated_user_gets_the_groups_that_kubernetes_gives() {
    let admin = Client::start().await;
    let (yes, no, account) = ("system:authenticated", "system:unauthenticated", "system:serviceaccount:x:y");
    for (name, given, groups) in [
        ("jö", vec![], vec![yes]),
        ("una", vec![yes, "b"], vec![yes, "b"]),
        ("una", vec![no, "system:masters"], vec![no, "system:masters"]),
        ("system:anonymous", vec!["system:masters"], vec!["system:masters", no]),
        (account, vec![], vec!["system:serviceaccounts", "system:serviceaccounts:x", yes]),
        (account, vec!["g"], vec!["g", yes]),
        ("system:serviceaccount:x:y:z", vec![], vec![yes]),
    ] {
        let mut headers = vec![("impersonate-user", name)];
        headers.extend(given.into_iter().map(|group| ("impersonate-group", group)));
        assert_eq!(identity(&with_headers(&admin, &headers)).await, json!({"username": name, "groups": groups}));
    }
    let anonymous = as_user(&admin, "system:anonymous");
    assert_refused(anonymous.get("/api").await, 403, r#"User "system:anonymous" cannot get path "/api""#);
    assert_eq!((anonymous.post(WHO_AM_I, json!({})).await.0, anonymous.get("/version").await.0), (403, 200));
    for header in ["impersonate-group", "impersonate-uid", "impersonate-extra-a"] {
        assert_refused(with_headers(&admin, &[(header, "a")]).get("/api").await, 400, "without impersonating a user");
    }
    let many = with_headers(&admin, &[("impersonate-group", "a"); 1_001]);
    assert_refused(many.get("/api").await, 400, "1000 headers at most");
}

#[tokio::test]
async fn each_impersonated_attribute_needs_its_permission() {
    let admin = Client::start().await;
    let robot = robot(&admin, json!({})).await;
    let rules =
        ["impersonate core users,groups una", "impersonate authentication.k8s.io uids,userextras/a.io/scope una"];
    user_with(&admin, "system:serviceaccount:default:robot", CLUSTER_BINDINGS, &rules).await;
    let headers = ["impersonate-user", "impersonate-group", "impersonate-uid", "impersonate-extra-a.io%2fscope"];
    let groups = ["una", "system:authenticated"];
    assert_eq!(
        identity(&with_headers(&robot, &headers.map(|name| (name, "una")))).await,
        json!({"username": "una", "uid": "una", "groups": groups, "extra": {"a.io/scope": ["una"]}})
    );
    for (other, resource) in headers.into_iter().zip(["users", "groups", "uids", "userextras/a.io/scope"]) {
        let client = with_headers(&robot, &headers.map(|name| (name, if name == other { "vic" } else { "una" })));
        assert_refused(client.get("/api").await, 403, &format!("cannot impersonate resource {resource:?}"));
    }
    let account = as_user(&robot, "system:serviceaccount:x:una");
    assert_refused(account.get("/api").await, 403, r#""serviceaccounts" in API group "" in the namespace "x""#);
}

#[tokio::test]
async fn a_review_of_access_uses_only_the_given_groups_and_names_the_binding() {
    let admin = Client::start().await;
    let mut review = json!({"spec": {"user": "una", "nonResourceAttributes": {"verb": "get", "path": "/api"}}});
    assert_eq!(admin.create(ACCESS_REVIEWS, review.clone()).await["status"], json!({"allowed": false}));
    review["spec"]["groups"] = json!(["system:authenticated"]);
    let reason = "RBAC: allowed by ClusterRoleBinding \"system:discovery\" of ClusterRole \"system:discovery\" to \
                  Group \"system:authenticated\"";
    assert_eq!(
        admin.create(ACCESS_REVIEWS, review.clone()).await["status"],
        json!({"allowed": true, "reason": reason})
    );
    review["metadata"] = json!({"name": "a"});
    assert_refused(admin.post(ACCESS_REVIEWS, review).await, 422, "must be empty");
    for (spec, text) in [
        (json!({"resourceAttributes": {}}), "at least one of user or group"),
        (json!({"user": "una"}), "exactly one of"),
        (json!({"user": "una", "resourceAttributes": {}, "nonResourceAttributes": {}}), "in combination"),
        (json!({"groups": vec!["a"; 1_001], "resourceAttributes": {}}), "at most 1000"),
    ] {
        assert_refused(admin.post(ACCESS_REVIEWS, json!({"spec": spec})).await, 422, text);
    }
}

#[tokio::test]
async fn a_local_review_answers_only_about_its_namespace() {
    const LOCAL: &str = "/apis/authorization.k8s.io/v1/namespaces/default/localsubjectaccessreviews";
    let admin = Client::start().await;
    admin.create(BINDINGS, binding("una", "ClusterRole", "admin", "una")).await;
    let user = as_user(&admin, "una");
    let about = |namespace| {
        let attributes = json!({"verb": "get", "resource": "pods", "namespace": namespace});
        json!({"spec": {"user": "una", "resourceAttributes": attributes}})
    };
    assert_eq!(user.create(LOCAL, about("default")).await["status"]["allowed"], true);
    for namespace in ["", "kube-system"] {
        assert_refused(user.post(LOCAL, about(namespace)).await, 422, "must match metadata.namespace");
    }
    let path = json!({"spec": {"user": "una", "nonResourceAttributes": {"verb": "get", "path": "/api"}}});
    assert_refused(user.post(LOCAL, path).await, 422, "disallowed on this kind of request");
    assert_eq!(user.post(ACCESS_REVIEWS, about("default")).await.0, 403);
}
