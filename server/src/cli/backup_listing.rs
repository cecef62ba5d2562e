//! Formats the backups of one cluster for `mechi backup list`, as text or as JSON.

use crate::backup::chain::Backup;
use crate::backup::coverage::{self, Gap};
use crate::backup::layout::{Cluster, Point};
use mechi_text::moment::time;
use serde_json::{Value, json};

const COLUMNS: [&str; 6] = ["BACKUP", "REVISIONS", "FROM", "TO", "MIB", "STATE"];

type Row = [String; COLUMNS.len()];

/// A line about the cluster, a table of its backups, and a line for each gap and each fork.
pub(super) fn text(cluster: &Cluster, backups: &[Backup]) -> String {
    let encryption = match cluster.key {
        Some(key) => format!("encrypted with the key {key:08x}"),
        None => "not encrypted".to_owned(),
    };
    let mut text = format!("cluster {:x}, {encryption}, in the folder {cluster}\n", cluster.id);

    text += &table(backups);
    for Gap { first, last, between_ms: (from, to) } in coverage::gaps(backups) {
        text += &format!("gap: no backup has the revisions {first}-{last}, {} to {}\n", time(from), time(to));
    }
    text + &forks(backups)
}

/// An object for each backup.
pub(super) fn json(cluster: &Cluster, backups: &[Backup]) -> Vec<Value> {
    let forked = coverage::forked(backups);
    let point = |point: Point| json!({"revision": point.revision, "time": time(point.time_ms)});

    let mut objects = Vec::new();
    for backup in backups {
        let end = if backup.start.is_some() { Some(backup.end) } else { None };
        objects.push(json!({
            "cluster": format!("{:x}", cluster.id),
            "folder": backup.folder,
            "encrypted": cluster.key.is_some(),
            "from": backup.start.map(point),
            "to": end.map(point),
            "proven": backup.proven.map(point),
            "bytes": backup.full_bytes + backup.changes_bytes,
            "damage": backup.flaw,
            "restorable": backup.is_restorable,
            "forked": forked.contains(backup.name()),
        }));
    }
    objects
}

/// A line for each fork.
pub(super) fn forks(backups: &[Backup]) -> String {
    let forked = coverage::forked(backups);

    let mut text = String::new();
    for backup in backups {
        for other in backup.forks.iter().filter(|other| forked.contains(other.as_str())) {
            let what =
                if other == backup.name() { "two histories".into() } else { format!("another history than {other}") };
            text += &format!("fork: {} has {what}; a restore needs --backup\n", backup.name());
        }
    }
    text
}

fn table(backups: &[Backup]) -> String {
    let mut rows: Vec<Row> = vec![COLUMNS.map(String::from)];
    rows.extend(backups.iter().map(row));
    mechi_text::table::text(rows)
}

fn row(backup: &Backup) -> Row {
    let state = if let Some(flaw) = &backup.flaw {
        format!("DAMAGED: {flaw}")
    } else if backup.start.is_none() {
        "unfinished".to_owned()
    } else if let Some(proven) = backup.proven {
        format!("proven to revision {}", proven.revision)
    } else {
        "not proven".to_owned()
    };

    let end = backup.end;
    let [revisions, from, to] = match backup.start {
        Some(start) => [format!("{}-{}", start.revision, end.revision), time(start.time_ms), time(end.time_ms)],
        None => ["-"; 3].map(String::from),
    };

    let mib = (backup.full_bytes + backup.changes_bytes) as f64 / f64::from(1 << 20);
    [backup.name().to_owned(), revisions, from, to, format!("{mib:.1}"), state]
}
