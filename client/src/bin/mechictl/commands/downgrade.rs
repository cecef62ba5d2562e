//! `downgrade validate`, `enable`, `status` and `cancel`.

use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::output::say;
use crate::quoting::shown;
use crate::session::Session;
use mechi_client::pb::DowngradeRequest;
use mechi_client::pb::downgrade_request::DowngradeAction;

pub(super) async fn run(call: &mut Call, action: DowngradeAction) -> Result<(), Exit> {
    let name = action.as_str_name().to_lowercase();
    let version = match (action, call.args().len()) {
        (DowngradeAction::Cancel, 0) => String::new(),
        (DowngradeAction::Cancel, _) => return Err(bad_args("downgrade cancel takes no argument")),
        (_, 1) => call.text(0)?,
        _ => return Err(bad_args(format!("downgrade {name} takes one argument: the target's feature level"))),
    };
    let session = Session::open(call).await?;
    let response = session.done(session.client.downgrade(DowngradeRequest { action: action.into(), version })).await;
    let response = response.map_err(|exit| match exit.message {
        Some(message) if message.contains("downgrade target version") => {
            Exit::new(exit.code, format!("{message} (for Mechi: a feature level below the cluster's)"))
        }
        _ => exit,
    })?;
    say!("Downgrade {name} success, cluster version {}", response.version);
    Ok(())
}

/// Asks every member, and fails unless all are ready. Scripts install the older program once this succeeds, so it also
/// fails if no downgrade is enabled, as after a refused `enable`.
pub(super) async fn status(call: &mut Call) -> Result<(), Exit> {
    let session = Session::open(call).await?;
    let mut are_ready = true;
    let mut has_member_without_downgrade = false;

    for member in session.done(session.client.member_list(true)).await?.members {
        let Some(url) = member.client_ur_ls.first() else {
            say!(
                "{0:x}: it has not started, so its data is unknown: start it, or run `member remove {0:x}`",
                member.id
            );
            are_ready = false;
            continue;
        };
        let (at, name) = (session.at(url)?, shown(member.name.as_bytes()));
        let status = match at.ask(at.client.status()).await {
            Ok(status) => status,
            Err(why) => {
                say!("{name}: it cannot be asked: {why}");
                are_ready = false;
                continue;
            }
        };
        let target = status.downgrade_info.filter(|info| info.enabled).map(|info| info.target_version);
        let is_ready = target.as_ref() == Some(&status.storage_version);
        has_member_without_downgrade |= target.is_none();
        match target {
            Some(target) if is_ready => say!("{name}: ready for version {target}"),
            Some(target) => say!("{name}: writing its data for version {target}"),
            None => say!("{name}: no downgrade is enabled"),
        }
        are_ready &= is_ready;
    }

    if has_member_without_downgrade {
        let why = "no downgrade is enabled, so do not install an older version: `downgrade enable` must succeed first";
        return Err(Exit::new(ERROR, why));
    }
    if are_ready { Ok(()) } else { Err(Exit::new(ERROR, "not all members are ready")) }
}
