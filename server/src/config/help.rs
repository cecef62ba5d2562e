//! The program's version, and the texts of `--version` and of the flags in `--help`.

use super::ETCD_VERSION;
use super::table::{Effect, FLAGS, Group};
use std::sync::OnceLock;

/// This program's own version.
#[derive(Clone, Copy, Debug)]
pub struct Build {
    /// Such as `1.2.3`.
    pub version: &'static str,
    /// The abbreviated hash.
    pub commit: &'static str,
}

/// The text `VERSION+COMMIT`. `main` sets it at run time, so that a new commit does not cause this library to be
/// recompiled.
static BUILD: OnceLock<&str> = OnceLock::new();

impl Build {
    /// Sets the program's version from `VERSION+COMMIT`.
    pub fn set(version: &'static str) {
        BUILD.get_or_init(|| version);
    }

    /// Returns the program's version. In unit tests, the commit is `unknown`.
    pub fn get() -> Self {
        let known = BUILD.get().and_then(|text| text.rsplit_once('+'));
        let (version, commit) = known.unwrap_or((env!("CARGO_PKG_VERSION"), "unknown"));
        Self { version, commit }
    }
}

/// The text of `--version`: the four lines that etcd prints. The second one names Mechi's version.
pub fn version() -> String {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let os = std::env::consts::OS.replace("macos", "darwin");
    let Build { version, commit } = Build::get();
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: mechi-{version}+{commit}\nGo Version: none (Rust)\n\
         Go OS/Arch: {os}/{arch}\n"
    )
}

/// All flags by group.
pub fn flags() -> String {
    let mut text =
        String::from("\nEvery flag has a variable: --data-dir is ETCD_DATA_DIR. Setting both is an error.\n");
    for (group, title) in [
        (Group::Member, "Member"),
        (Group::Clustering, "Clustering"),
        (Group::Security, "Security"),
        (Group::Auth, "Auth"),
        (Group::Profiling, "Profiling and Monitoring"),
        (Group::Logging, "Logging"),
        (Group::Tracing, "Distributed tracing"),
        (Group::Features, "Features"),
        (Group::Mechi, "Mechi's own"),
        (Group::Unsafe, "Unsafe feature"),
        (Group::Misc, "Misc"),
    ] {
        text += &format!("\n{title}:\n");
        for flag in FLAGS.iter().filter(|flag| flag.group == group) {
            let note = match flag.effect {
                Effect::Inert => " (ignored)",
                Effect::Refused(_) => " (refused)",
                _ => "",
            };
            text += &format!("  --{} '{}'\n    {}{note}\n", flag.name, flag.default, flag.help);
        }
    }
    text
}
