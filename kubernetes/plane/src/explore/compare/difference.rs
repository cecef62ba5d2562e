//! One way in which a run's objects differ, and the patterns of `--ignore` that cover it.

use super::relations::Relation;
use super::state::{HIDDEN, SEPARATOR};
use crate::explore::text::printable;
use std::fmt;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Difference {
    Count {
        object: String,
        expected: usize,
        found: usize,
    },
    Field {
        object: String,
        path: String,
        expected: Vec<String>,
        found: Vec<String>,
    },
    /// Two random values no longer belong together. It holds neither, since they may be secret.
    Unrelated {
        derived: Place,
        source: Place,
        relation: Relation,
    },
    /// The objects look right, but keep changing.
    Unsettled,
}

/// A field of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(super) object: String,
    pub(super) path: String,
}

impl Place {
    pub(super) fn name(&self) -> String {
        place_of_field(&self.object, &self.path)
    }
}

impl Difference {
    /// The object, or the object and the path, as `--ignore` names them.
    pub(crate) fn place(&self) -> String {
        match self {
            Self::Count { object, .. } => object.clone(),
            Self::Field { object, path, .. } => place_of_field(object, path),
            Self::Unrelated { derived, .. } => derived.name(),
            Self::Unsettled => "(unsettled)".to_owned(),
        }
    }

    /// Whether a correct operator may cause the difference on purpose.
    pub(crate) fn is_debatable(&self) -> bool {
        match self {
            Self::Count { .. } => false,
            Self::Field { path, .. } => is_status_message(path),
            Self::Unrelated { derived, source, .. } => {
                is_status_message(&derived.path) || is_status_message(&source.path)
            }
            Self::Unsettled => true,
        }
    }
}

/// A status message may legitimately depend on how the state was reached.
fn is_status_message(path: &str) -> bool {
    let mut parts = path.split(SEPARATOR);
    parts.next() == Some("status") && parts.next_back() == Some("message")
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = printable(&self.place());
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
            Self::Unrelated { source, relation, .. } => {
                let words = if *relation == Relation::Hash { "a hash of" } else { "equal to" };
                write!(f, "mismatched: {place} is not {words} {}", printable(&source.name()))
            }
            Self::Unsettled => f.write_str("unsettled: the objects do not stop changing"),
        }
    }
}

fn shown(values: &[String]) -> String {
    match values {
        [] => "absent".to_owned(),
        _ if values.iter().any(|value| value.starts_with(HIDDEN)) => HIDDEN.to_owned(),
        _ => printable(&values.iter().map(|value| format!("{value:?}")).collect::<Vec<_>>().join(", ")),
    }
}

/// Returns a text that is equal for runs that differ at the same places.
pub(crate) fn places(differences: &[Difference]) -> String {
    differences.iter().map(Difference::place).collect::<Vec<_>>().join("\n")
}

pub(super) fn place_of_field(object: &str, path: &str) -> String {
    format!("{object} {}", path.replace(SEPARATOR, "."))
}

/// Whether a pattern of `--ignore` covers a place: by its object, by its field, or by a field above it.
pub(super) fn covers(pattern: &str, place: &str) -> bool {
    if pattern.contains(' ') {
        matches_glob(pattern, place) || matches_glob(&format!("{pattern}.*"), place)
    } else {
        matches_glob(pattern, object_of(place))
    }
}

/// The part of a place or a pattern that names the object.
pub(super) fn object_of(place: &str) -> &str {
    place.split(' ').next().unwrap_or_default()
}

/// Whether a pattern matches a whole text. `*` stands for any characters.
fn matches_glob(pattern: &str, text: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    let Some(mut between) = text.strip_prefix(first).and_then(|text| text.strip_suffix(last)) else { return false };

    for part in middle.split('*') {
        let Some((_, behind)) = between.split_once(part) else { return false };
        between = behind;
    }
    true
}
