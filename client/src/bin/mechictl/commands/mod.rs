//! The commands: they build and send requests. One file for each group.
//!
//! A new command needs:
//!
//! 1. A variant of [`Action`], in `cli/command.rs`.
//! 2. A `Command` with its flags and help in `cli/extensions.rs`, which `MECHICTL` in `cli/table.rs` lists.
//! 3. A function here, and its arm in [`run`]. `compaction.rs` is a short example. Only `Session::print` follows
//!    `--write-out`; a command that prints with `say!` must match on `session.printer.format`, a `printers::Format`.
//!    Formats other than `simple` are refused until `ignored.rs` lists them for the command.
//! 4. Its name in `TASKS` in `cli/usage.rs`, which groups the commands in the help.
//! 5. An arm in `abbreviates` in `cli/find.rs`, if its name makes an older command's abbreviation ambiguous.
//! 6. A line in `client/README.md`, one in `CHANGELOG.md`, and a test in `tests/tests/it/mechictl/`.
//! 7. A case in `tests/tests/it/mechictl/flags/cases.rs`, with a value for each of its flags.

mod alarm;
mod auth;
mod backup;
mod bar;
mod check;
mod compaction;
mod defrag;
mod del;
pub(crate) mod doctor;
mod downgrade;
mod elect;
mod endpoint;
mod execute;
mod get;
mod help;
mod history;
mod inspect;
mod lease;
mod lock;
mod ls;
mod member;
mod migrate;
mod mirror;
mod move_leader;
mod put;
mod role;
mod security;
mod snapshot;
mod txn;
mod undo;
mod user;
mod watch;
mod watch_args;

use crate::call::Call;
use crate::cli::command::Action;
use crate::exit::Exit;
use crate::ignored;
use mechi_client::pb::downgrade_request::DowngradeAction;

/// Executes a command.
pub(crate) async fn run(action: Action, call: &mut Call) -> Result<(), Exit> {
    ignored::check(action, call)?;

    match action {
        Action::Get => get::run(call).await,
        Action::Put => put::run(call).await,
        Action::Del => del::run(call).await,
        Action::Txn => txn::run(call).await,
        Action::Watch => watch::run(call).await,
        Action::Compaction => compaction::run(call).await,
        Action::AlarmDisarm => alarm::disarm(call).await,
        Action::AlarmList => alarm::list(call).await,
        Action::Defrag => defrag::run(call).await,
        Action::EndpointHealth => endpoint::health(call).await,
        Action::EndpointStatus => endpoint::status(call).await,
        Action::EndpointHashKv => endpoint::hash_kv(call).await,
        Action::MoveLeader => move_leader::run(call).await,
        Action::LeaseGrant => lease::grant(call).await,
        Action::LeaseRevoke => lease::revoke(call).await,
        Action::LeaseTimeToLive => lease::time_to_live(call).await,
        Action::LeaseList => lease::list(call).await,
        Action::LeaseKeepAlive => lease::keep_alive(call).await,
        Action::MemberAdd => member::add(call).await,
        Action::MemberReplace => member::replace(call).await,
        Action::MemberShrink => member::shrink(call).await,
        Action::MemberToken => member::token(call).await,
        Action::MemberRemove => member::remove(call).await,
        Action::MemberUpdate => member::update(call).await,
        Action::MemberList => member::list(call).await,
        Action::MemberPromote => member::promote(call).await,
        Action::MemberVersions => inspect::versions::run(call).await,
        Action::Lock => lock::run(call).await,
        Action::Elect => elect::run(call).await,
        Action::AuthEnable => auth::enable(call).await,
        Action::AuthDisable => auth::disable(call).await,
        Action::AuthStatus => auth::status(call).await,
        Action::UserAdd => user::add(call).await,
        Action::UserDelete => user::delete(call).await,
        Action::UserGet => user::get(call).await,
        Action::UserList => user::list(call).await,
        Action::UserPasswd => user::passwd(call).await,
        Action::UserGrantRole => user::grant_role(call).await,
        Action::UserRevokeRole => user::revoke_role(call).await,
        Action::RoleAdd => role::add(call).await,
        Action::RoleDelete => role::delete(call).await,
        Action::RoleGet => role::get(call).await,
        Action::RoleList => role::list(call).await,
        Action::RoleGrant => role::grant(call).await,
        Action::RoleRevoke => role::revoke(call).await,
        Action::CheckPerf => check::perf(call).await,
        Action::CheckDatascale => check::datascale(call).await,
        Action::Doctor => doctor::run(call).await,
        Action::SecurityStatus => security::status(call).await,
        Action::MigrateCheck => migrate::check(call).await,
        Action::DowngradeValidate => downgrade::run(call, DowngradeAction::Validate).await,
        Action::DowngradeEnable => downgrade::run(call, DowngradeAction::Enable).await,
        Action::DowngradeCancel => downgrade::run(call, DowngradeAction::Cancel).await,
        Action::DowngradeStatus => downgrade::status(call).await,
        Action::Version => help::version(call),
        Action::Du => inspect::du::run(call).await,
        Action::QuotaSet => inspect::quota::set(call).await,
        Action::QuotaDelete => inspect::quota::delete(call).await,
        Action::QuotaList => inspect::quota::list(call).await,
        Action::QuotaPropose => inspect::quota::propose::run(call).await,
        Action::Top => inspect::top::run(call).await,
        Action::Ui => inspect::ui::run(call).await,
        Action::Ls => ls::run(call).await,
        Action::History => history::run(call).await,
        Action::Undo => undo::run(call).await,
        Action::Help => help::help(call),
        Action::Options => help::options(call),
        Action::Completion => help::completion(call),
        Action::SnapshotSave => snapshot::save(call).await,
        Action::SnapshotStatus => snapshot::status(call).await,
        Action::SnapshotRestore => snapshot::restore(call),
        Action::Backup => backup::run(call).await,
        Action::MakeMirror => mirror::run(call).await,
    }
}
