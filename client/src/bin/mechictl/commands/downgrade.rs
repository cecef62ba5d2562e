//! `downgrade validate`, `enable`, `status` and `cancel`.

use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::output::say;
use crate::quoting::shown;
use crate::session::Session;
use mechi_client::pb::downgrade_request::DowngradeAction;
use mechi_client::pb::{DowngradeRequest, Member};

pub(super) async fn run(call: &mut Call, action: DowngradeAction) -> Result<(), Exit> {
    let name = action.as_str_name().to_lowercase();
    let version = match (action, call.args().len()) {
        (DowngradeAction::Cancel, 0) => String::new(),
        (DowngradeAction::Cancel, _) => return Err(bad_args("downgrade cancel takes no argument")),
        (_, 1) => call.text(0)?,
        _ => return Err(bad_args(format!("downgrade {name} takes one argument: the target's feature level"))),
    };

    let session = Session::open(call).await?;
    let request = DowngradeRequest { action: action.into(), version };
    let response = session.ask(session.client.downgrade(request)).await.map_err(|mut why| {
        if why.contains("downgrade target version") {
            why.push_str(" (for Mechi: the last release's feature level, if it is below the cluster's)");
        }
        Exit::new(ERROR, why)
    })?;

    say!("Downgrade {name} success, cluster version {}", response.version);
    Ok(())
}

/// Asks every member, and fails unless all are ready. Scripts install the older program once this succeeds, so it also
/// fails if no downgrade is enabled, for example because `downgrade enable` was refused.
pub(super) async fn status(call: &mut Call) -> Result<(), Exit> {
    let session = Session::open(call).await?;

    let mut states = Vec::new();
    for member in session.ask_or_exit(session.client.member_list(true)).await?.members {
        states.push(report_member(&session, &member).await?);
    }

    if states.contains(&Readiness::NotEnabled) {
        let why = "no downgrade is enabled, so do not install an older version: `downgrade enable` must succeed first";
        return Err(Exit::new(ERROR, why));
    }
    if states.iter().any(|state| *state != Readiness::Ready) {
        return Err(Exit::new(ERROR, "not all members are ready"));
    }
    Ok(())
}

/// Whether a member's data suits the older version.
#[derive(PartialEq, Eq)]
enum Readiness {
    Ready,
    /// The member is still converting its data to the older version's format.
    Converting,
    NotEnabled,
    /// The member cannot be asked.
    Unknown,
}

/// Asks one member, and prints a line about it.
async fn report_member(session: &Session, member: &Member) -> Result<Readiness, Exit> {
    let Some(url) = member.client_ur_ls.first() else {
        say!("{0:x}: it has not started, so its data is unknown: start it, or run `member remove {0:x}`", member.id);
        return Ok(Readiness::Unknown);
    };
    let name = shown(member.name.as_bytes());

    let session = session.at(url)?;
    let status = match session.ask(session.client.status()).await {
        Ok(status) => status,
        Err(why) => {
            say!("{name}: it cannot be asked: {why}");
            return Ok(Readiness::Unknown);
        }
    };

    let Some(downgrade) = status.downgrade_info.filter(|info| info.enabled) else {
        say!("{name}: no downgrade is enabled");
        return Ok(Readiness::NotEnabled);
    };
    let target = downgrade.target_version;
    if target == status.storage_version {
        say!("{name}: ready for version {target}");
        Ok(Readiness::Ready)
    } else {
        say!("{name}: writing its data for version {target}");
        Ok(Readiness::Converting)
    }
}
