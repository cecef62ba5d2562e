//! Tells a user of the page what it may read, when it has been denied something else.

use super::cluster::Reader;
use crate::limits::UI_PERMISSIONS_MAX;
use crate::quoting::shown;
use mechi_client::proto::authpb::{Permission, permission::Type};
use mechi_client::{Error, Keys, Kind};
use std::collections::BTreeSet;

/// Whether a call or a watch has failed for lack of a permission.
pub(super) fn is_denial(error: &Error) -> bool {
    let kind = match error {
        Error::WatchCanceled { reason } => Kind::of(reason.rsplit("desc = ").next().unwrap_or_default()),
        other => other.kind(),
    };
    kind == Kind::PermissionDenied
}

/// Sentences that say that the user may not do `what`, and what it may read instead.
pub(super) async fn refusal(reader: &Reader, what: &str) -> String {
    let refused = format!("you may not {what}");
    let Some(user) = &reader.user else { return refused };

    match readable(reader, user).await {
        Ok(ranges) if ranges.is_empty() => format!("{refused}. No role lets you read any key"),
        Ok(ranges) => {
            format!(
                "{refused}. You may read {}",
                Vec::from_iter(ranges.into_iter().take(UI_PERMISSIONS_MAX)).join(", ")
            )
        }
        Err(_) => refused,
    }
}

async fn readable(reader: &Reader, user: &str) -> Result<BTreeSet<String>, Error> {
    let mut ranges = BTreeSet::new();
    for role in reader.client.user_get(user.to_owned()).await?.roles.into_iter().take(UI_PERMISSIONS_MAX) {
        let permissions = reader.client.role_get(role).await?.perm;
        ranges.extend(permissions.iter().filter(|permission| permission.perm_type() != Type::Write).map(describe));
    }
    Ok(ranges)
}

fn describe(Permission { key, range_end, .. }: &Permission) -> String {
    match &range_end[..] {
        [] => format!("the key {}", shown(key)),
        _ if *range_end == Keys::prefix(key.clone()).end => format!("the prefix {}", shown(key)),
        [0] => format!("all from {}", shown(key)),
        _ => format!("from {} to {}", shown(key), shown(range_end)),
    }
}
