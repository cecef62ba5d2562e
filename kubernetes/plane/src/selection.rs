//! The flag `--controllers`, with the same syntax as in kube-controller-manager.

use mechi_builtin::controllers::reconciler::Reconciler;

/// The name by which the scheduler can be switched off like a controller.
pub const SCHEDULER: &str = "scheduler";

#[derive(clap::Args, Clone, Debug)]
pub struct Selection {
    #[arg(long, value_name = "NAMES", default_value = "*", value_delimiter = ',', value_parser = parse_item)]
    #[arg(allow_hyphen_values = true, help = format!(
        "The controllers that run: '*' for all, NAME for one, -NAME to leave one out. The names: {}", names().join(", ")
    ))]
    controllers: Vec<String>,
}

impl Selection {
    /// The selected controllers.
    pub fn reconcilers(&self) -> Vec<Reconciler> {
        Reconciler::ALL.iter().copied().filter(|reconciler| self.has(reconciler.name())).collect()
    }

    /// Whether a controller runs. A list that contains only exclusions selects all other controllers.
    pub fn has(&self, name: &str) -> bool {
        let is_included = self.controllers.iter().any(|item| item == "*" || item == name);
        let has_only_exclusions = self.controllers.iter().all(|item| item.starts_with('-'));
        let is_excluded = self.controllers.iter().any(|item| item.strip_prefix('-') == Some(name));

        (is_included || has_only_exclusions) && !is_excluded
    }
}

fn names() -> Vec<&'static str> {
    Reconciler::ALL.iter().map(|reconciler| reconciler.name()).chain([SCHEDULER]).collect()
}

/// Parses one item of the list: `*`, `NAME` or `-NAME`.
fn parse_item(text: &str) -> Result<String, String> {
    let item = text.trim();
    let name = item.strip_prefix('-').unwrap_or(item);

    let known_names = names();
    if item != "*" && !known_names.contains(&name) {
        return Err(format!("the controllers are {}", known_names.join(", ")));
    }
    Ok(item.to_owned())
}
