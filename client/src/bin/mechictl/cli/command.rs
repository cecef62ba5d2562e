//! The description of a command.

use super::flags::Flag;

/// The action of a command: [`crate::commands::run`] executes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Get,
    Put,
    Del,
    Txn,
    Watch,
    Compaction,
    AlarmDisarm,
    AlarmList,
    Defrag,
    EndpointHealth,
    EndpointStatus,
    EndpointHashKv,
    MoveLeader,
    Version,
    LeaseGrant,
    LeaseRevoke,
    LeaseTimeToLive,
    LeaseList,
    LeaseKeepAlive,
    MemberAdd,
    MemberReplace,
    MemberShrink,
    MemberToken,
    MemberRemove,
    MemberUpdate,
    MemberList,
    MemberPromote,
    MemberVersions,
    SnapshotSave,
    SnapshotStatus,
    SnapshotRestore,
    Backup,
    MakeMirror,
    Lock,
    Elect,
    AuthEnable,
    AuthDisable,
    AuthStatus,
    UserAdd,
    UserDelete,
    UserGet,
    UserList,
    UserPasswd,
    UserGrantRole,
    UserRevokeRole,
    RoleAdd,
    RoleDelete,
    RoleGet,
    RoleList,
    RoleGrant,
    RoleRevoke,
    CheckPerf,
    CheckDatascale,
    Doctor,
    SecurityStatus,
    MigrateCheck,
    DowngradeValidate,
    DowngradeEnable,
    DowngradeStatus,
    DowngradeCancel,
    History,
    Undo,
    Ls,
    Du,
    QuotaSet,
    QuotaDelete,
    QuotaList,
    QuotaPropose,
    Top,
    Ui,
    Help,
    Options,
    Completion,
}

/// A command or a group of commands.
#[derive(Debug)]
pub(crate) struct Command {
    pub(crate) name: &'static str,
    /// The name with its arguments.
    pub(crate) usage: &'static str,
    /// The one-line summary in help texts.
    pub(crate) short: &'static str,
    /// The full description in the command's own help; may be empty.
    pub(crate) long: &'static str,
    pub(crate) flags: &'static [Flag],
    /// Flags of this command that its subcommands inherit.
    pub(crate) persistent: &'static [Flag],
    /// `None` for a group, which shows its help.
    pub(crate) action: Option<Action>,
    /// The subcommands, in the order in which they are suggested after a typo.
    pub(crate) children: &'static [&'static Command],
}

impl Command {
    pub(super) const fn new(name: &'static str, usage: &'static str, short: &'static str, action: Action) -> Self {
        Self { name, usage, short, long: "", flags: &[], persistent: &[], action: Some(action), children: &[] }
    }

    pub(super) const fn group(
        name: &'static str,
        usage: &'static str,
        short: &'static str,
        children: &'static [&'static Self],
    ) -> Self {
        Self { name, usage, short, long: "", flags: &[], persistent: &[], action: None, children }
    }

    pub(super) const fn flags(mut self, flags: &'static [Flag]) -> Self {
        self.flags = flags;
        self
    }

    pub(super) const fn persistent(mut self, flags: &'static [Flag]) -> Self {
        self.persistent = flags;
        self
    }

    pub(super) const fn long(mut self, long: &'static str) -> Self {
        self.long = long;
        self
    }

    /// Whether it is `help`, which is never suggested.
    pub(crate) fn is_help(&self) -> bool {
        self.action == Some(Action::Help)
    }
}
