//! The names of all functions and operators, with the types of their arguments and results.

use super::kubernetes::FORMATS;
use std::collections::HashMap;
use std::sync::LazyLock;

/// One overload of a function, in the notation of `signatures.txt`.
pub(super) struct Signature {
    /// For each argument, its allowed types with commas between them.
    pub(super) parameters: Vec<&'static str>,
    pub(super) result: &'static str,
}

static SIGNATURES: LazyLock<HashMap<String, Vec<Signature>>> = LazyLock::new(read_table);

/// Returns the overloads of a function, or an empty slice for an unknown function.
pub(super) fn overloads(function: &str) -> &'static [Signature] {
    SIGNATURES.get(function).map_or(&[], Vec::as_slice)
}

pub(super) fn is_function(name: &str) -> bool {
    SIGNATURES.contains_key(name)
}

fn read_table() -> HashMap<String, Vec<Signature>> {
    let mut table: HashMap<String, Vec<Signature>> = HashMap::new();
    for format in FORMATS {
        table.insert(format!("format.{format}"), vec![Signature { parameters: Vec::new(), result: "format" }]);
    }

    for line in include_str!("signatures.txt").lines().filter(|line| !line.starts_with('#')) {
        let Some((call, result)) = line.split_once(" : ") else { continue };
        let mut words = call.split(' ');
        let names = words.next().unwrap_or_default();
        let parameters: Vec<&str> = words.collect();

        for name in names.split(',') {
            table.entry(name.to_owned()).or_default().push(Signature { parameters: parameters.clone(), result });
        }
    }
    table
}
