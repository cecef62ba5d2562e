//! Configurations for the tests of other modules.

use super::{Config, reading};

/// The configuration of these flags, which must be valid.
pub(crate) fn of_flags(flags: &[impl ToString]) -> Config {
    let flags: Vec<_> = flags.iter().map(ToString::to_string).collect();
    match reading::read(&flags, &[], &reading::Defaults::new(), crate::tls::check) {
        reading::Invocation::Member(reading) => reading.config.unwrap_or_else(|| panic!("{:?}", reading.findings)),
        other => panic!("{other:?}"),
    }
}
