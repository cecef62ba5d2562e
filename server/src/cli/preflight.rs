//! Startup checks that need only the configuration and the files that it names.
//!
//! A starting member runs these checks first. `mechi config` and `mechi prepare` run them too, to predict whether a
//! start would succeed. In a takeover, they run while the member can still go back to etcd. Each check calls the same
//! code that the member later uses.

use crate::auth::jwt::Jwt;
use crate::backup::Setup;
use crate::config::{AuthToken, Config};
use crate::telemetry::logs;
use crate::telemetry::traces::Traces;
use anyhow::{Context, Result};

const CHECKS: [fn(&Config) -> Result<()>; 4] = [log_files, token_keys, backup_target, trace_collector];

/// The reasons for which a start is refused. It must not be called within a tokio runtime.
pub(super) fn refusals(config: &Config) -> Vec<String> {
    CHECKS.iter().filter_map(|check| check(config).err()).map(|error| format!("{error:#}")).collect()
}

fn log_files(config: &Config) -> Result<()> {
    logs::check(&config.log)
}

fn token_keys(config: &Config) -> Result<()> {
    match &config.auth_token {
        AuthToken::Jwt(options) => Jwt::load(options).map(drop).context("--auth-token"),
        AuthToken::Simple | AuthToken::None => Ok(()),
    }
}

fn backup_target(config: &Config) -> Result<()> {
    Setup::load(config).map(drop)
}

fn trace_collector(config: &Config) -> Result<()> {
    config.traces.as_ref().map_or(Ok(()), Traces::check)
}
