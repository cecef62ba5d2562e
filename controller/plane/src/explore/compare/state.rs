//! The final objects of a run, and how they differ from those of the runs without faults.
//!
//! An object is flattened into paths and values, without what a correct program may leave different: times, uids,
//! addresses, random names, counts of writes, and the order of lists. Whatever else differs between two runs without
//! faults is noise, and is left out, too.

use super::tame;
use crate::limits::SAMPLES_MAX;
use mechi_model::json::Json;
use mechi_model::keys::ROOT;
use mechi_model::kv::KeyValue;
use mechi_model::types::time::Time;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;

/// Joins the parts of a path. A key may have dots and slashes.
const SEPARATOR: char = '\t';

/// Resources that hold only history, or follow from the clock or from other objects.
const SKIPPED_RESOURCES: [&str; 5] = [
    "_coord",
    "controllerrevisions.apps",
    "endpoints",
    "endpointslices.discovery.k8s.io",
    "leases.coordination.k8s.io",
];

/// Fields that count writes or restarts, or follow from the order of events, at any depth.
const SKIPPED_FIELDS: [&str; 9] = [
    "deployment.kubernetes.io/revision",
    "deprecated.daemonset.template.generation",
    "generation",
    "managedFields",
    "nodeName",
    "nodePort",
    "observedGeneration",
    "resourceVersion",
    "volume.kubernetes.io/selected-node",
];

/// The sorted values at each path. A list gives a path several.
type Fields = BTreeMap<String, Vec<String>>;

/// All objects, each with its name as in a fault. Several can share a generated name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct State(Vec<(String, Fields)>);

impl State {
    /// `items` are the keys below [`ROOT`].
    pub(super) fn of(items: &[KeyValue]) -> Self {
        let parse = |item: &KeyValue| {
            let resource = std::str::from_utf8(&item.key).ok()?.strip_prefix(ROOT)?.split('/').next()?.to_owned();
            let is_compared = !SKIPPED_RESOURCES.contains(&&*resource);
            Some((resource, serde_json::from_slice::<Value>(&item.value).ok().filter(|_| is_compared)?))
        };
        let objects: Vec<(String, Value)> = items.iter().filter_map(parse).collect();
        let mut names = Names::default();
        objects.iter().for_each(|(_, object)| names.learn(object));
        let compared = objects.into_iter().filter_map(|(resource, mut object)| {
            let name = format!("{resource}/{}/{}", names.stable(object.namespace()), names.stable(object.name()));
            let mut fields = Fields::new();
            names.flatten("", reduce(&resource, &mut object)?, &mut fields);
            fields.values_mut().for_each(|values| values.sort());
            Some((name, fields))
        });
        let mut state: Vec<_> = compared.collect();
        state.sort();
        Self(state)
    }
}

/// Removes what only describes the way to this state; `None` if that is the whole object.
fn reduce<'a>(resource: &str, object: &'a mut Value) -> Option<&'a Value> {
    match resource {
        "replicasets" if object.int("spec.replicas") == 0 && object.has("metadata.ownerReferences") => return None,
        "nodes" => object.set("status", Value::Null),
        "customresourcedefinitions.apiextensions.k8s.io" => object.set("spec.versions", Value::Null),
        "pods" => {
            let (phase, ready) = (object.at("status.phase"), &object.condition("Ready")["status"]);
            object["status"] = serde_json::json!({"phase": phase, "ready": ready});
        }
        "secrets" => {
            for value in object["data"].as_object_mut().into_iter().flat_map(|data| data.values_mut()) {
                let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(value.as_str());
                *value = format!("{HIDDEN}{hash:x}").into();
            }
            // kubectl and Helm keep copies of the data there.
            object.set("metadata.annotations", Value::Null);
        }
        _ if object.at("metadata.labels").get("kubernetes.io/bootstrapping").is_some() => return Some(&Value::Null),
        _ => {}
    }
    Some(object)
}

/// Begins the hash that stands for a Secret's value. No report shows it.
const HIDDEN: &str = "(hidden)";

/// What stands for each uid and each generated name.
#[derive(Default)]
struct Names(HashMap<String, String>);

impl Names {
    fn learn(&mut self, object: &Value) {
        let prefix = object.text("metadata.generateName");
        // The pods of a StatefulSet have a prefix, too, but end with their number.
        if !prefix.is_empty() && object.name().strip_prefix(prefix).is_none_or(|rest| rest.len() >= 5) {
            self.0.insert(object.name().to_owned(), format!("{prefix}*"));
        }
        let name = self.0.get(object.name()).map_or(object.name(), String::as_str);
        self.0.insert(object.text("metadata.uid").to_owned(), format!("(uid of {name})"));
        self.0.remove("");
    }

    fn stable(&self, text: &str) -> String {
        if text.parse::<Time>().is_ok() {
            return "(a time)".to_owned();
        }
        if text.parse::<IpAddr>().is_ok() {
            return "(an address)".to_owned();
        }
        if let Some(whole) = self.0.get(text) {
            return whole.clone();
        }
        let ends_word = |letter: char| !letter.is_ascii_alphanumeric() && letter != '-';
        let mut stable = String::new();
        for part in text.split_inclusive(ends_word) {
            let word = part.trim_end_matches(ends_word);
            stable.extend([self.0.get(word).map_or(word, String::as_str), &part[word.len()..]]);
        }
        stable
    }

    fn flatten(&self, path: &str, value: &Value, fields: &mut Fields) {
        let below = |part: &str| if path.is_empty() { part.to_owned() } else { format!("{path}{SEPARATOR}{part}") };
        match value {
            Value::Null => {}
            Value::Object(map) => {
                let is_data = matches!(path, "data" | "binaryData");
                let is_skipped =
                    |key| SKIPPED_FIELDS.contains(&key) || (key == "message" && path.starts_with("status"));
                for (key, value) in map.iter().filter(|(key, _)| is_data || !is_skipped(key.as_str())) {
                    self.flatten(&below(&self.stable(key)), value, fields);
                }
            }
            Value::Array(items) => {
                for item in items {
                    let condition = item["type"].as_str().filter(|_| path.ends_with("conditions"));
                    self.flatten(&condition.map_or(path.to_owned(), below), item, fields);
                }
            }
            Value::String(text) => fields.entry(path.to_owned()).or_default().push(self.stable(text)),
            other => fields.entry(path.to_owned()).or_default().push(other.to_string()),
        }
    }
}

/// One way in which a run's objects differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Difference {
    Count { object: String, expected: usize, found: usize },
    Field { object: String, path: String, expected: Vec<String>, found: Vec<String> },
}

impl Difference {
    /// The object, or the object and the path, as `--ignore` names them.
    pub(super) fn place(&self) -> String {
        match self {
            Self::Count { object, .. } => object.clone(),
            Self::Field { object, path, .. } => format!("{object} {}", path.replace(SEPARATOR, ".")),
        }
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = tame(&self.place());
        let shown = |values: &[String]| match values {
            [] => "absent".to_owned(),
            [first, ..] if first.starts_with(HIDDEN) => HIDDEN.to_owned(),
            _ => tame(&values.iter().map(|value| format!("{value:?}")).collect::<Vec<_>>().join(", ")),
        };
        match self {
            Self::Count { expected: 1, found: 0, .. } => write!(f, "missing: {place}"),
            Self::Count { expected: 0, found: 1, .. } => write!(f, "left over: {place}"),
            Self::Count { expected, found, .. } => {
                let word = if found < expected { "missing" } else { "left over" };
                write!(f, "{word}: {place} ({found} instead of {expected})")
            }
            Self::Field { expected, found, .. } => {
                write!(f, "different: {place} is {} instead of {}", shown(found), shown(expected))
            }
        }
    }
}

/// The final states of the runs without faults.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Expected {
    samples: Vec<State>,
    /// The patterns of `--ignore`.
    ignored: Vec<String>,
}

/// The objects of one name: their number, and all their fields.
type Group = (usize, Fields);

impl Expected {
    pub(super) fn ignoring(ignored: Vec<String>) -> Self {
        Self { samples: Vec::new(), ignored }
    }

    pub(super) fn learn(&mut self, state: &State) {
        if self.samples.len() < SAMPLES_MAX && !self.samples.contains(state) {
            self.samples.push(state.clone());
        }
    }

    pub(super) fn is_known(&self) -> bool {
        !self.samples.is_empty()
    }

    /// The patterns of `--ignore` that name no object of a sample.
    pub(super) fn unused_patterns(&self) -> impl Iterator<Item = &String> {
        let names = || self.samples.iter().flat_map(|sample| &sample.0).map(|(name, _)| name);
        self.ignored.iter().filter(move |it| !names().any(|name| matches(it.split(' ').next().unwrap_or(it), name)))
    }

    /// Missing and left-over objects come first.
    pub(super) fn compare(&self, state: &State) -> Vec<Difference> {
        let name_of = self.naming();
        let (samples, found): (Vec<_>, _) =
            (self.samples.iter().map(|sample| grouped(sample, &name_of)).collect(), grouped(state, &name_of));
        let (absent, mut differences) = (Group::default(), Vec::new());
        for object in samples.iter().chain([&found]).flat_map(BTreeMap::keys).collect::<BTreeSet<_>>() {
            let known: Vec<&Group> = samples.iter().map(|sample| sample.get(object).unwrap_or(&absent)).collect();
            let (count, fields) = found.get(object).unwrap_or(&absent);
            match known.first().map(|first| first.0).filter(|first| known.iter().all(|other| other.0 == *first)) {
                Some(expected) if expected != *count => {
                    differences.push(Difference::Count { object: object.clone(), expected, found: *count });
                }
                Some(_) => differences.extend(compare_fields(object, &known, fields)),
                None => {}
            }
        }
        differences.retain(|difference| !self.is_ignored(&difference.place()));
        differences.sort_by_key(|difference| matches!(difference, Difference::Field { .. }));
        differences
    }

    /// Objects whose names differ between the samples, as by a hash or a time, are grouped under their resource.
    fn naming(&self) -> impl Fn(&str) -> String {
        let resource = |name: &str| name.split('/').next().unwrap_or_default().to_owned();
        let names: Vec<BTreeSet<&str>> =
            self.samples.iter().map(|sample| sample.0.iter().map(|(name, _)| &**name).collect()).collect();
        let (common, others): (BTreeSet<&str>, BTreeSet<&str>) =
            names.iter().flatten().partition(|name| names.iter().all(|sample| sample.contains(**name)));
        let varying: BTreeSet<String> = others.into_iter().map(resource).collect();
        move |name| match varying.contains(&resource(name)) && !common.contains(name) {
            true => format!("{}/*/*", resource(name)),
            false => name.to_owned(),
        }
    }

    fn is_ignored(&self, place: &str) -> bool {
        let object = place.split(' ').next().unwrap_or_default();
        let covers = |pattern: &String| matches(pattern, place) || matches(&format!("{pattern}.*"), place);
        self.ignored
            .iter()
            .any(|pattern| if pattern.contains(' ') { covers(pattern) } else { matches(pattern, object) })
    }
}

fn grouped(state: &State, name_of: &impl Fn(&str) -> String) -> BTreeMap<String, Group> {
    let mut groups = BTreeMap::<String, Group>::new();
    for (name, fields) in &state.0 {
        let (count, all) = groups.entry(name_of(name)).or_default();
        *count += 1;
        for (path, values) in fields {
            let all = all.entry(path.clone()).or_default();
            all.extend(values.iter().cloned());
            all.sort();
        }
    }
    groups
}

/// A value that varies between the samples must still be there. Beside a key that varies, any key may be.
fn compare_fields(object: &str, known: &[&Group], found: &Fields) -> Vec<Difference> {
    let parent = |path: &str| path.rsplit_once(SEPARATOR).map_or("", |(parent, _)| parent).to_owned();
    let paths: BTreeSet<&String> = known.iter().flat_map(|(_, fields)| fields.keys()).collect();
    let is_in_all = |path: &str| known.iter().all(|(_, fields)| fields.contains_key(path));
    let loose: BTreeSet<String> = paths.iter().filter(|path| !is_in_all(path)).map(|path| parent(path)).collect();
    let differs = |path: &&String| match (known[0].1.get(*path), found.get(*path)) {
        (_, Some(_)) if !paths.contains(*path) => !loose.contains(&parent(path)),
        (_, None) => is_in_all(path),
        (first, values) => first != values && known.iter().all(|(_, fields)| fields.get(*path) == first),
    };
    let at = |fields: &Fields, path: &str| fields.get(path).cloned().unwrap_or_default();
    let all: BTreeSet<&String> = paths.iter().copied().chain(found.keys()).collect();
    let difference = |path: &String| {
        let (expected, found) = (at(&known[0].1, path), at(found, path));
        Difference::Field { object: object.to_owned(), path: path.clone(), expected, found }
    };
    all.into_iter().filter(differs).map(difference).collect()
}

/// Whether a pattern matches a whole text. `*` stands for any characters.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let between = text.strip_prefix(first).and_then(|text| text.strip_suffix(last));
    between.and_then(|text| middle.split('*').try_fold(text, |text, part| Some(text.split_once(part)?.1))).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn state(objects: &[(&str, &str, Value)]) -> State {
        let item = |(resource, name, object): &(&str, &str, Value)| {
            let mut object = object.clone();
            object.set("metadata.name", *name);
            object.set("metadata.namespace", "n");
            let (key, value) = (format!("{ROOT}{resource}/n/{name}").into(), object.to_string().into());
            KeyValue { key, value, created: 1, modified: 1, version: 1, lease: 0 }
        };
        State::of(&objects.iter().map(item).collect::<Vec<_>>())
    }

    fn told(samples: &[State], ignored: &[&str], found: &State) -> Vec<String> {
        let mut expected = Expected::ignoring(ignored.iter().map(|pattern| (*pattern).to_owned()).collect());
        samples.iter().for_each(|sample| expected.learn(sample));
        expected.compare(found).iter().map(ToString::to_string).collect()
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
        assert_eq!(lacking[0], "missing: configmaps/*/*");
        assert!(lacking.len() == 2 && lacking[1].contains("data.token is absent"), "{lacking:?}");
    }

    #[test]
    fn a_changed_secret_is_named_without_its_values() {
        let run = |value: &str| state(&[("secrets", "s", json!({"data": {"k": value}}))]);
        let told = told(&[run("b2xk")], &[], &run("bmV3"));
        assert_eq!(told, ["different: secrets/n/s data.k is (hidden) instead of (hidden)"]);
        assert!(!json!(run("b2xk")).to_string().contains("b2xk"));
    }
}
