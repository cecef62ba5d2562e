//! The refusals of a takeover before the fence. A start, `mechi prepare` and `mechi config` all call these functions,
//! so that no prediction is a second copy of a rule.

use super::budget::Budget;
use super::directory::{Directory, KEPT, REPLACE};
use super::{bootstrap, standing};
use crate::backup::stopped::Stopped;
use crate::config::Config;
use crate::config::addresses::WITHOUT_CERTIFICATES;
use crate::member::recover;
use crate::storage::recovery::{folder, is_blank};
use anyhow::{Result, bail, ensure};
use mechi_core::apply::state::State;
use mechi_core::limits::MEMBERS_MAX;
use mechi_core::store::tally::Tally;
use mechi_etcd::directory::DATABASE;
use std::io::ErrorKind;
use std::net::TcpListener;

/// Checks the flags against the data directory without reading data, so etcd may run. Returns the warnings; `None` if
/// the directory is not etcd's.
///
/// - Errors: a start would be refused; with what to do.
pub fn check(config: &Config) -> Result<Option<Vec<String>>> {
    let (directory, shown) = (Directory::new(config), config.data_dir.display());
    match directory.is_etcds() {
        Ok(true) => {}
        Ok(false) => {
            check_other_start(config, &directory)?;
            return recover::check_flags(config).map(|()| None);
        }
        Err(why) => return Ok(Some(vec![format!("data directory {shown} is not checked: {why:#}")])),
    }
    match directory.current_record()?.map(|record| record.standing) {
        None => check_flags(config, &directory)?,
        Some(None) => return Ok(Some(vec![format!("a start resumes the takeover of data directory {shown}")])),
        Some(Some(_)) => bail!(put_back(config)),
    }

    let mut warnings = vec![format!("data directory {shown} is etcd's: a start takes this member over")];
    // The file is at least as large as its data.
    let data = Tally { bytes: directory.path(DATABASE).metadata()?.len(), ..Tally::default() };
    if let Err(why) = Budget::of_switch(&directory, data) {
        warnings.push(format!("by the size of its database file, {why:#}"));
    }
    if config.requires_authentication {
        warnings.push(format!("a start is refused unless etcd has authentication enabled: {WITHOUT_CERTIFICATES}"));
    }
    Ok(Some(warnings))
}

/// The refusal of etcd's files behind their own fence.
pub(super) fn put_back(config: &Config) -> String {
    let shown = config.data_dir.display();
    format!(
        "etcd's files were put back into data directory {shown} after mechi had begun to take it over, and may lack \
         acknowledged writes: move {shown}/member away again. To go back to older data, restore a snapshot"
    )
}

/// Checks a data directory that is not etcd's.
pub(super) fn check_other_start(config: &Config, directory: &Directory) -> Result<()> {
    refuse_empty_start(config, directory)?;
    folder::refuse_foreign(&directory.disk)
}

/// Refuses to begin an empty cluster where the files show that the operator means existing data.
fn refuse_empty_start(config: &Config, directory: &Directory) -> Result<()> {
    let shown = config.data_dir.display();
    // A start reports any other state of the directory.
    if !matches!(is_blank(&config.data_dir), Ok(true)) {
        return Ok(());
    }
    if directory.has("snap/db")? || directory.has("identity")? && directory.has("snap")? {
        bail!("{shown} is the folder `member` of a data directory: give the directory above it as --data-dir");
    }
    ensure!(
        config.joins || !directory.record()?.is_some_and(|record| record.is_installed),
        "data directory {shown} was taken over from etcd, and its folder `member` is missing or empty: put that \
         back. {REPLACE}"
    );
    Ok(())
}

/// Checks all that needs no data.
pub(super) fn check_flags(config: &Config, directory: &Directory) -> Result<()> {
    ensure!(
        !config.forces_new_cluster,
        "--force-new-cluster does not act on etcd's data directory: start without it. If etcd has lost its quorum \
         for good, recover it with etcd first"
    );
    check_addresses(config)?;
    directory.check()
}

/// Checks that this machine has the addresses of the listeners. Their ports may be etcd's.
fn check_addresses(config: &Config) -> Result<()> {
    let Config { listen_client_urls, listen_client_http_urls, listen_metrics_urls, listen_peer_urls, .. } = config;
    for url in
        [listen_client_urls, listen_client_http_urls, listen_metrics_urls, listen_peer_urls].into_iter().flatten()
    {
        let Some(ip) = url.bind_ip().ok().flatten().filter(|ip| !ip.is_unspecified()) else { continue };
        let is_missing = TcpListener::bind((ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable);
        ensure!(!is_missing, "cannot listen on {url}: this machine does not have the address {ip}");
    }
    Ok(())
}

/// Refuses now what the member would refuse once etcd can no longer return. Returns the budget of the switch.
pub(super) fn check_member(config: &Config, directory: &Directory, stopped: &Stopped) -> Result<Budget> {
    let (own, meta) = (standing(stopped), &stopped.meta);
    ensure!(meta.members.len() <= MEMBERS_MAX, "etcd has more than {MEMBERS_MAX} members: remove some under etcd");
    let members = meta.members.iter().map(|member| (member.id, member.clone())).collect();
    let state = State { members, members_removed: own.log.removed.iter().copied().collect(), ..State::empty() };
    bootstrap(&own, &own.log).check(config, &state)?;
    ensure!(
        !config.requires_authentication || meta.auth.as_ref().is_some_and(|auth| auth.enabled),
        "other machines reach --listen-client-urls, and authentication is disabled: {WITHOUT_CERTIFICATES}"
    );
    if let Some(obstacle) = stopped.obstacle.as_ref().filter(|_| own.log.voters().eq([own.log.member])) {
        bail!("the only voter of etcd cannot be taken over, and its directory is unchanged: {obstacle}");
    }
    ensure!(
        config.drops_v2 || !stopped.has_v2_keys,
        "etcd has keys of its v2 API, which mechi does not serve, and its directory is unchanged. Move their \
             clients to the v3 API under etcd. Then add --takeover-drop-v2 on each member: these keys stay only in \
             {KEPT}"
    );
    Budget::of_switch(directory, stopped.tally)
}
