//! The flags that describe simulated nodes.

use mechi_builtin::simulated_nodes::script::FullScript;
use mechi_builtin::simulated_nodes::{Fleet, NodeTemplate};
use mechi_model::types::quantity::Quantity;
use mechi_model::types::selector::Labels;

#[derive(clap::Args, Clone, Debug)]
pub struct NodeShape {
    /// CPU capacity of each node
    #[arg(long, default_value = "32", value_parser = parse_capacity)]
    cpu: Quantity,
    /// Memory capacity of each node
    #[arg(long, default_value = "256Gi", value_parser = parse_capacity)]
    memory: Quantity,
    /// Pod capacity of each node
    #[arg(long, default_value = "110", value_parser = parse_capacity)]
    pods: Quantity,
    /// Stages of pods: start=100ms,ready=100ms,stop=100ms,fail=5s@10%,crash=1m@1%,exit=1,succeed=1s; a pod's annotation
    /// mechi.dev/script overrides parts of it
    #[arg(long, default_value_t)]
    pub script: FullScript,
    /// Labels of each simulated node, in addition to those of a kubelet
    #[arg(long, value_name = "NAME=VALUE,...", value_parser = crate::nodes::labels)]
    node_labels: Option<Labels>,
}

impl NodeShape {
    /// Creates a fleet of nodes with these names, all of this shape.
    pub fn fleet(&self, names: impl IntoIterator<Item = String>) -> Fleet {
        let amounts = [("cpu", &self.cpu), ("memory", &self.memory), ("pods", &self.pods)];
        let capacity = amounts.map(|(name, amount)| (name.to_owned(), amount.clone())).into();
        let labels = self.node_labels.clone().unwrap_or_default();

        let template = NodeTemplate { capacity, labels, ..NodeTemplate::default() };
        Fleet::new(template, names).with_script(self.script)
    }
}

fn parse_capacity(text: &str) -> Result<Quantity, String> {
    let quantity = text.parse::<Quantity>().map_err(|error| error.to_string())?;
    if quantity.is_negative() { Err("it is negative".to_owned()) } else { Ok(quantity) }
}
