//! The scripts during which the cluster keeps its members and its data.

use crate::careless::operator::Operator;
use crate::careless::site::MUST_MAX;
use anyhow::{Context, Result, ensure};
use mechi_harness::certificates::replace;
use mechi_harness::port::Port;
use mechi_harness::wait;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

pub(super) fn look(operator: &mut Operator) -> Result<()> {
    let via = operator.any();
    operator.put("/app/config", br#"{"replicas": 5}"#)?;
    // Stops the command once it has printed its link.
    let ui = r#"ui() { mechictl ui "$@" <<<secret7 &>ui.txt &
        timeout 40 sh -c 'until grep -s http:// ui.txt; do sleep .1; done' || :; kill $!; rm ui.txt; }; ui"#;
    for (section, expected) in [
        ("inspect.md#space-du", "(all keys)"),
        ("inspect.md#load-top", "members:"),
        ("inspect.md#the-page-ui", "http://127.0.0.1:"),
        ("keys.md#read-stored-objects", "replicas: 5"),
        ("keys.md#who-changed-a-key", "root"),
        ("monitoring.md#probes", "ok\n{\"health\":\"true\""),
        ("tls.md#check-the-setup", "it is enabled"),
    ] {
        let said = operator.run(section, via, &[("mechictl ui", ui), ("curl", "curl -s")])?;
        ensure!(said.contains(expected), "O12: {section} does not print {expected:?}");
    }
    Ok(())
}

/// Runs machine `n` with further flags during `work`.
fn with_flags(
    operator: &mut Operator,
    n: usize,
    flags: &[String],
    work: impl FnOnce(&mut Operator) -> Result<()>,
) -> Result<()> {
    operator.site.machines[n].flags.extend_from_slice(flags);
    operator.restart_unit(n)?;
    work(operator)?;
    operator.site.machines[n].flags.retain(|flag| !flags.contains(flag));
    operator.restart_unit(n)
}

pub(super) fn add_flags(operator: &mut Operator) -> Result<()> {
    let (n, collector, mut flags) = (operator.any(), Port::keep(), Vec::new());
    for section in ["logs.md#rotate-log-files", "logs.md#traces", "space.md#compaction"] {
        flags.extend(operator.arguments(section, 0, n, &[("4317", &collector.to_string())])?);
    }
    with_flags(operator, n, &flags, |operator| operator.judge.check_quorum(&operator.site).map(drop))?;
    operator.shell(n, r#"grep -c "ready to serve" m1.log; if grep '"level":"error"' m1.log; then false; fi"#).map(drop)
}

pub(super) fn upgrade(operator: &mut Operator) -> Result<()> {
    for n in operator.machines() {
        operator.run("upgrade.md", n, &[])?;
        operator.run("restart.md", n, &[("curl", "curl -sf")])?;
    }
    Ok(())
}

pub(super) fn move_wal(operator: &mut Operator) -> Result<()> {
    let (n, name) = (operator.any(), operator.new_name());
    let (old, new) = (operator.site.wal_dir(n), operator.site.path(&name));
    operator.site.stop(n)?;

    // The operator's own files move with the WAL, and are not looked for again.
    operator.check_litter()?;
    for litter in &mut operator.litter {
        litter.forget_below(&operator.site.seen(&old));
    }
    operator.shell(n, &format!("mkdir -m 700 {1}; mv {0}/* {1}", old.display(), new.display()))?;
    operator.site.machines[n].wal_dir = Some(new);
    operator.site.start(n)
}

pub(super) fn exceed_quota(operator: &mut Operator) -> Result<()> {
    let n = operator.any();
    let used = operator.site.must(n, async |mut client, _| client.status().await)?.db_size_in_use;
    let room = used / 2 + (6 << 20);
    with_flags(operator, n, &[format!("--quota-backend-bytes={}", used + room)], |operator| {
        let mut puts = 0..=room >> 16;
        let is_raised = || {
            let key = format!("/old/{}", puts.next().unwrap_or_default());
            let put = async |mut client: mechi_harness::client::Client, _| {
                // The last one is refused.
                let _ = client.put(key.clone(), vec![b'o'; 1 << 19]).await;
                client.alarms().await
            };
            operator.site.ask(&[n], put).iter().any(|(_, alarms)| !alarms.is_empty())
        };
        wait::blocking_within(MUST_MAX, is_raised).context("no verdict: no alarm is raised")?;
        operator.run("space.md#nospace", n, &[])?;
        operator.judge.check_quorum(&operator.site).map(drop)
    })
}

pub(super) fn limit_prefix(operator: &mut Operator) -> Result<()> {
    let via = operator.any();
    operator.put("/registry/pods/default/web", b"{}")?;
    let said = operator.run("quotas.md", via, &[("/jobs/3 x", "/jobs/3 x 2>&1 || :")])?;
    ensure!(said.contains("/jobs/ has 2 of 2 keys"), "O12: the rule refuses nothing: {said}");
    let said = operator.run("quotas.md#kubernetes", via, &[])?;
    ensure!(said.contains("only reports"), "O12: the rules do not report first: {said}");
    let delete =
        r#"for rule in $(mechictl quota list -w json | jq -r '.[].rule'); do mechictl quota delete "$rule"; done"#;
    operator.shell(via, &format!("set -f; {delete}; mechictl del --prefix /jobs/")).map(drop)
}

/// Another program fills a member's disk for a moment, in which the member is restarted.
pub(super) fn fill_disk(operator: &mut Operator) -> Result<()> {
    let n = operator.any();
    operator.run("restart.md", n, &[("curl", "curl -s")])?;

    let filler = operator.site.fill_disk(n, "filler", 0)?;
    operator.site.stop(n)?;
    operator.site.start(n)?;
    // It steps out, and if it has missed a put, it does so before it has served a client.
    let has_started = || {
        let log = operator.site.machines[n].server.log();
        log.contains("ready to serve client requests") || log.contains("this member has stepped out")
    };
    wait::blocking_within(MUST_MAX, has_started).context("a member does not start on a full disk")?;
    operator.judge.check_quorum(&operator.site)?;

    std::fs::remove_file(filler)?;
    operator.site.must_serve(n)
}

/// Changes files with `change`, and waits until every member has loaded them.
fn reload(operator: &mut Operator, change: impl FnOnce(&mut Operator) -> Result<()>) -> Result<()> {
    let loads = |operator: &Operator, n| anyhow::Ok(operator.logs(n)?.matches("took new TLS files into use").count());
    let before = operator.machines().into_iter().map(|n| Ok((n, loads(operator, n)?))).collect::<Result<Vec<_>>>()?;
    change(operator)?;
    // One line is for the client port, and one for the peer port.
    let have_loaded = || before.iter().all(|(n, before)| loads(operator, *n).is_ok_and(|now| now >= before + 2));
    wait::blocking_within(MUST_MAX, have_loaded).context("O9: a member does not load its new TLS files")?;
    operator.judge.check_quorum(&operator.site).map(drop)
}

pub(super) fn renew(operator: &mut Operator) -> Result<()> {
    reload(operator, |operator| operator.run("certificates.md#renew", 0, &[("renew", "renew --all")]).map(drop))
}

/// Changes to CAs made with OpenSSL and back, and then rotates those of `mechi certs`.
pub(super) fn change_ca(operator: &mut Operator) -> Result<()> {
    for user in ["new root", "new app"] {
        operator.run("tls.md#use-your-own-ca", 0, &[("new root", user)])?;
    }
    // Each file with its present and its new text.
    let mut files = Vec::<(PathBuf, [String; 2])>::new();
    let members = (1..=operator.site.machines.len()).map(|n| (format!("members/m{n}"), "m1", &["server", "peer"][..]));
    let clients = ["root", "app"].map(|user| (format!("clients/{user}"), user, &["client"][..]));
    for (folder, subject, names) in members.chain(clients) {
        let own =
            names.iter().flat_map(|name| ["crt", "key"].map(|end| [name, subject].map(|it| format!("{it}.{end}"))));
        for [name, source] in own.chain(["members-ca.crt", "clients-ca.crt"].map(|ca| [ca, ca].map(str::to_owned))) {
            let path = operator.site.path(&format!("certs/{folder}/{name}"));
            if path.exists() {
                let texts = [std::fs::read_to_string(&path)?, std::fs::read_to_string(operator.site.path(&source))?];
                files.push((path, texts));
            }
        }
    }
    let (cas, others): (Vec<_>, Vec<_>) =
        files.iter().partition(|(path, _)| path.to_string_lossy().ends_with("-ca.crt"));
    for to in [1, 0] {
        for (files, keeps_both) in [(&cas, true), (&others, false), (&cas, false)] {
            reload(operator, |_| {
                for (path, texts) in files {
                    replace(path, &if keeps_both { texts.concat() } else { texts[to].clone() });
                    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
                }
                Ok(())
            })?;
        }
    }
    (0..3).try_for_each(|step| {
        reload(operator, |operator| operator.run_some("certificates.md#change-the-ca", step..=step, 0, &[]).map(drop))
    })
}
