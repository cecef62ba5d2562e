//! The table of all checks.

/// Defines [`Check`]. A row has its name in the output, which scripts may rely on, its page in the manual, and what it
/// examines: the `Cluster`, this client's `Setup`, or a line of a `Checklist`.
macro_rules! checks {
    ($($check:ident: $name:literal, $page:literal, $subject:ident;)*) => {
        /// What a finding is about. Findings of equal severity are sorted in the order of these variants, so each cause
        /// is listed before the problems that it can lead to.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Check {
            $($check,)*
        }

        impl Check {
            pub(crate) fn name(self) -> &'static str {
                match self {
                    $(Self::$check => $name,)*
                }
            }

            pub(crate) fn page(self) -> &'static str {
                match self {
                    $(Self::$check => concat!("docs/operate/", $page),)*
                }
            }
        }

        #[cfg(test)]
        const SUBJECTS: &[(Check, &str)] = &[$((Check::$check, stringify!($subject)),)*];
    };
}

checks! {
    // How this client reaches the cluster.
    OwnCertificate: "own-certificate", "certificates.md#renew", Setup;
    Scheme: "scheme", "tls.md#when-a-connection-is-refused", Setup;
    MemberCertificate: "member-certificate", "certificates.md#renew", Cluster;
    UntrustedServer: "untrusted-server", "tls.md#when-a-connection-is-refused", Setup;
    RefusedCertificate: "refused-certificate", "tls.md#when-a-connection-is-refused", Setup;
    NoMember: "no-member", "failed-start.md", Cluster;
    TwoClusters: "two-clusters", "recovery.md#old-members-of-a-replaced-cluster", Setup;

    // The members.
    Corrupt: "corrupt", "damage.md#members-that-disagree", Cluster;
    Takeover: "takeover", "migration.md", Cluster;
    NoQuorum: "no-quorum", "recovery.md", Cluster;
    DiskFull: "disk-full", "space.md#full-disk", Cluster;
    SlowDisk: "slow-disk", "slow-disk.md", Cluster;
    NoSpace: "nospace", "space.md#nospace", Cluster;
    UnrepairedFile: "unrepaired-file", "damage.md#while-the-member-runs", Cluster;
    Login: "login", "users.md", Setup;
    Restarts: "restarts", "restart.md", Cluster;
    Stalled: "stalled", "slow-disk.md", Cluster;
    MemberDown: "member-down", "failed-start.md", Cluster;
    MemberCutOff: "member-cut-off", "tls.md#when-a-connection-is-refused", Cluster;
    MemberUnstarted: "member-unstarted", "members.md#add-a-member", Cluster;
    MemberStarting: "member-starting", "failed-start.md", Cluster;
    Memory: "memory", "sizing.md#when-memory-runs-short", Cluster;
    Elections: "elections", "failover.md", Cluster;

    // Their clients.
    DeniedClient: "denied-client", "users.md", Cluster;
    RefusedClient: "refused-client", "tls.md#when-a-connection-is-refused", Cluster;
    LargeRequests: "large-requests", "doctor.md#clients", Cluster;
    Overload: "overload", "inspect.md#load-top", Cluster;
    MissingRevision: "missing-revision", "doctor.md#clients", Cluster;
    SlowRequests: "slow-requests", "inspect.md#load-top", Cluster;
    LostLease: "lost-lease", "doctor.md#clients", Cluster;
    SlowWatchers: "slow-watchers", "inspect.md#load-top", Cluster;

    // What will become a trouble.
    Endpoint: "endpoint", "failover.md", Setup;
    TwoVoters: "two-voters", "members.md#add-a-member", Cluster;
    Quota: "quota", "space.md#quota", Cluster;
    PrefixQuota: "prefix-quota", "quotas.md", Cluster;
    Compaction: "compaction", "space.md#compaction", Cluster;
    Backups: "backups", "continuous-backups.md#monitoring", Cluster;
    DamagedFile: "damaged-file", "damage.md", Cluster;
    Clock: "clock", "doctor.md#clocks", Cluster;
    ClientCertificate: "client-certificate", "certificates.md#certificates-of-clients", Cluster;
    FileDescriptors: "file-descriptors", "sizing.md#file-descriptors", Cluster;
    LostLog: "lost-log", "logs.md", Cluster;
    Versions: "versions", "upgrade.md", Cluster;
    Unchecked: "unchecked", "doctor.md#what-it-needs", Setup;

    // `security status`.
    Encryption: "encryption", "tls.md#check-the-setup", Checklist;
    TlsVersions: "TLS versions", "tls.md#check-the-setup", Checklist;
    Certificate: "certificate", "tls.md#check-the-setup", Checklist;
    RequiredCertificates: "client certificates", "tls.md#check-the-setup", Checklist;
    Authentication: "authentication", "tls.md#check-the-setup", Checklist;
    PeerCertificates: "peer certificates", "tls.md#check-the-setup", Checklist;
    AdvertisedUrls: "advertised URLs", "tls.md#check-the-setup", Checklist;
    FileMode: "file mode", "tls.md#check-the-setup", Checklist;

    // `migrate check`.
    EtcdVersion: "version", "migration.md", Checklist;
    Health: "health", "migration.md", Checklist;
    ClientUrl: "client URL", "migration.md", Checklist;
    PeerUrl: "peer URL", "migration.md", Checklist;
    Members: "members", "migration.md", Checklist;
    Alarms: "alarms", "migration.md", Checklist;
    Size: "size", "migration.md", Checklist;
    Data: "data", "migration.md", Checklist;
    Items: "users, leases", "migration.md", Checklist;
}

#[cfg(test)]
mod tests {
    use super::*;
    use saphyr::{LoadableYamlNode, Yaml};
    use std::collections::BTreeSet;

    fn read(path: &str) -> String {
        std::fs::read_to_string(format!("{}/../{path}", env!("CARGO_MANIFEST_DIR"))).expect(path)
    }

    fn names(is_wanted: impl Fn(&str) -> bool) -> Vec<&'static str> {
        SUBJECTS.iter().filter(|(_, subject)| is_wanted(subject)).map(|(check, _)| check.name()).collect()
    }

    #[test]
    fn each_trouble_of_the_cluster_has_an_alert_and_each_alert_has_a_finding() {
        let text = read("deploy/monitoring/alerts.yml");
        let file = Yaml::load_from_str(&text).unwrap();

        let mut alerted = BTreeSet::new();
        for rule in file[0]["groups"][0]["rules"].as_sequence().unwrap() {
            let findings = rule["annotations"].as_mapping_get("findings").and_then(Yaml::as_str);
            alerted.extend(findings.unwrap_or_else(|| panic!("{:?} names no finding", rule["alert"])).split(' '));
        }
        assert_eq!(alerted, BTreeSet::from_iter(names(|subject| subject == "Cluster")));
    }

    #[test]
    fn the_manual_lists_the_doctors_checks_in_their_order_and_has_each_page() {
        let manual = read("docs/operate/doctor.md");
        let rows = manual.lines().skip_while(|line| !line.starts_with("| cause |")).skip(2);
        let cells = rows.map_while(|row| row.split('|').nth(1));
        let listed = Vec::from_iter(cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)));
        assert_eq!(listed, names(|subject| subject != "Checklist"));

        for (check, _) in SUBJECTS {
            let (path, anchor) = check.page().split_once('#').unwrap_or((check.page(), ""));
            let slug = |title: &str| title.to_lowercase().replace([':', '`'], "").replace(' ', "-");
            let has_anchor = read(path).lines().any(|line| line.starts_with('#') && slug(line).ends_with(anchor));
            assert!(has_anchor, "{}", check.page());
        }
    }
}
