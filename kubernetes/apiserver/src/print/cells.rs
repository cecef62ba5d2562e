//! The cells of a row, and the formats that the columns of several kinds share.

use crate::selector;
use mechi_model::json::Json;
use serde_json::Value;

/// How many items of a list a cell shows before it ends with `+ N more...`.
const SHOWN_ITEMS: usize = 3;

/// A suffix on a column's title, which marks the column as shown only with `-o wide`. Clients never see the suffix.
pub(super) const WIDE: &str = "\u{0}";

/// The title and the value of each column.
pub(super) type Cells = Vec<(&'static str, Value)>;

/// Builds `Cells` from `(title, value)` pairs. Writing `wide(title, value)` appends `WIDE` to the title.
macro_rules! cells {
    (@title wide $title:literal) => { concat!($title, "\u{0}") };
    (@title $title:literal) => { $title };
    ($($($wide:ident)? ($title:literal, $value:expr)),* $(,)?) => {
        vec![$((cells!(@title $($wide)? $title), Value::from($value))),*]
    };
}
pub(super) use cells;

/// The kind-specific cells of a row with the usual layout: Name, the cells in `before`, Age, the cells in `after`.
#[derive(Default)]
pub(super) struct AroundAge {
    pub(super) before: Cells,
    pub(super) after: Cells,
}

impl AroundAge {
    pub(super) fn before(before: Cells) -> Self {
        Self { before, after: Cells::new() }
    }
}

/// Returns a text, or the fallback if it is empty.
pub(super) fn nonempty_or<'a>(text: &'a str, fallback: &'a str) -> &'a str {
    if text.is_empty() { fallback } else { text }
}

/// Joins texts with commas. Without any text, it returns `<none>`.
pub(super) fn joined(parts: impl IntoIterator<Item = impl Into<String>>) -> String {
    let parts: Vec<String> = parts.into_iter().map(Into::into).collect();
    nonempty_or(&parts.join(","), "<none>").to_owned()
}

/// Joins the first [`SHOWN_ITEMS`] of `count` items, and summarizes the rest as `+ N more...`.
pub(super) fn abridged(items: impl Iterator<Item = String>, count: usize, if_none: &str) -> String {
    let text = items.take(SHOWN_ITEMS).collect::<Vec<_>>().join(",");
    match count.saturating_sub(SHOWN_ITEMS) {
        0 => nonempty_or(&text, if_none).to_owned(),
        more => format!("{text} + {more} more..."),
    }
}

/// Formats a selector, or a map of labels.
pub(super) fn selector_or_none(labels: &Value) -> String {
    nonempty_or(&selector::shown(labels), "<none>").to_owned()
}

/// Returns the wide cells of a workload, which describe its pods.
pub(super) fn template(workload: &Value) -> Cells {
    let containers = workload.items("spec.template.spec.containers");
    cells![
        wide("Containers", joined(containers.iter().map(|container| container.text("name")))),
        wide("Images", joined(containers.iter().map(|container| container.text("image")))),
        wide("Selector", selector::shown(workload.at("spec.selector")))
    ]
}

/// Returns `name.group`, or just `name` for the core group.
pub(super) fn with_group(name: &str, group: &str) -> String {
    if group.is_empty() { name.to_owned() } else { format!("{name}.{group}") }
}
