//! Checks a member's small metadata files: `identity`, `founders` and `advertised`.

use super::disk::ReadOnly;
use super::fact::Out;
use crate::config::urls::Url;
use crate::storage::recovery::founders;
use crate::storage::recovery::identity::Identity;
use anyhow::{Context, Result, ensure};
use mechi_core::disk;
use std::io::ErrorKind;

/// Whether a file must be there.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    Required,
    Optional,
}

/// Prints the ids of the cluster and the member, and reports any damage to `identity`, `founders` and `advertised`.
pub(super) fn dump(disk: &ReadOnly, out: &mut Out) -> Result<()> {
    let identity = check(disk, "identity", Presence::Required, out, Identity::decode)?;
    if let Some(Identity { cluster_id, member_id, .. }) = &identity {
        out.head(
            "identity",
            &[("cluster", format!("{cluster_id:x}").into()), ("member", format!("{member_id:x}").into())],
        )?;
    }

    // Early versions wrote neither `founders` nor `advertised`. If `advertised` exists, the directory is recent enough
    // to need `founders`. `advertised` itself is optional, since it is written only once the member serves.
    let founders_presence = if disk.resolve("advertised").exists() { Presence::Required } else { Presence::Optional };
    let cluster_id = identity.map(|identity| identity.cluster_id);
    check(disk, "founders", founders_presence, out, |bytes| founders::decode(bytes, cluster_id))?;
    check(disk, "advertised", Presence::Optional, out, check_urls)?;
    Ok(())
}

/// Fails unless a file has a URL on each line.
fn check_urls(bytes: &[u8]) -> Result<()> {
    let lines = str::from_utf8(bytes).ok().and_then(|text| text.strip_suffix('\n')).context("it is cut, or no text")?;
    ensure!(lines.split('\n').all(|line| Url::parse(line).is_ok()), "a line is no URL");
    Ok(())
}

/// Reads and decodes a file. It reports damage if that fails, or if a required file is missing.
fn check<T>(
    disk: &ReadOnly,
    name: &str,
    presence: Presence,
    out: &mut Out,
    decode: impl FnOnce(&[u8]) -> Result<T>,
) -> Result<Option<T>> {
    let what = match disk::read(disk, name) {
        Ok(bytes) => match decode(&bytes) {
            Ok(content) => return Ok(Some(content)),
            Err(error) => format!("{error:#}"),
        },
        Err(error) if error.kind() != ErrorKind::NotFound => error.to_string(),
        Err(_) if presence == Presence::Required => "the file is missing".to_owned(),
        Err(_) => return Ok(None),
    };

    out.damage(name, None, &what)?;
    Ok(None)
}
