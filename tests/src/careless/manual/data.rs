//! The scripts that save the data, and bring it back.

use super::shell::Values;
use crate::careless::judge::Keys;
use crate::careless::operator::Operator;
use crate::careless::site::MUST_MAX;
use anyhow::{Context, Result, ensure};
use mechi_harness::wait;

/// The members in the example of restore.md.
const EXAMPLE_CLUSTER: &str = "m1=https://10.0.0.1:2380,m2=https://10.0.0.2:2380,m3=https://10.0.0.3:2380";

/// Replaces the cluster with one that has `keys`. `create` makes a machine's data directory, given the flags that name
/// its member and the cluster.
fn replace_cluster(
    operator: &mut Operator,
    keys: &Keys,
    create: impl Fn(&mut Operator, usize, &str) -> Result<String>,
) -> Result<()> {
    let (machines, token) = (operator.machines(), operator.new_name());
    let cluster = operator.site.initial_cluster(&machines);
    machines.iter().try_for_each(|n| operator.site.stop(*n))?;
    for n in machines.iter().copied() {
        operator.wipe(n)?;
        operator.unforce(n);
        operator.site.machines[n].cluster.clone_from(&cluster);
        let identity = operator.site.identity_flags(n).join(" ");
        create(operator, n, &format!("{identity} --initial-cluster={cluster} --initial-cluster-token={token}"))?;
        operator.judge.announce(n, keys.clone());
    }
    machines.iter().try_for_each(|n| operator.site.start(*n))?;
    machines.iter().try_for_each(|n| operator.site.must_serve(*n))
}

/// Saves `backup.db`; returns the keys that it must have.
fn save(operator: &mut Operator) -> Result<Keys> {
    let (keys, via) = (operator.judge.acknowledged(), operator.any());
    operator.run("backup.md", via, &[]).map(|_| keys)
}

fn restore_file(operator: &mut Operator, keys: &Keys) -> Result<()> {
    replace_cluster(operator, keys, |operator, n, _| {
        let machine = &operator.site.machines[n];
        let (name, cluster) = (format!("--name={}", machine.name), machine.cluster.clone());
        operator.run("restore.md", n, &[("--name=m1", &name), (EXAMPLE_CLUSTER, &cluster)])
    })
}

pub(super) fn restore(operator: &mut Operator) -> Result<()> {
    let keys = save(operator)?;
    restore_file(operator, &keys)
}

pub(super) fn import(operator: &mut Operator) -> Result<()> {
    let keys = save(operator)?;
    replace_cluster(operator, &keys, |operator, n, flags| {
        operator.run("import.md", n, &[("/var/lib/etcd", "backup.db"), ("--data-dir=/var/lib/mechi", flags)])
    })
}

pub(super) fn export(operator: &mut Operator) -> Result<()> {
    let n = operator.any();
    operator.site.stop(n)?;
    operator.run("damage.md#check-a-stopped-member", n, &[("mechi dump", ">dump.txt mechi dump")])?;
    operator.run("backup.md#export-a-stopped-member", n, &[])?;
    operator.shell(n, "mechictl snapshot status export.db; rm export.db")?;
    operator.site.start(n)
}

pub(super) fn rescue_only_member(operator: &mut Operator) -> Result<()> {
    let n = operator.any();
    operator.site.kill(n)?;
    std::fs::remove_file(operator.site.seen(&operator.site.data_dir(n)).join("member/identity"))?;
    let (keys, directories) = (operator.judge.acknowledged(), operator.site.directory_flags(n).join(" "));
    operator.shell(n, "rm -f backup.db")?;
    operator.run(
        "damage.md#if-it-is-the-only-member",
        n,
        &[("FILE", "backup.db"), ("--data-dir=DIR", &directories)],
    )?;
    restore_file(operator, &keys)
}

/// Deletes `key`, runs one command of undo.md, and checks that the key is back.
fn undo_deletion(operator: &mut Operator, key: &str, section: &str, position: usize, values: Values<'_>) -> Result<()> {
    let via = operator.any();
    operator.shell(via, &format!("mechictl del {key}"))?;
    operator.run_some(section, position..=position, via, &[values, &[("undo ", "undo --yes ")]].concat())?;
    let found = operator.site.must(via, async |mut client, _| client.get(key.to_owned()).await)?;
    ensure!(found.count == 1, "O12: {section} has not restored {key}");
    Ok(())
}

pub(super) fn undo(operator: &mut Operator) -> Result<()> {
    let (via, object) = (operator.any(), "/registry/namespaces/shop");
    operator.put("/config/limits", b"cpu=4")?;
    let value = br#"{"apiVersion":"v1","kind":"Namespace","metadata":{"name":"shop","uid":"1"}}"#;
    let revision = operator.put(object, value)?.to_string();
    undo_deletion(operator, object, "undo.md", 0, &[])?;
    operator.run_some("undo.md#go-back-to-a-moment", ..1, via, &[])?;
    undo_deletion(operator, "/config/limits", "undo.md#go-back-to-a-moment", 1, &[("4711", &revision)])
}

/// Turns backups on, with a new target and key, and changes the key. Undoes a deletion from the first backups, and
/// restores the cluster.
pub(super) fn back_up(operator: &mut Operator) -> Result<()> {
    const TURN_ON: &str = "continuous-backups.md#turn-them-on";
    let (via, name) = (operator.any(), operator.new_name());
    let [target, key] = [name.clone(), format!("{name}.key")].map(|it| operator.site.path(&it).display().to_string());
    let paths = [("/mnt/backups/mechi", &*target), ("/etc/mechi/backup.key", &*key)];
    operator.run_some(TURN_ON, ..1, via, &paths)?;
    std::fs::create_dir(&target)?;
    operator.run_some(TURN_ON, 1..2, via, &paths)?;
    for machine in &mut operator.site.machines {
        machine.server.env.extend([
            ("ETCD_BACKUP_TO".into(), target.clone()),
            ("ETCD_BACKUP_KEY_FILE".into(), key.clone()),
            ("ETCD_BACKUP_INTERVAL".into(), "400ms".into()),
        ]);
    }
    operator.machines().into_iter().try_for_each(|n| operator.restart_unit(n))?;
    // The page says to wait for a minute, in which the first backup is proven.
    let is_proven = |operator: &mut Operator, revision: i64| {
        let listed = operator.run_some(TURN_ON, 2..3, via, &paths)?;
        let proven = listed.split("proven to revision ").filter_map(|rest| rest.lines().next()?.parse().ok()).max();
        ensure!(proven >= Some(revision), "{listed}");
        Ok(())
    };
    wait::blocking_within(MUST_MAX, || is_proven(operator, 0)).context("O9: no backup is proven")?;
    let (keys, revision) = (operator.judge.acknowledged(), operator.put("/config/limits", b"cpu=4")?);
    save(operator)?;
    wait::blocking_within(MUST_MAX, || is_proven(operator, revision)).context("O9: the backup lags")?;
    // The page's way to change the key.
    let new_key = format!("{key}.new");
    let new_paths = [paths[0], (paths[1].0, &*new_key)];
    operator.run_some(TURN_ON, ..1, via, &new_paths)?;
    for machine in &mut operator.site.machines {
        machine.server.env.push(("ETCD_BACKUP_KEY_FILE".into(), new_key.clone()));
    }
    operator.machines().into_iter().try_for_each(|n| operator.restart_unit(n))?;
    let later = operator.put("/config/later", b"1")?;
    wait::blocking_within(MUST_MAX, || is_proven(operator, later)).context("O9: the new key has no backup")?;
    operator.run_some(TURN_ON, 3.., via, &new_paths)?;
    let (source, revision) = (format!("{target} --key-file={key}"), revision.to_string());
    for position in 0..2 {
        let values = [("s3://bucket/mechi", &*source), ("3h", &*revision)];
        undo_deletion(operator, "/config/limits", "undo.md#from-a-backup", position, &values)?;
    }
    replace_cluster(operator, &keys, |operator, n, flags| {
        let values = [paths[0], paths[1], ("10m", &revision), ("--data-dir=/var/lib/mechi", flags)];
        operator.run("continuous-backups.md#restore", n, &values)
    })
}

/// Goes back to etcd, and takes it over again.
pub(super) fn visit_etcd(operator: &mut Operator) -> Result<()> {
    const BACK: &str = "migration.md#back-to-etcd";
    let (keys, via) = (operator.judge.acknowledged(), operator.any());
    operator.run_some(BACK, ..1, via, &[])?;
    // A preparation refuses a disk on which etcd cannot grow.
    operator.site.make_room()?;
    operator.install_etcd();
    replace_cluster(operator, &keys, |operator, n, flags| {
        operator.run_some(BACK, 1.., n, &[("back.db", &format!("back.db {flags}"))])
    })?;
    operator.judge.check_quorum(&operator.site)?;
    // The variables name the endpoint and the certificates.
    let flags = " --endpoints=https://10.0.0.1:2379 --cacert=ca.crt --cert=root.crt --key=root.key";
    operator.run_some("migration.md#prepare", ..2, via, &[(flags, "")])?;
    operator.install_mechi();
    for n in operator.machines() {
        operator.run_some("migration.md#prepare", 2.., n, &[("mechi prepare", "as_member mechi prepare")])?;
    }
    let machines = operator.shuffled(operator.machines());
    for n in &machines {
        operator.site.stop(*n)?;
        operator.site.start(*n)?;
    }
    machines.iter().try_for_each(|n| operator.site.must_serve(*n))?;
    operator.run("migration.md#replace-the-members", via, &[]).map(drop)
}
