//! Decides whether RBAC rules allow a request, and whether they cover everything that another set of rules allows.
//!
//! A rule has lists of groups, resources, names and verbs, or of paths and verbs. It grants every combination of one
//! [`Part`] from each list. A request is one such combination.

use crate::call::Query;
use crate::limits::{MISSING_PERMISSIONS_MAX, RULE_COMPARISONS_MAX};
use mechi_model::json::Json;
use mechi_model::rules::status::{Result, Status};
use serde_json::Value;
use std::collections::BTreeMap;

/// The permission that a request needs: a verb on a non-resource URL if `path` is set, and otherwise on a resource.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(crate) struct Access<'a> {
    pub(crate) verb: &'a str,
    pub(crate) group: &'a str,
    pub(crate) resource: &'a str,
    pub(crate) subresource: &'a str,
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    pub(crate) path: Option<&'a str>,
    /// The `spec.nodeName` to which the field selector restricts a collection request; empty if it is unrestricted.
    pub(crate) node: &'a str,
}

impl<'a> Access<'a> {
    /// Completes an access that was parsed from a request's path, and returns the access that must be authorized.
    pub(crate) fn needed(self, path: &'a str, query: &'a Query) -> Self {
        match self {
            Self { resource: "", .. } => Self { path: Some(path), ..self },
            Self { verb: "list" | "watch", name: "", .. } => Self {
                name: selected_value(query, "metadata.name"),
                node: selected_value(query, "spec.nodeName"),
                ..self
            },
            Self { verb: "deletecollection", .. } => Self { node: selected_value(query, "spec.nodeName"), ..self },
            // A namespace counts as being in itself, so its own bindings apply to it.
            Self { group: "", resource: "namespaces", namespace: "", name, .. } => Self { namespace: name, ..self },
            _ => self,
        }
    }

    /// The resource as a rule names it: `pods`, or `pods/status`.
    pub(super) fn full_resource(&self) -> String {
        if self.subresource.is_empty() { self.resource.to_owned() } else { [self.resource, self.subresource].join("/") }
    }

    pub(super) fn is_allowed_by(&self, rules: &[Value]) -> bool {
        let resource = self.full_resource();
        let parts: &[Part<'_>] = match self.path {
            Some(path) => &[Part::Verb(self.verb), Part::Path(path)],
            None => &[
                Part::Verb(self.verb),
                Part::Group(self.group),
                Part::Resource(&resource),
                Part::Name(Some(self.name)),
            ],
        };
        rules.iter().any(|rule| parts.iter().all(|part| part.is_in(rule)))
    }
}

/// Returns the value that the field selector requires `field` to equal, or an empty string if it requires none.
fn selected_value<'a>(query: &'a Query, field: &str) -> &'a str {
    let selector = query.get("fieldSelector");

    // The split below does not understand escapes, and could mistake the text after an escaped comma for a term.
    if selector.contains('\\') {
        return "";
    }

    // If several terms name the field, any of their values will do, because an object has to match all terms; `min`
    // just picks one. No object's name contains `/` or `%`, so such a value counts as no restriction.
    selector
        .split(',')
        .filter_map(|term| term.strip_prefix(field)?.strip_prefix('='))
        .map(|value| value.strip_prefix('=').unwrap_or(value))
        .min()
        .filter(|value| !value.contains(['/', '%']))
        .unwrap_or_default()
}

/// A part of a permission. A rule allows a permission if it covers every part of the permission.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part<'a> {
    Group(&'a str),
    Resource(&'a str),
    /// `None` stands for all names.
    Name(Option<&'a str>),
    Path(&'a str),
    Verb(&'a str),
}

impl Part<'_> {
    /// Returns the rule's list for this kind of part, such as `verbs` for a verb.
    fn list(self, rule: &Value) -> &[Value] {
        rule.items(match self {
            Self::Group(_) => "apiGroups",
            Self::Resource(_) => "resources",
            Self::Name(_) => "resourceNames",
            Self::Path(_) => "nonResourceURLs",
            Self::Verb(_) => "verbs",
        })
    }

    fn is_in(self, rule: &Value) -> bool {
        let list = self.list(rule);

        // A rule without names holds for all names.
        if list.is_empty() {
            return matches!(self, Self::Name(_));
        }
        list.iter().filter_map(Value::as_str).any(|listed| self.is_covered_by(listed))
    }

    /// Whether an entry of a rule's list, which may have a wildcard, stands for this part.
    fn is_covered_by(self, listed: &str) -> bool {
        match self {
            Self::Name(name) => name == Some(listed),
            Self::Group(text) | Self::Verb(text) => listed == "*" || listed == text,
            Self::Resource(resource) => {
                // `*/status` stands for that subresource of every resource.
                let covers_subresource = match resource.split_once('/') {
                    Some((_, subresource)) => listed.strip_prefix("*/") == Some(subresource),
                    None => false,
                };
                listed == "*" || listed == resource || covers_subresource
            }
            Self::Path(path) => {
                let covers_prefix = listed.ends_with('*') && path.starts_with(listed.trim_end_matches('*'));
                listed == path || covers_prefix
            }
        }
    }
}

/// Describes the permissions of `wanted` that `held` lacks, in sorted lines.
///
/// # Errors
///
/// Fails if that takes more than [`RULE_COMPARISONS_MAX`] comparisons.
pub(super) fn missing(held: &[Value], wanted: &[Value]) -> Result<Vec<String>> {
    let held: Vec<&Value> = held.iter().collect();

    let mut search = Search::default();
    for rule in wanted {
        let groups = parts(rule, "apiGroups", Part::Group);
        let resources = parts(rule, "resources", Part::Resource);
        let paths = parts(rule, "nonResourceURLs", Part::Path);
        let verbs = parts(rule, "verbs", Part::Verb);
        let mut names = parts(rule, "resourceNames", |name| Part::Name(Some(name)));
        if names.is_empty() {
            names.push(Part::Name(None));
        }

        search.visit(&held, &[&groups, &resources, &names, &verbs])?;
        search.visit(&held, &[&paths, &verbs])?;
    }
    Ok(describe_all(&search.missing))
}

fn parts<'a>(rule: &'a Value, field: &str, to_part: impl Fn(&'a str) -> Part<'a>) -> Vec<Part<'a>> {
    rule.texts(field).into_iter().map(to_part).collect()
}

/// A search through all combinations of a rule's parts. Their number is the product of the lists' lengths, so even a
/// small rule can be expensive, and the work must be bounded.
#[derive(Default)]
struct Search<'a> {
    chosen: Vec<Part<'a>>,
    missing: Vec<Vec<Part<'a>>>,
    comparisons: usize,
}

impl<'a> Search<'a> {
    /// Visits every combination of one part from each list, and records the combinations that no held rule covers.
    ///
    /// `held` contains only the rules that cover all parts chosen so far.
    fn visit(&mut self, held: &[&Value], lists: &[&[Part<'a>]]) -> Result<()> {
        let Some((list, later_lists)) = lists.split_first() else {
            if held.is_empty() {
                self.missing.push(self.chosen.clone());
            }
            return Ok(());
        };

        for part in *list {
            if self.missing.len() == MISSING_PERMISSIONS_MAX {
                break;
            }
            self.count_comparisons(*part, held)?;

            let still_held: Vec<&Value> = held.iter().copied().filter(|rule| part.is_in(rule)).collect();
            self.chosen.push(*part);
            self.visit(&still_held, later_lists)?;
            self.chosen.pop();
        }
        Ok(())
    }

    /// Counts the work of looking for a part in rules, and fails at the bound.
    fn count_comparisons(&mut self, part: Part<'_>, rules: &[&Value]) -> Result<()> {
        self.comparisons += 1 + rules.iter().map(|rule| 1 + part.list(rule).len()).sum::<usize>();
        if self.comparisons > RULE_COMPARISONS_MAX {
            let limit = format!("more than {RULE_COMPARISONS_MAX} comparisons with the user's own");
            return Err(Status::too_large(format!("the role's rules need {limit}: split the role")));
        }
        Ok(())
    }
}

/// Describes permissions in sorted lines. All verbs for a resource share one line; each verb for a path gets its own.
fn describe_all(permissions: &[Vec<Part<'_>>]) -> Vec<String> {
    let mut lines = Vec::new();
    let mut verbs_by_target = BTreeMap::<_, Vec<&str>>::new();
    for permission in permissions {
        match &permission[..] {
            [path @ Part::Path(_), Part::Verb(verb)] => lines.push(describe(&[*path], &[verb])),
            [target @ .., Part::Verb(verb)] => verbs_by_target.entry(target).or_default().push(verb),
            _ => unreachable!("the last list has the verbs"),
        }
    }

    for (target, verbs) in &verbs_by_target {
        lines.push(describe(target, verbs));
    }
    lines.sort();
    lines
}

fn describe(target: &[Part<'_>], verbs: &[&str]) -> String {
    let field = |part: &Part<'_>| match part {
        Part::Group(group) => format!("APIGroups:[{group:?}], "),
        Part::Resource(resource) => format!("Resources:[{resource:?}], "),
        Part::Name(Some(name)) => format!("ResourceNames:[{name:?}], "),
        Part::Path(path) => format!("NonResourceURLs:[{path:?}], "),
        Part::Name(None) | Part::Verb(_) => String::new(),
    };

    let fields: String = target.iter().map(field).collect();
    format!("{{{fields}Verbs:{}}}", quoted(verbs))
}

/// Formats a list of strings as Go prints it.
pub(super) fn quoted(texts: &[impl AsRef<str>]) -> String {
    let items: Vec<String> = texts.iter().map(|text| format!("{:?}", text.as_ref())).collect();
    format!("[{}]", items.join(" "))
}
