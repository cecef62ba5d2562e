//! `mechictl doctor` names the cause of each staged trouble first, and its steps end it. Other commands name the cause
//! of a failed call, too.

mod service;
mod site;
mod troubles;

use mechi_client::pb::{AlarmRequest, AlarmType, alarm_request::AlarmAction};
use mechi_harness::cluster::Cluster;
use mechi_harness::port::Port;
use mechi_harness::process::{Kind, Server};
use mechi_harness::{fixtures, oracle, wait};
use serde_json::Value;
use site::{QUOTA, Shell, Site, commands, is};
use troubles::*;

/// Stages the troubles, and ends them in their order. Each must be the first finding in its turn, with none beside it
/// but those of the remaining troubles.
fn stage_and_end(troubles: &[Trouble]) {
    let mut site = Site::start(troubles.iter().any(|trouble| trouble.cause == FULL_DISK.cause));
    for trouble in troubles.iter().rev() {
        (trouble.stage)(&mut site);
    }
    end(&mut site, troubles);
}

fn end(site: &mut Site, troubles: &[Trouble]) {
    for (turn, trouble) in troubles.iter().enumerate() {
        // A client that gets to no running member sees the stopped ones, but cannot know about the quorum.
        let is_part_of = |finding: &Value, staged: &Trouble| {
            let is_hidden_quorum = staged.cause == "no-quorum" && trouble.cause != staged.cause;
            finding["cause"] == staged.cause || (is_hidden_quorum && finding["cause"] == "member-down")
        };
        let is_true = |finding: &Value| troubles[turn..].iter().any(|staged| is_part_of(finding, staged));
        let findings = site.shell.wait_for(&format!("the first finding is {}", trouble.cause), |findings| {
            findings.first().is_some_and(|first| is(first, trouble.cause, trouble.words))
                && findings.iter().all(is_true)
        });
        println!("{}", site.shell.run("mechictl doctor").said);

        let page = findings[0]["page"].as_str().expect("it names a page").split('#').next().unwrap_or_default();
        assert!(std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page).exists(), "{page}");
        (trouble.end)(site, &findings[0]);
    }

    site.shell.wait_until_healthy();
    site.shell.must("mechictl put works again");
}

#[test]
fn each_command_names_an_expired_certificate_a_lost_quorum_and_an_alarm_and_the_doctor_ends_them() {
    let troubles = [OWN_CERTIFICATE_EXPIRED, LOST_QUORUM, NOSPACE_BY_HISTORY];
    let mut site = Site::start(false);

    (NOSPACE_BY_HISTORY.stage)(&mut site);
    for line in ["put k v", "endpoint health"] {
        site.shell.explains(line, "the alarm NOSPACE is raised");
    }

    (LOST_QUORUM.stage)(&mut site);
    for line in ["get k", "del k", "member list", "alarm list", "du"] {
        let ran = site.shell.explains(line, "the cluster has no quorum");
        assert_eq!((ran.code, &*ran.out), (Some(1), ""), "{line}");
    }

    (OWN_CERTIFICATE_EXPIRED.stage)(&mut site);
    for line in ["endpoint health", "endpoint status", "security status", "top --once"] {
        site.shell.explains(line, "--cert has expired");
    }

    end(&mut site, &troubles);
}

#[test]
fn a_refused_login_is_explained_and_the_suggested_command_has_no_password() {
    let server = Server::mechi(&["--bcrypt-cost=4"]).started();
    let shell = Shell::at(&server.endpoint());
    shell.must("mechictl user add root:secret && mechictl user add app:secret && mechictl auth enable");

    shell.explains("get k", "authentication is enabled");
    shell.explains("get k --user=app:wrong", r#"the password of "app" is wrong"#);
    shell.explains("get k --user=app:secret", r#"no role of "app" permits this"#);
    // It cannot tell whether the URLs are safe.
    shell.explains("security status", "authentication is enabled");

    let mut without_permissions = shell.clone();
    without_permissions.0.insert("ETCDCTL_USER", "app:secret".into());
    without_permissions.wait_until_healthy();

    server.must_kill();
    let ran = shell.explains("get k --user=app:secret", "nothing listens");
    assert!(ran.err.ends_with("Next: mechictl --user=app doctor\n") && !ran.err.contains("secret"), "{}", ran.err);
}

#[tokio::test(flavor = "multi_thread")]
async fn beside_the_alarm_corrupt_no_step_disarms_the_alarms() {
    let (server, client) = fixtures::served(Kind::Mechi).await;
    for kind in [AlarmType::Nospace, AlarmType::Corrupt] {
        let request = AlarmRequest { action: AlarmAction::Activate.into(), member_id: 7, alarm: kind.into() };
        client.alarm(request).await.expect("the alarm is raised");
    }

    let is_first = |findings: &[Value]| findings.first().is_some_and(|first| first["cause"] == "corrupt");
    let findings = Shell::at(&server.endpoint()).wait_for("the first finding is corrupt", is_first);
    assert!(!Value::from(findings).to_string().contains("alarm disarm"));
}

#[test]
fn endpoints_of_two_clusters_and_unreadable_metrics_are_findings() {
    let http_port = Port::keep();
    let http_url = format!("http://127.0.0.1:{http_port}");
    let grpc_only = Server::mechi(&[&format!("--listen-client-http-urls={http_url}")]);
    grpc_only.spawn_only().expect("the program starts");
    let other = Server::mechi(&[]).started();

    let both = Shell::at(&format!("{},{}", grpc_only.endpoint(), other.endpoint()));
    both.wait_for("two clusters", |findings| matches!(findings, [only] if only["cause"] == "two-clusters"));

    let shell = Shell::at(&grpc_only.endpoint());
    shell.wait_for("no metrics", |findings| matches!(findings, [only] if is(only, "unchecked", "--metrics-urls")));
    wait::blocking("the flag ends it", || shell.findings(&format!("--metrics-urls={http_url}")).is_empty());
}

#[test]
fn two_clusters_are_told_apart_where_the_login_fails() {
    let servers = ["one", "other"].map(|password| {
        let server = Server::mechi(&["--bcrypt-cost=4"]).started();
        Shell::at(&server.endpoint()).must(&format!("mechictl user add root:{password} && mechictl auth enable"));
        server
    });

    let mut both = Shell::at(&format!("{},{}", servers[0].endpoint(), servers[1].endpoint()));
    both.0.insert("ETCDCTL_USER", "root:one".into());
    both.wait_for("two clusters", |findings| matches!(findings, [only] if only["cause"] == "two-clusters"));
}

#[test]
fn a_peer_url_among_the_endpoints_and_a_timeout_of_zero_are_named() {
    let server = Server::mechi(&[]).started();
    let shell = Shell::at(&format!("{},{}", server.endpoint(), server.peer_url()));

    shell.wait_for("a peer URL", |findings| matches!(findings, [only] if is(only, "endpoint", "not their peer URLs")));
    shell.run("mechictl doctor --command-timeout=0s").fails_with("--command-timeout must be above 0");
}

#[test]
fn a_user_who_cannot_see_the_history_is_not_advised_to_discard_it() {
    let server = Server::mechi(&[QUOTA, "--bcrypt-cost=4"]).started();
    let mut shell = Shell::at(&server.endpoint());
    shell.must(
        "mechictl user add root:secret && mechictl user add app:secret && mechictl role add app &&
         mechictl role grant-permission app read /app/ --prefix && mechictl user grant-role app app &&
         mechictl put /app/key value && mechictl auth enable",
    );
    shell.0.insert("ETCDCTL_USER", "root:secret".into());
    let mut app = shell.clone();
    app.0.insert("ETCDCTL_USER", "app:secret".into());

    for _ in 0..9 {
        shell.put_large("/secret/key").ok();
    }
    app.wait_for("it cannot tell", |findings| matches!(findings, [only] if is(only, "unchecked", "as root")));

    shell.fill_quota(|n| format!("/secret/{n}"));
    let findings = app.wait_for("nospace", |findings| matches!(findings, [only] if is(only, "nospace", "as root")));
    assert!(commands(&findings[0]).is_empty() && !findings[0].to_string().contains("/app/"), "{}", findings[0]);
}

#[test]
fn a_certificate_of_no_user_gets_no_clean_bill_and_no_advice_to_discard_the_history() {
    let site = Site::start(false);
    site.certs(10, "add-client stranger");
    site.shell.must("mechictl user add root:secret && mechictl auth enable");

    let mut stranger = site.shell.clone();
    for variable in ["ETCDCTL_CERT", "ETCDCTL_KEY"] {
        stranger.0.insert(variable, site.shell.0[variable].replace("/clients/root/", "/clients/stranger/"));
    }

    for _ in 0..9 {
        site.shell.put_large("key").ok();
    }
    stranger.wait_for("it cannot tell", |findings| matches!(findings, [only] if is(only, "unchecked", "as root")));

    site.shell.fill_quota(|_| "key".into());
    let findings = stranger.wait_for("nospace", |findings| matches!(findings, [only] if only["cause"] == "nospace"));
    assert!(commands(&findings[0]).is_empty(), "{}", findings[0]);
}

#[test]
fn the_steps_end_nospace_on_etcd() {
    for program in [oracle::etcd(), oracle::newest(Kind::Etcd)] {
        let mut server = Server::temporary(Kind::Etcd, &[QUOTA]).expect("a temporary folder");
        server.program = Some(program);
        let server = server.started();
        let shell = Shell::at(&server.endpoint());
        shell.wait_until_healthy();

        shell.fill_quota(|_| "key".into());
        let has_defrag = |findings: &[Value]| findings.first().is_some_and(|first| is(first, "nospace", "defrag"));
        for step in commands(&shell.wait_for("the first finding is nospace", has_defrag)[0]) {
            shell.must(step["command"].as_str().expect("it has a command"));
        }
        shell.wait_until_healthy();
        shell.put_large("key").ok();
    }
}

mod long {
    use super::*;

    macro_rules! staged {
        ($($name:ident: $($trouble:ident),+;)*) => {
            $(#[test]
            fn $name() {
                stage_and_end(&[$($trouble),+]);
            })*
        };
    }

    staged! {
        stopped_member: STOPPED_MEMBER;
        frozen_member: FROZEN_MEMBER;
        lost_quorum: LOST_QUORUM;
        lost_quorum_with_password: LOST_QUORUM_WITH_PASSWORD;
        all_stopped: ALL_STOPPED;
        isolated_member: ISOLATED_MEMBER;
        all_isolated: ALL_ISOLATED;
        all_isolated_with_password: ALL_ISOLATED_WITH_PASSWORD;
        unstarted_member: UNSTARTED_MEMBER;
        nospace_by_history: NOSPACE_BY_HISTORY;
        nospace_by_keys: NOSPACE_BY_KEYS;
        forgotten_alarm: FORGOTTEN_ALARM;
        nearly_full: NEARLY_FULL;
        never_compacted: NEVER_COMPACTED;
        full_prefix: FULL_PREFIX;
        full_disk: FULL_DISK;
        slow_disk: SLOW_DISK;
        wrong_clock: WRONG_CLOCK;
        broken_backup_target: BROKEN_BACKUP_TARGET;
        own_certificate_expired: OWN_CERTIFICATE_EXPIRED;
        own_certificate_expires: OWN_CERTIFICATE_EXPIRES;
        member_certificate_expired: MEMBER_CERTIFICATE_EXPIRED;
        client_certificate_expires: CLIENT_CERTIFICATE_EXPIRES;
        wrong_ca: WRONG_CA;
        no_certificate: NO_CERTIFICATE;
        foreign_certificate: FOREIGN_CERTIFICATE;
        wrong_scheme: WRONG_SCHEME;
        wrong_password: WRONG_PASSWORD;
    }

    staged! {
        lost_quorum_and_nospace_by_history: LOST_QUORUM, NOSPACE_BY_HISTORY;
        own_certificate_expired_and_lost_quorum: OWN_CERTIFICATE_EXPIRED, LOST_QUORUM;
        nospace_by_keys_and_stopped_member: NOSPACE_BY_KEYS, STOPPED_MEMBER;
        slow_disk_and_nearly_full: SLOW_DISK, NEARLY_FULL;
        member_certificate_expired_and_stopped_member: MEMBER_CERTIFICATE_EXPIRED, STOPPED_MEMBER;
        full_disk_and_unstarted_member: FULL_DISK, UNSTARTED_MEMBER;
        wrong_ca_and_forgotten_alarm: WRONG_CA, FORGOTTEN_ALARM;
        wrong_password_and_full_prefix: WRONG_PASSWORD, FULL_PREFIX;
        isolated_member_and_wrong_clock: ISOLATED_MEMBER, WRONG_CLOCK;
        frozen_member_and_never_compacted: FROZEN_MEMBER, NEVER_COMPACTED;
    }

    #[test]
    fn clients_are_not_sent_away_from_every_member_when_all_disks_are_slow() {
        let mut site = Site::start(false);
        (SLOW_DISK.stage)(&mut site);
        for n in 0..2 {
            site.shim(n).slow_fsyncs(std::time::Duration::from_millis(400)).expect("the file is writable");
        }

        let are_all_slow =
            |findings: &[Value]| findings.iter().filter(|found| found["cause"] == "slow-disk").count() == 3;
        let findings = Value::from(site.shell.wait_for("all disks are slow", are_all_slow));
        assert!(!findings.to_string().contains("out of your clients' endpoints"), "{findings}");
    }

    #[test]
    fn older_member() {
        if oracle::released_mechi().is_some() {
            stage_and_end(&[OLDER_MEMBER]);
        }
    }

    #[test]
    fn a_lost_quorum_is_named_on_etcd_and_on_0_4_0() {
        let Some(released) = oracle::released_mechi() else { return };

        for (kind, program) in [(Kind::Etcd, oracle::newest(Kind::Etcd)), (Kind::Mechi, released)] {
            let cluster = Cluster::direct(kind, Some(&program), 3, &[]).expect("the members start");
            let shell = Shell::at(&cluster.members[0].endpoint());
            shell.wait_until_healthy();

            cluster.members[1].must_kill();
            shell.wait_for("m2 is down", |findings| matches!(findings, [only] if is(only, "member-down", "Start it")));
            cluster.members[2].must_kill();
            shell.wait_for("no quorum", |findings| matches!(findings, [only] if is(only, "no-quorum", "m3 is down")));
            shell.explains("get k", "the cluster has no quorum");
        }
    }

    #[test]
    fn commands_without_a_timeout_name_a_lost_quorum_and_an_unconfirmed_lease_is_not_called_expired() {
        let site = Site::start(false);
        let read = |name: &str| std::fs::read_to_string(site.path(name)).unwrap_or_default();
        let in_background = |line: &str, name: &str| {
            let file = site.path(name).display().to_string();
            site.shell.must(&format!("(timeout 60 mechictl {line}; echo exit code $?) >{file} 2>&1 &"));
        };

        in_background("lease keep-alive $(mechictl lease grant 20 | cut -d' ' -f2)", "kept");
        wait::blocking("the lease is kept alive", || read("kept").contains("keepalived"));
        site.kill(0);
        site.kill(1);

        in_background("user list", "listed");
        wait::blocking("it names the cause", || read("listed").contains("Still waiting: the cluster has no quorum"));
        wait::blocking("both have ended", || {
            read("kept").contains("exit code") && read("listed").contains("exit code")
        });
        assert!(read("kept").ends_with("exit code 2\n") && !read("kept").contains("expired"), "{}", read("kept"));
    }

    #[test]
    fn an_aged_cluster_under_writes_never_has_a_finding() {
        let mut site = Site::start(false);
        site.shell.must(
            "mechictl user add root:secret && mechictl auth enable && mechictl quota set /app/ --keys=100 &&
             mechictl lease grant 3600 && for n in $(seq 30); do mechictl put /app/$n v; done &&
             mechictl compaction 20",
        );
        site.cluster.members[0].restart();
        site.shell.wait_until_healthy();

        site.kill(2);
        site.shell.must("mechictl member replace m3");
        std::fs::remove_dir_all(site.cluster.data_dir(2)).expect("it had data");
        site.cluster.members[2].flags.push("--initial-cluster-state=existing".into());
        site.cluster.spawn(2).expect("the new member serves");
        site.shell.must("mechictl move-leader m2");
        site.shell.must("mechi certs renew --all --dir=$(dirname $ETCDCTL_CERT)/../..");
        site.shell.wait_until_healthy();

        std::thread::scope(|scope| {
            let writer = scope.spawn(|| site.shell.must("for n in $(seq 150); do mechictl put /app/hot $n; done"));
            let mut runs = 0;
            while !writer.is_finished() || runs < 10 {
                for finding in site.shell.findings("--command-timeout=2m") {
                    // The disk of a busy machine can really be slow.
                    assert!(finding["cause"] == "slow-disk" || finding["cause"] == "slow-requests", "{finding}");
                }
                runs += 1;
            }
        });

        let summary = site.shell.run("mechictl doctor --command-timeout=2m").out;
        println!("{summary}");
        for fact in
            ["largest prefix is /app/", "last compaction: revision 20", "the last proven one is", "to expire is"]
        {
            assert!(summary.contains(fact), "{fact}: {summary}");
        }
    }
}
