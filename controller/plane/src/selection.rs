//! The flag `--controllers`, in the form of kube-controller-manager's.

use mechi_reconcile::control::reconciler::Reconciler;

/// The scheduler can be switched off like a controller.
pub const SCHEDULER: &str = "scheduler";

#[derive(clap::Args, Clone, Debug)]
pub struct Selection {
    #[arg(long, value_name = "NAMES", default_value = "*", value_delimiter = ',', value_parser = item)]
    #[arg(allow_hyphen_values = true, help = format!(
        "The controllers that run: '*' for all, NAME for one, -NAME to leave one out. The names: {}", names().join(", ")
    ))]
    controllers: Vec<String>,
}

fn names() -> Vec<&'static str> {
    Reconciler::ALL.iter().map(|one| one.name()).chain([SCHEDULER]).collect()
}

fn item(text: &str) -> Result<String, String> {
    let (text, names) = (text.trim(), names());
    match text == "*" || names.contains(&text.strip_prefix('-').unwrap_or(text)) {
        true => Ok(text.to_owned()),
        false => Err(format!("the controllers are {}", names.join(", "))),
    }
}

impl Selection {
    /// Whether a controller runs. A list that only leaves some out selects all others.
    pub fn has(&self, name: &str) -> bool {
        let items = || self.controllers.iter();
        let is_chosen = items().any(|item| item == "*" || item == name) || items().all(|item| item.starts_with('-'));
        is_chosen && !items().any(|item| item.strip_prefix('-') == Some(name))
    }
}
