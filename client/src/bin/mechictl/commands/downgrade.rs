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

/// Asks every member, and fails if a downgrade is enabled and not all are ready.
pub(super) async fn status(call: &mut Call) -> Result<(), Exit> {
    let session = Session::open(call).await?;
    let (mut are_ready, mut is_enabled, mut is_known, mut are_all_asked) = (true, false, false, true);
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
                are_all_asked = false;
                continue;
            }
        };
        let target = status.downgrade_info.filter(|info| info.enabled).map(|info| info.target_version);
        let is_ready = target.as_ref() == Some(&status.storage_version);
        (is_enabled, is_known) = (is_enabled || target.is_some(), true);
        match target {
            Some(target) if is_ready => say!("{name}: ready for version {target}"),
            Some(target) => say!("{name}: writing its data for version {target}"),
            None => say!("{name}: no downgrade is enabled"),
        }
        are_ready &= is_ready;
    }
    let is_done = are_all_asked && (are_ready || (is_known && !is_enabled));
    if is_done { Ok(()) } else { Err(Exit::new(ERROR, "not all members are ready")) }
}
