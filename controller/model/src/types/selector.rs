//! Label selectors.

use super::object::object;
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// Labels by name.
pub type Labels = BTreeMap<String, String>;

// The brackets after a struct's name list the fields that Kubernetes defines, but that the struct keeps unparsed.
object! {
    /// Matches labels that meet all of `matchLabels` and `matchExpressions`.
    ///
    /// # Examples
    ///
    /// ```
    /// # use mechi_model as mechi_controller;
    /// use mechi_controller::types::selector::{LabelSelector, Labels};
    ///
    /// let selector: LabelSelector = serde_json::from_str(r#"{"matchLabels": {"app": "web"}}"#)?;
    /// assert!(selector.matches(&Labels::from([("app".into(), "web".into())])));
    /// assert!(!selector.matches(&Labels::new()));
    /// # anyhow::Ok(())
    /// ```
    LabelSelector [] {
        /// Labels with their required values.
        match_labels: Labels = "matchLabels",
        /// Further requirements.
        match_expressions: Vec<Requirement> = "matchExpressions",
    }

    /// A requirement on a label.
    Requirement [] {
        /// The label.
        key: String = "key",
        /// In, NotIn, Exists or DoesNotExist; for nodes also Gt and Lt.
        operator: String = "operator",
        /// The values that the operator compares with.
        values: Vec<String> = "values",
    }
}

impl LabelSelector {
    /// Whether it has no requirements, and so matches everything.
    pub fn is_empty(&self) -> bool {
        self.match_labels.is_empty() && self.match_expressions.is_empty()
    }

    /// A label that every matching object has.
    #[doc(hidden)]
    pub fn required_label(&self) -> Option<(&str, &str)> {
        self.match_labels.iter().next().map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// Whether the labels match. An unknown operator matches nothing.
    pub fn matches(&self, labels: &Labels) -> bool {
        self.match_labels.iter().all(|(key, value)| labels.get(key) == Some(value))
            && self.match_expressions.iter().all(|requirement| requirement.matches(labels))
    }
}

impl Requirement {
    /// Whether the labels meet the requirement.
    pub fn matches(&self, labels: &Labels) -> bool {
        let value = labels.get(&self.key);
        match self.operator.as_str() {
            "In" => value.is_some_and(|value| self.values.contains(value)),
            "NotIn" => value.is_none_or(|value| !self.values.contains(value)),
            "Exists" => value.is_some(),
            "DoesNotExist" => value.is_none(),
            "Gt" => self.compare_to_bound(value) == Some(Ordering::Greater),
            "Lt" => self.compare_to_bound(value) == Some(Ordering::Less),
            _ => false,
        }
    }

    /// Compares a label's value with the requirement's first value; `None` unless both are integers.
    fn compare_to_bound(&self, value: Option<&String>) -> Option<Ordering> {
        let value: i64 = value?.parse().ok()?;
        let bound: i64 = self.values.first()?.parse().ok()?;
        Some(value.cmp(&bound))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requirements_match_as_in_kubernetes() {
        let labels: Labels =
            [("app", "web"), ("tier", "2")].map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let holds = |key: &str, operator: &str, values: &[&str]| {
            let values = values.iter().map(|&value| value.to_owned()).collect();
            let requirement =
                Requirement { key: key.to_owned(), operator: operator.to_owned(), values, ..Default::default() };
            LabelSelector { match_expressions: vec![requirement], ..Default::default() }.matches(&labels)
        };
        assert!(holds("app", "In", &["db", "web"]) && !holds("app", "In", &["db"]) && !holds("zone", "In", &["web"]));
        assert!(holds("app", "NotIn", &["db"]) && !holds("app", "NotIn", &["web"]) && holds("zone", "NotIn", &["web"]));
        assert!(holds("app", "Exists", &[]) && !holds("zone", "Exists", &[]));
        assert!(holds("zone", "DoesNotExist", &[]) && !holds("app", "DoesNotExist", &[]));
        assert!(holds("tier", "Gt", &["1"]) && !holds("tier", "Gt", &["2"]) && holds("tier", "Lt", &["3"]));
        assert!(!holds("app", "Gt", &["1"]) && !holds("app", "Like", &["web"]));
        assert!(LabelSelector::default().matches(&labels));
    }
}
