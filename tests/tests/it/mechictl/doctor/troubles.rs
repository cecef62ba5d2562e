//! The staged troubles: how each is brought about, what the doctor must call it, and how its steps end it.

use super::site::{DAY_NANOS, Site, commands, is};
use mechi_harness::{oracle, wait};
use serde_json::Value;
use std::time::Duration;

pub(super) struct Trouble {
    pub(super) cause: &'static str,
    /// What the finding must name.
    pub(super) words: &'static str,
    pub(super) stage: fn(&mut Site),
    /// Follows the finding's steps. Where a step is in prose, this does what a person would.
    pub(super) end: fn(&mut Site, &Value),
}

fn type_first_command(site: &mut Site, finding: &Value) {
    site.follow(commands(finding)[0]);
}

fn follow_first_step_on_a_machine(site: &mut Site, finding: &Value) {
    let steps = finding["steps"].as_array().expect("a finding has steps");
    site.follow(steps.iter().find(|step| step["machines"][0].is_string()).expect("a step names a machine"));
}

fn type_all_commands(site: &mut Site, finding: &Value) {
    for step in commands(finding) {
        site.follow(step);
    }
}

/// Asserts that a step in prose says what the test then does.
fn assert_advises(finding: &Value, words: &str) {
    assert!(finding["steps"].to_string().contains(words), "{finding} does not advise {words:?}");
}

// Members.

pub(super) const STOPPED_MEMBER: Trouble = Trouble {
    cause: "member-down",
    words: "m2 is down",
    stage: |site| site.kill(1),
    end: follow_first_step_on_a_machine,
};

pub(super) const FROZEN_MEMBER: Trouble = Trouble {
    cause: "member-down",
    words: "m2 hangs",
    stage: |site| assert!(site.cluster.freeze(1).expect("it gets the signal")),
    end: follow_first_step_on_a_machine,
};

pub(super) const LOST_QUORUM: Trouble = Trouble {
    cause: "no-quorum",
    words: "m1 is down",
    stage: |site| {
        site.kill(0);
        site.kill(1);
    },
    end: follow_first_step_on_a_machine,
};

/// No login works then, so the doctor has only the reports without names.
pub(super) const LOST_QUORUM_WITH_PASSWORD: Trouble = Trouble {
    cause: "no-quorum",
    words: "no connection to the members",
    stage: |site| {
        site.shell.must("mechictl user add root:secret && mechictl auth enable");
        site.shell.0.insert("ETCDCTL_USER", "root:secret".into());
        (LOST_QUORUM.stage)(site);
    },
    end: follow_first_step_on_a_machine,
};

pub(super) const ALL_STOPPED: Trouble = Trouble {
    cause: "no-member",
    words: "nothing listens",
    stage: |site| site.cluster.stop_all().expect("they stop"),
    end: follow_first_step_on_a_machine,
};

fn repair_network(site: &mut Site, finding: &Value) {
    assert_advises(finding, "Repair the network");
    site.cluster.heal();
}

pub(super) const ISOLATED_MEMBER: Trouble = Trouble {
    cause: "member-cut-off",
    words: "m2 runs, but knows no leader",
    stage: |site| site.cluster.isolate(1),
    end: repair_network,
};

pub(super) const ALL_ISOLATED: Trouble = Trouble {
    cause: "no-quorum",
    words: "do not recover or restore",
    stage: |site| {
        site.cluster.isolate(0);
        site.cluster.isolate(1);
    },
    end: repair_network,
};

pub(super) const ALL_ISOLATED_WITH_PASSWORD: Trouble = Trouble {
    stage: |site| {
        site.shell.must("mechictl user add root:secret && mechictl auth enable");
        site.shell.0.insert("ETCDCTL_USER", "root:secret".into());
        (ALL_ISOLATED.stage)(site);
    },
    ..ALL_ISOLATED
};

pub(super) const UNSTARTED_MEMBER: Trouble = Trouble {
    cause: "member-unstarted",
    words: "has not started",
    stage: |site| {
        site.shell.must(&format!("mechictl member add m4 --peer-urls=http://127.0.0.1:{}", site.unused_port));
    },
    end: type_first_command,
};

pub(super) const OLDER_MEMBER: Trouble = Trouble {
    cause: "versions",
    words: "different versions",
    stage: |site| {
        let release = oracle::released_mechi().expect("the test has checked");
        mechi_tests::released::go_back(&mut site.cluster.members[2], &release);
    },
    end: |site, finding| {
        assert_advises(finding, "Finish the upgrade");
        site.cluster.members[2].swap(&oracle::mechi());
    },
};

// Space.

pub(super) const NOSPACE_BY_HISTORY: Trouble = Trouble {
    cause: "nospace",
    words: "The largest prefix is /app/hot/",
    stage: |site| site.shell.fill_quota(|_| "/app/hot/key".into()),
    end: |site, finding| {
        type_all_commands(site, finding);
        assert_eq!(site.shell.must("mechictl get --keys-only --prefix /app/").trim(), "/app/hot/key");
    },
};

pub(super) const NOSPACE_BY_KEYS: Trouble = Trouble {
    cause: "nospace",
    words: "The largest prefix is /old/",
    stage: |site| site.shell.fill_quota(|n| format!("/old/{n}")),
    end: |site, finding| {
        assert!(!finding.to_string().contains("alarm disarm"), "the alarm would return at once: {finding}");
        assert_advises(finding, "Delete keys that are not needed");
        site.shell.must("mechictl del --prefix /old/");

        let has_next_steps = |findings: &[Value]| findings.first().is_some_and(|first| is(first, "nospace", "disarm"));
        let findings = site.shell.wait_for("the doctor has the remaining steps", has_next_steps);
        type_all_commands(site, &findings[0]);
    },
};

pub(super) const FORGOTTEN_ALARM: Trouble = Trouble {
    cause: "nospace",
    words: "There is room again",
    stage: |site| {
        site.shell.fill_quota(|_| "/app/key".into());
        let revision = r#"$(mechictl get none -w fields | sed -n 's/"Revision" : //p')"#;
        site.shell.must(&format!("mechictl compaction {revision}"));
    },
    end: type_first_command,
};

fn overwrite(site: &Site, times: usize) {
    for _ in 0..times {
        site.shell.put_large("/app/key").ok();
    }
}

pub(super) const NEARLY_FULL: Trouble =
    Trouble { cause: "quota", words: "/app/", stage: |site| overwrite(site, 11), end: type_all_commands };

pub(super) const NEVER_COMPACTED: Trouble = Trouble {
    cause: "compaction",
    words: "--auto-compaction-retention",
    stage: |site| overwrite(site, 9),
    end: type_all_commands,
};

pub(super) const FULL_PREFIX: Trouble = Trouble {
    cause: "prefix-quota",
    words: "/jobs/ is at 100 % of the quota rule /jobs/",
    stage: |site| {
        site.shell.must("mechictl quota set /jobs/ --keys=1 && mechictl put /jobs/1 x");
    },
    end: |site, finding| {
        type_all_commands(site, finding);
        assert_advises(finding, "raise the rule");
        site.shell.must("mechictl quota set /jobs/ --keys=10");
    },
};

/// It needs small disks.
pub(super) const FULL_DISK: Trouble = Trouble {
    cause: "disk-full",
    words: "the disk of m3 is full",
    stage: |site| {
        let disk = site.cluster.disk(2).expect("it has a small disk").display().to_string();
        let free_bytes = format!("$(($(stat -f -c '%a * %S' {disk})))");
        site.shell.must(&format!("fallocate -l $(({free_bytes} - 1000000)) {disk}/filler"));

        let put = format!("mechictl put k v --endpoints={}", site.cluster.members[2].client_url());
        wait::blocking("the member refuses a put", || site.shell.run(&put).err.contains("the disk of m3 is full"));
    },
    end: |site, finding| {
        assert_advises(finding, "Remove other programs' files");
        std::fs::remove_file(site.cluster.data_dir(2).join("filler")).expect("the file exists");
    },
};

// Machines.

pub(super) const SLOW_DISK: Trouble = Trouble {
    cause: "slow-disk",
    words: "the disk of m3 is slow",
    stage: |site| {
        site.shim(2).slow_fsyncs(Duration::from_millis(400)).expect("the file is writable");

        // Only writes show a slow disk. They end with the file.
        let writing = site.path("writing").display().to_string();
        site.shell.must(&format!(
            "touch {writing}; (while [ -e {writing} ]; do mechictl put tick tock; sleep 1; done) >/dev/null 2>&1 &"
        ));
    },
    end: |site, finding| {
        assert_advises(finding, "what else loads the disk");
        site.shim(2).slow_fsyncs(Duration::ZERO).expect("the file is writable");
        std::fs::remove_file(site.path("writing")).expect("the file exists");
    },
};

pub(super) const WRONG_CLOCK: Trouble = Trouble {
    cause: "clock",
    words: "the clock of m3 is 3 min ahead",
    stage: |site| site.shim(2).shift_clock(180 * 1_000_000_000).expect("the file is writable"),
    end: follow_first_step_on_a_machine,
};

pub(super) const BROKEN_BACKUP_TARGET: Trouble = Trouble {
    cause: "backups",
    words: "fails to write backups",
    stage: |site| {
        let target = site.path("backups").display().to_string();
        site.shell.must(&format!("mv {target} {target}.away && touch {target} && mechictl put changed yes"));
    },
    end: |site, finding| {
        assert_advises(finding, "Repair the target");
        let target = site.path("backups").display().to_string();
        site.shell.must(&format!("rm {target} && mv -T {target}.away {target}"));
    },
};

// Certificates and logins.

pub(super) const OWN_CERTIFICATE_EXPIRED: Trouble = Trouble {
    cause: "own-certificate",
    words: "--cert has expired",
    stage: |site| site.reissue("clients/root", 366, "add-client root"),
    end: type_first_command,
};

pub(super) const OWN_CERTIFICATE_EXPIRES: Trouble = Trouble {
    cause: "own-certificate",
    words: "in 5 days",
    stage: |site| site.reissue("clients/root", 360, "add-client root"),
    end: type_first_command,
};

pub(super) const MEMBER_CERTIFICATE_EXPIRED: Trouble = Trouble {
    cause: "member-certificate",
    words: "--cert-file of m3",
    stage: |site| {
        // A member does not start with an expired certificate, so this one starts two days ago.
        site.kill(2);
        site.reissue("members/m3", 366, "add-member m3 --hosts 127.0.0.1");
        site.shim(2).shift_clock(-2 * DAY_NANOS).expect("the file is writable");
        site.cluster.spawn_only(2).expect("the member starts");
        site.cluster.members[2].log_with("serving client traffic");
        site.shim(2).shift_clock(0).expect("the file is writable");
    },
    end: type_first_command,
};

fn connect_as_app(site: &Site) {
    let own = site.path("certs/clients/app").display().to_string();
    let endpoint = site.cluster.members[0].client_url();
    site.shell.must(&format!("mechictl get k --endpoints={endpoint} --cert={own}/client.crt --key={own}/client.key"));
}

pub(super) const CLIENT_CERTIFICATE_EXPIRES: Trouble = Trouble {
    cause: "client-certificate",
    words: "the certificate of a client expires",
    stage: |site| {
        site.certs(360, "add-client app");
        connect_as_app(site);
        site.cluster.members[0].log_with("a client's certificate expires soon");
    },
    end: |site, finding| {
        type_first_command(site, finding);
        wait::blocking("the member sees the new certificate", || {
            connect_as_app(site);
            site.shell.findings("").iter().all(|finding| finding["cause"] != "client-certificate")
        });
    },
};

fn use_file(site: &mut Site, variable: &'static str, file: &str) {
    let path = site.path("certs").join(file).display().to_string();
    site.shell.0.insert(variable, path);
}

pub(super) const WRONG_CA: Trouble = Trouble {
    cause: "untrusted-server",
    words: "does not trust",
    stage: |site| use_file(site, "ETCDCTL_CACERT", "ca/clients-ca.crt"),
    end: |site, finding| {
        assert_advises(finding, "members-ca.crt");
        use_file(site, "ETCDCTL_CACERT", "clients/root/members-ca.crt");
    },
};

fn use_own_certificate(site: &mut Site, finding: &Value) {
    assert_advises(finding, "--cert and --key");
    use_file(site, "ETCDCTL_CERT", "clients/root/client.crt");
    use_file(site, "ETCDCTL_KEY", "clients/root/client.key");
}

pub(super) const NO_CERTIFICATE: Trouble = Trouble {
    cause: "refused-certificate",
    words: "this client has none",
    stage: |site| site.shell.0.retain(|variable, _| !["ETCDCTL_CERT", "ETCDCTL_KEY"].contains(variable)),
    end: use_own_certificate,
};

pub(super) const FOREIGN_CERTIFICATE: Trouble = Trouble {
    cause: "refused-certificate",
    words: "a CA that the member does not trust",
    stage: |site| {
        use_file(site, "ETCDCTL_CERT", "members/m1/peer.crt");
        use_file(site, "ETCDCTL_KEY", "members/m1/peer.key");
    },
    end: use_own_certificate,
};

fn change_scheme(site: &mut Site, from: &str, to: &str) {
    let endpoints = site.shell.0["ETCDCTL_ENDPOINTS"].replace(from, to);
    site.shell.0.insert("ETCDCTL_ENDPOINTS", endpoints);
}

pub(super) const WRONG_SCHEME: Trouble = Trouble {
    cause: "scheme",
    words: "TLS is required",
    stage: |site| change_scheme(site, "https:", "http:"),
    end: |site, finding| {
        assert_advises(finding, "https://");
        change_scheme(site, "http:", "https:");
    },
};

pub(super) const WRONG_PASSWORD: Trouble = Trouble {
    cause: "login",
    words: "is wrong",
    stage: |site| {
        site.shell.must("mechictl user add root:secret && mechictl auth enable");
        site.shell.0.insert("ETCDCTL_USER", "root:wrong".into());
    },
    end: |site, finding| {
        assert_advises(finding, "ETCDCTL_USER");
        site.shell.0.insert("ETCDCTL_USER", "root:secret".into());
    },
};
