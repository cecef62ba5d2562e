//! A finding of the doctor: a problem, its cause, and the steps that fix it.

/// What is wrong. Findings of equal severity are sorted in the order of these variants, so each cause is listed before
/// the problems that it can lead to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    OwnCertificate,
    Scheme,
    MemberCertificate,
    UntrustedServer,
    RefusedCertificate,
    NoMember,
    TwoClusters,
    Corrupt,
    NoQuorum,
    DiskFull,
    SlowDisk,
    NoSpace,
    UnrepairedFile,
    Login,
    Stalled,
    MemberDown,
    MemberCutOff,
    MemberUnstarted,
    Endpoint,
    Quota,
    PrefixQuota,
    Compaction,
    Backups,
    DamagedFile,
    Clock,
    ClientCertificate,
    FileDescriptors,
    Versions,
    Unchecked,
}

impl Cause {
    /// Its name in the output, which scripts may rely on, and its page in the manual.
    pub(super) fn name_and_page(self) -> (&'static str, &'static str) {
        match self {
            Self::OwnCertificate => ("own-certificate", "docs/operate/certificates.md#renew"),
            Self::Scheme => ("scheme", "docs/operate/tls.md#when-a-connection-is-refused"),
            Self::MemberCertificate => ("member-certificate", "docs/operate/certificates.md#renew"),
            Self::UntrustedServer => ("untrusted-server", "docs/operate/tls.md#when-a-connection-is-refused"),
            Self::RefusedCertificate => ("refused-certificate", "docs/operate/tls.md#when-a-connection-is-refused"),
            Self::NoMember => ("no-member", "docs/operate/failed-start.md"),
            Self::TwoClusters => ("two-clusters", "docs/operate/recovery.md#old-members-of-a-replaced-cluster"),
            Self::Corrupt => ("corrupt", "docs/operate/damage.md#members-that-disagree"),
            Self::NoQuorum => ("no-quorum", "docs/operate/recovery.md"),
            Self::DiskFull => ("disk-full", "docs/operate/space.md#full-disk"),
            Self::SlowDisk => ("slow-disk", "docs/operate/slow-disk.md"),
            Self::NoSpace => ("nospace", "docs/operate/space.md#nospace"),
            Self::UnrepairedFile => ("unrepaired-file", "docs/operate/damage.md#while-the-member-runs"),
            Self::Login => ("login", "docs/operate/users.md"),
            Self::Stalled => ("stalled", "docs/operate/slow-disk.md"),
            Self::MemberDown => ("member-down", "docs/operate/failed-start.md"),
            Self::MemberCutOff => ("member-cut-off", "docs/operate/tls.md#when-a-connection-is-refused"),
            Self::MemberUnstarted => ("member-unstarted", "docs/operate/members.md#add-a-member"),
            Self::Endpoint => ("endpoint", "docs/operate/failover.md"),
            Self::Quota => ("quota", "docs/operate/space.md#quota"),
            Self::PrefixQuota => ("prefix-quota", "docs/operate/quotas.md"),
            Self::Compaction => ("compaction", "docs/operate/space.md#compaction"),
            Self::Backups => ("backups", "docs/operate/continuous-backups.md#monitoring"),
            Self::DamagedFile => ("damaged-file", "docs/operate/damage.md"),
            Self::Clock => ("clock", "docs/operate/doctor.md#clocks"),
            Self::ClientCertificate => ("client-certificate", "docs/operate/certificates.md#certificates-of-clients"),
            Self::FileDescriptors => ("file-descriptors", "docs/operate/sizing.md#file-descriptors"),
            Self::Versions => ("versions", "docs/operate/upgrade.md"),
            Self::Unchecked => ("unchecked", "docs/operate/doctor.md#what-it-needs"),
        }
    }
}

/// How urgent a finding is. The alerting rules have the same two levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    /// Requests fail, or data is at risk.
    Critical,
    Warning,
}

impl Severity {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
        }
    }
}

#[derive(Debug)]
pub(super) struct Finding {
    pub(super) severity: Severity,
    pub(super) cause: Cause,
    /// What is wrong and how that is known, without a final full stop.
    pub(super) text: String,
    pub(super) steps: Vec<Step>,
}

#[derive(Debug)]
pub(super) struct Step {
    /// A sentence without its final full stop or colon.
    pub(super) text: String,
    /// The members on whose machines the user should run the command. If empty, the command is for the user's current
    /// shell.
    pub(super) machines: Vec<String>,
    pub(super) command: Option<String>,
}

impl Finding {
    pub(super) fn new(severity: Severity, cause: Cause, text: impl Into<String>) -> Self {
        Self { severity, cause, text: text.into(), steps: Vec::new() }
    }

    pub(super) fn critical(cause: Cause, text: impl Into<String>) -> Self {
        Self::new(Severity::Critical, cause, text)
    }

    pub(super) fn warning(cause: Cause, text: impl Into<String>) -> Self {
        Self::new(Severity::Warning, cause, text)
    }

    /// Adds a step that has no command.
    pub(super) fn advise(mut self, text: impl Into<String>) -> Self {
        self.steps.push(Step { text: text.into(), machines: Vec::new(), command: None });
        self
    }

    /// Adds a step that tells the user to run `command` in their current shell.
    pub(super) fn suggest(self, text: impl Into<String>, command: impl Into<String>) -> Self {
        self.suggest_on(&[], text, command)
    }

    /// Adds a step that tells the user to run `command` on the machines of these members.
    pub(super) fn suggest_on(
        mut self,
        machines: &[String],
        text: impl Into<String>,
        command: impl Into<String>,
    ) -> Self {
        self.steps.push(Step { text: text.into(), machines: machines.to_vec(), command: Some(command.into()) });
        self
    }
}

/// Joins names for use in a sentence: "m1, m2 and m3".
pub(super) fn listed(names: &[String]) -> String {
    match names {
        [others @ .., last] if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    }
}

/// Formats a duration in the largest unit that it contains at least twice: "90 min", "2 h".
pub(super) fn age(seconds: f64) -> String {
    let units = [(86_400.0, "days"), (3_600.0, "h"), (60.0, "min")];
    let (size, unit) = units.into_iter().find(|(size, _)| seconds >= 2.0 * size).unwrap_or((1.0, "s"));
    format!("{:.0} {unit}", (seconds / size).max(0.0))
}

/// A Unix time to the minute, in UTC.
pub(super) fn date(seconds: i64) -> String {
    let time = crate::log::timestamp(std::time::Duration::from_secs(seconds.try_into().unwrap_or(0)));
    let minutes = time.rsplit_once(':').map_or(&*time, |(minutes, _)| minutes);
    format!("{} UTC", minutes.replace('T', " "))
}
