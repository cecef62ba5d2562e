//! Decides whether the program behaves as mechictl or as etcdctl.

use crate::cli::command::Command;
use crate::cli::table::{ETCDCTL, MECHICTL};
use std::ffi::OsStr;
use std::path::Path;

/// The version of etcdctl that this program imitates.
const ETCDCTL_VERSION: &str = "3.5.1";
const API_VERSION: &str = "3.5";

/// The program's name, version and commands.
pub(crate) struct Program {
    /// `mechictl` or `etcdctl`.
    pub(crate) name: &'static str,
    pub(crate) version: &'static str,
    pub(crate) api_version: &'static str,
    pub(crate) root: &'static Command,
}

impl Program {
    /// Chooses between mechictl and etcdctl by the file name in `argv[0]`.
    pub(crate) fn called(argv0: Option<&OsStr>) -> Self {
        let name = argv0.and_then(|path| Path::new(path).file_stem());
        if name.is_some_and(|name| name == "etcdctl") {
            return Self { name: "etcdctl", version: ETCDCTL_VERSION, api_version: API_VERSION, root: &ETCDCTL };
        }
        Self { name: "mechictl", version: mechi_version::version!(), api_version: API_VERSION, root: &MECHICTL }
    }

    /// Whether it behaves exactly like etcdctl.
    pub(crate) fn imitates_etcdctl(&self) -> bool {
        self.name == "etcdctl"
    }
}
