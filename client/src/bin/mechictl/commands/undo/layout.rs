//! How kube-apiserver names its keys: `ROOT/RESOURCE/NAMESPACE/NAME`, without the namespace if the object has none.
//!
//! The *root* is kube-apiserver's `--etcd-prefix`, with a final slash. Several control planes may share a store, each
//! under its own root. A root is recognised by its folder `namespaces/`.

use super::source::retried;
use crate::limits::{UNDO_ROOT_DEPTH_MAX, UNDO_ROOT_PROBES_MAX};
use crate::quoting::shown;
use crate::session::Session;
use bytes::Bytes;
use mechi_client::{Get, Keys, Kind};
use std::collections::{HashMap, VecDeque};

pub(super) const DEFAULT_ROOT: &[u8] = b"/registry/";

pub(super) const NAMESPACES: &[u8] = b"namespaces";
pub(super) const DEFINITIONS: &[u8] = b"apiextensions.k8s.io/customresourcedefinitions";
pub(super) const SERVICES: &[u8] = b"services/specs";
pub(super) const ENDPOINTS: &[u8] = b"services/endpoints";
pub(super) const PODS: &[u8] = b"pods";
pub(super) const CLAIMS: &[u8] = b"persistentvolumeclaims";
pub(super) const VOLUMES: &[u8] = b"persistentvolumes";

/// The parts of an object's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place<'a> {
    pub(super) root: &'a [u8],
    /// For example `pods`, `services/specs` or `example.com/widgets`.
    pub(super) resource: &'a [u8],
    /// Empty for an object without a namespace.
    pub(super) namespace: &'a [u8],
    pub(super) name: &'a [u8],
}

impl<'a> Place<'a> {
    /// Splits a key; `None` if no object below `root` can have it.
    pub(super) fn parse(root: &[u8], key: &'a [u8]) -> Option<Self> {
        let rest = key.strip_prefix(root)?;
        let parts: Vec<&[u8]> = rest.split(|byte| *byte == b'/').collect();

        // The name of an API group has a dot, and that of a resource has none.
        let has_group = parts[0].contains(&b'.') || parts[0] == b"services";
        let (resource_bytes, namespace, name) = match (has_group, &parts[..]) {
            (false, [resource, name]) => (resource.len(), &b""[..], *name),
            (false, [resource, namespace, name]) => (resource.len(), *namespace, *name),
            (true, [group, plural, name]) => (group.len() + 1 + plural.len(), &b""[..], *name),
            (true, [group, plural, namespace, name]) => (group.len() + 1 + plural.len(), *namespace, *name),
            _ => return None,
        };
        Some(Self { root: &key[..root.len()], resource: &rest[..resource_bytes], namespace, name })
    }

    pub(super) fn key(self) -> Bytes {
        let separator: &[u8] = if self.namespace.is_empty() { b"" } else { b"/" };
        [&self.folder(), self.namespace, separator, self.name].concat().into()
    }

    /// The prefix of all objects of this resource.
    pub(super) fn folder(self) -> Vec<u8> {
        [self.root, self.resource, b"/"].concat()
    }

    /// The key of the object's namespace, if it has one.
    pub(super) fn namespace_key(self) -> Option<Bytes> {
        let place = Place { resource: NAMESPACES, namespace: b"", name: self.namespace, ..self };
        (!self.namespace.is_empty()).then(|| place.key())
    }

    /// For a custom resource, the key of its definition.
    pub(super) fn definition_key(self) -> Option<Bytes> {
        let (group, plural) = str::from_utf8(self.resource).ok()?.split_once('/')?;
        if ["services", "apiextensions.k8s.io", "apiregistration.k8s.io"].contains(&group) {
            return None;
        }

        let name = format!("{plural}.{group}");
        Some(Place { resource: DEFINITIONS, namespace: b"", name: name.as_bytes(), ..self }.key())
    }
}

/// Finds the root for `--namespace`. `prefix` is the user's selection, which may lie above or below the root.
///
/// # Errors
///
/// The selection holds several roots, or the store cannot be read.
pub(super) async fn find_root(session: &Session, prefix: &[u8]) -> Result<Vec<u8>, String> {
    let folder = [prefix.strip_suffix(b"/").unwrap_or(prefix), b"/"].concat();
    for root in ancestors(&folder).rev() {
        if is_root(session, root).await? {
            return Ok(root.to_vec());
        }
    }

    let is_above_default = DEFAULT_ROOT.starts_with(&folder);
    if folder.starts_with(DEFAULT_ROOT) || is_above_default && is_root(session, DEFAULT_ROOT).await? {
        return Ok(DEFAULT_ROOT.to_vec());
    }

    // Without a root, the namespaces may have been deleted too.
    match &roots_below(session, &folder).await?[..] {
        [] if is_above_default => Ok(DEFAULT_ROOT.to_vec()),
        [] => Ok(folder),
        [root] => Ok(root.clone()),
        roots => {
            let roots = Vec::from_iter(roots.iter().map(|root| shown(root))).join(", ");
            Err(format!("the store has several control planes: give --prefix one of {roots}"))
        }
    }
}

/// Searches the folders below `top` for roots, the upper ones first.
async fn roots_below(session: &Session, top: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    let mut roots = Vec::new();
    let mut unread = VecDeque::from([(top.to_vec(), Keys::prefix(top.to_vec()), 1)]);

    for _ in 0..UNDO_ROOT_PROBES_MAX {
        let Some((folder, mut rest, depth)) = unread.pop_front() else { return Ok(roots) };
        let Some(key) = first_key(session, &rest).await? else { continue };

        match ancestors(&key).find(|ancestor| ancestor.len() > folder.len()) {
            None => rest.key = [&key[..], b"\0"].concat().into(),
            Some(child) => {
                let inside = Keys::prefix(child.to_vec());
                rest.key = inside.end.clone();
                if is_root(session, child).await? {
                    roots.push(child.to_vec());
                } else if depth < UNDO_ROOT_DEPTH_MAX {
                    unread.push_back((child.to_vec(), inside, depth + 1));
                }
            }
        }
        unread.push_back((folder, rest, depth));
    }

    // Without a root, the caller takes the usual one, and names it. But a single root may not be the only one.
    if roots.is_empty() {
        return Ok(roots);
    }
    Err("the store has too many folders to find Kubernetes in it: give --prefix kube-apiserver's --etcd-prefix".into())
}

/// Tells under which root each key of a plan lies.
#[derive(Default)]
pub(super) struct Roots {
    /// Whether a folder is a root.
    known: HashMap<Vec<u8>, bool>,
}

impl Roots {
    /// The root of an object's key, if its form allows one. `namespace` is the object's, if its value can be read.
    pub(super) async fn of<'a>(
        &mut self,
        session: &Session,
        key: &'a [u8],
        namespace: Option<&[u8]>,
    ) -> Result<Option<&'a [u8]>, String> {
        let fits = |place: Place<'_>| namespace.is_none_or(|namespace| namespace == place.namespace);
        let candidates = Vec::from_iter(ancestors(key).filter(|root| Place::parse(root, key).is_some_and(fits)));
        if self.known.len() >= UNDO_ROOT_PROBES_MAX {
            self.known.clear();
        }

        for &root in &candidates {
            if !self.known.contains_key(root) {
                self.known.insert(root.to_vec(), root == DEFAULT_ROOT || is_root(session, root).await?);
            }
            if self.known[root] {
                return Ok(Some(root));
            }
        }
        Ok(candidates.first().copied())
    }
}

/// The folders in which `key` lies, the outermost first.
fn ancestors(key: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    (0..key.len()).filter(|position| key[*position] == b'/').map(|position| &key[..=position])
}

async fn is_root(session: &Session, folder: &[u8]) -> Result<bool, String> {
    let namespaces = Keys::prefix([folder, NAMESPACES, b"/"].concat());
    Ok(first_key(session, &namespaces).await?.is_some())
}

/// The first of `keys`, unless there is none that the user may read.
async fn first_key(session: &Session, keys: &Keys) -> Result<Option<Bytes>, String> {
    let get = Get::keys(keys.clone()).keys_only().limit(1);
    match retried(session, async || session.client.get_with(get.clone()).await).await {
        Ok(mut found) => Ok(found.kvs.pop().map(|record| record.key)),
        Err(error) if error.kind() == Kind::PermissionDenied => Ok(None),
        Err(error) => Err(format!("read {}: {}", shown(&keys.key), session.error_message(&error))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_tells_resource_and_namespace_without_its_value() {
        for (key, wanted) in [
            ("/k8s/pods/shop/p", Some(("pods", "shop"))),
            ("/k8s/namespaces/shop", Some(("namespaces", ""))),
            ("/k8s/services/specs/shop/s", Some(("services/specs", "shop"))),
            ("/k8s/example.com/widgets/shop/w", Some(("example.com/widgets", "shop"))),
            ("/k8s/example.com/tenants/t", Some(("example.com/tenants", ""))),
            ("/k8s/nested/pods/shop/p", None),
            ("/k8s0/pods/shop/p", None),
        ] {
            let place = Place::parse(b"/k8s/", key.as_bytes());
            let wanted = wanted.map(|(resource, namespace)| (resource.as_bytes(), namespace.as_bytes()));
            assert_eq!(place.map(|place| (place.resource, place.namespace)), wanted, "{key}");
            assert!(place.is_none_or(|place| place.key() == key), "{key}");
        }
    }
}
