//! A request for a resource, after its path was parsed and its user authorized.

use super::auth::User;
use crate::limits::WARNINGS_MAX;
use mechi_model::rules::resources::Resource;
use mechi_model::rules::status::{Result, Status};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

/// What a request asks of one resource, and who asks.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) resource: Arc<Resource>,
    /// Empty for a request across all namespaces, and for a cluster-scoped resource.
    pub(crate) namespace: String,
    /// Empty for the collection.
    pub(crate) name: String,
    pub(crate) subresource: String,
    pub(crate) user: User,
    pub(crate) query: Query,
    /// The header `User-Agent`.
    pub(crate) agent: String,
    /// A message for each field that occurs more than once in the request body.
    pub(crate) duplicates: Vec<String>,
    /// The warnings for the headers of the response. Clones of a call share them.
    pub(crate) warnings: Arc<Mutex<Vec<String>>>,
}

impl Call {
    /// Creates an internal call, which the server makes on its own behalf with an administrator's rights.
    pub(crate) fn own(resource: Arc<Resource>, namespace: &str, name: &str) -> Self {
        Self {
            resource,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            subresource: String::new(),
            user: User::administrator("system:apiserver"),
            query: Query::default(),
            agent: "mechi-control".to_owned(),
            duplicates: Vec::new(),
            warnings: Arc::default(),
        }
    }

    pub(crate) fn key(&self) -> String {
        self.resource.key(&self.namespace, &self.name)
    }

    pub(crate) fn is_dry_run(&self) -> bool {
        !self.query.get("dryRun").is_empty()
    }

    /// Returns the owner of the fields that this call writes: its `fieldManager`, or else the client's program.
    pub(crate) fn manager(&self) -> String {
        let program = self.agent.split('/').next().unwrap_or_default();
        let candidates = [self.query.get("fieldManager"), program];
        candidates.into_iter().find(|name| !name.is_empty()).unwrap_or("unknown").to_owned()
    }

    /// Adds a warning to the response. Duplicates are dropped, as are warnings beyond [`WARNINGS_MAX`].
    pub(crate) fn warn(&self, text: String) {
        let mut warnings = self.warnings.lock().expect("no thread panics while it has the lock");
        if warnings.len() < WARNINGS_MAX && !warnings.contains(&text) {
            warnings.push(text);
        }
    }
}

/// The parameters of a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query(HashMap<String, String>);

impl Query {
    pub(crate) fn parse(text: &str) -> Self {
        let mut parameters = HashMap::new();
        for (name, value) in form_urlencoded::parse(text.as_bytes()).into_owned() {
            // If a parameter is repeated, its first value wins, as in Kubernetes.
            parameters.entry(name).or_insert(value);
        }
        Self(parameters)
    }

    /// A parameter; empty if it is missing.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub(crate) fn set(&mut self, name: &str, value: &str) {
        self.0.insert(name.to_owned(), value.to_owned());
    }

    /// Whether a flag is set. Any value but `0` and `false` sets it.
    pub(crate) fn is(&self, name: &str) -> bool {
        !matches!(&*self.get(name).to_lowercase(), "" | "0" | "false")
    }

    /// A number; 0 if it is missing.
    pub(crate) fn number(&self, name: &str) -> Result<i64> {
        let text = self.get(name);
        if text.is_empty() {
            return Ok(0);
        }

        match text.parse::<i64>() {
            Ok(number) if (0..1 << 62).contains(&number) => Ok(number),
            _ => Err(Status::bad_request(format!("{name} is {text:?}, and must be a number from 0 to 2^62"))),
        }
    }
}
