//! The old state from a snapshot file, or from a continuous backup that `mechi` restores into one.

use super::report::Progress;
use crate::call::Call;
use crate::commands::history::contains;
use crate::commands::history::events::{CHANGES_PER_TURN, snapshot_revisions};
use crate::commands::history::origin::Origin;
use crate::limits::UNDO_SORT_BYTES_MAX;
use crate::session::Session;
use bytes::Bytes;
use mechi_client::pb::ResponseHeader;
use mechi_client::proto::mvccpb::KeyValue;
use mechi_client::{Get, Keys};
use mechi_etcd::database::{Bucket, Database, Seen};
use mechi_etcd::schema::{self, Revision};
use mechi_text::moment::{self, Moment};
use prost::Message;
use serde_json::Value;
use std::collections::BTreeMap;
use std::error::Error;
use std::ffi::OsString;

/// The memory of a key in [`Snapshot::sorted`], beside its bytes.
const SORTED_KEY_BYTES: usize = 96;

/// A range of a snapshot's keys at one revision. The file is in revision order, so each pass over it sorts as many of
/// the next keys as memory may hold.
pub(super) struct Snapshot {
    pub(super) revision: i64,
    database: Database,
    changes: Bucket,
    /// The keys that no pass has covered.
    rest: Option<Keys>,
    sorted: BTreeMap<Bytes, Revision>,
    sorted_bytes_max: usize,
}

/// Opens the backup of `--from`, and checks that it is of the cluster that sent `header`.
pub(super) async fn open(
    call: &Call,
    session: &Session,
    origin: &Origin,
    header: &ResponseHeader,
    keys: &Keys,
    to: Option<Moment>,
) -> Result<Snapshot, String> {
    let shown = &origin.shown;
    let (database, at) = match to {
        _ if origin.is_continuous => (restore(call, origin, header, to).await?, None),
        Some(Moment::Time(_)) => return Err(format!("{shown} has no times: give --to a revision, or leave it out")),
        Some(Moment::Revision(revision)) => (origin.open_snapshot(call)?, Some(revision)),
        None => (origin.open_snapshot(call)?, None),
    };
    let members = members(&database).map_err(|why| format!("{shown}: {why}"))?;
    let snapshot = Snapshot::new(database, keys, at).map_err(|why| format!("{shown}: {why}"))?;
    if call.flags.on("other-cluster") {
        return Ok(snapshot);
    }
    let is_own = match members.iter().find_map(|member| member["mechiClusterID"].as_u64()) {
        Some(cluster_id) => cluster_id == header.cluster_id,
        // etcd's snapshots lack the cluster's id.
        None => {
            let listed = session.ask(session.client.member_list(false)).await?.members;
            listed.iter().any(|listed| members.iter().any(|member| member["id"] == listed.id))
        }
    };
    // The backup may have been written since `header`.
    let newest = session.ask(session.client.get_with(Get::keys(keys.clone()).count_only())).await?;
    let (newest, advice) =
        (newest.header.unwrap_or_default().revision, "To take the keys all the same, add --other-cluster");
    if !is_own {
        let id = header.cluster_id;
        return Err(format!(
            "{shown} is no backup of this cluster ({id:x}). A restored cluster is another one, too. {advice}"
        ));
    }
    if snapshot.revision > newest {
        return Err(format!(
            "{shown} has revision {}, and this cluster only {newest}: it is no backup of this cluster's history, as \
             after old data was put back, or the cluster was founded again with the same flags. {advice}",
            snapshot.revision
        ));
    }
    Ok(snapshot)
}

/// The cluster whose continuous backups are read, unless the flags allow any.
pub(super) fn cluster_id(call: &Call, header: &ResponseHeader) -> Option<u64> {
    (!call.flags.on("other-cluster")).then_some(header.cluster_id)
}

/// Restores a continuous backup into a temporary file, which has no name once it is open.
async fn restore(
    call: &Call,
    origin: &Origin,
    header: &ResponseHeader,
    to: Option<Moment>,
) -> Result<Database, String> {
    let folder = tempfile::tempdir().map_err(|why| format!("create a temporary folder (TMPDIR): {why}"))?;
    let path = folder.path().join("backup.db");

    let mut words: Vec<OsString> = vec!["restore".into(), "--snapshot-file".into(), path.clone().into()];
    match to {
        Some(Moment::Revision(revision)) => words.push(format!("--at={revision}").into()),
        Some(Moment::Time(ms)) => words.push(format!("--at={}", moment::time(ms)).into()),
        None => {}
    }

    origin.run_backup_command(call, cluster_id(call, header), &words, &mut |_| Ok(())).await?;
    origin.open_file(call, &path)
}

/// The members in a database, as JSON.
fn members(database: &Database) -> Result<Vec<Value>, Box<dyn Error>> {
    let Some(bucket) = database.bucket(schema::MEMBERS)? else { return Ok(Vec::new()) };
    let (mut entries, mut seen, mut members) = (database.entries(&bucket), Seen::default(), Vec::new());
    while let Some(entry) = entries.next(&mut seen)? {
        members.push(serde_json::from_slice(entry.value)?);
    }
    Ok(members)
}

impl Snapshot {
    fn new(database: Database, keys: &Keys, at: Option<i64>) -> Result<Self, Box<dyn Error>> {
        let (oldest, newest) = snapshot_revisions(&database)?.into_inner();
        let changes = database.bucket(schema::KEY)?.ok_or("it is no snapshot of etcd")?;
        let revision = at.unwrap_or(newest);
        if !(oldest..=newest).contains(&revision) {
            return Err(format!("it has the revisions {oldest} to {newest}, and not {revision}").into());
        }
        let (rest, sorted) = (Some(keys.clone()), BTreeMap::new());
        Ok(Self { revision, database, changes, rest, sorted, sorted_bytes_max: UNDO_SORT_BYTES_MAX })
    }

    /// Begins again, with another range of keys.
    pub(super) fn select(&mut self, keys: &Keys) {
        self.rest = Some(keys.clone());
        self.sorted.clear();
    }

    pub(super) async fn next(&mut self) -> Result<Option<KeyValue>, String> {
        self.read().await.map_err(|why| format!("read the backup: {why}"))
    }

    async fn read(&mut self) -> Result<Option<KeyValue>, Box<dyn Error>> {
        while let Some(keys) = self.rest.take_if(|_| self.sorted.is_empty()) {
            self.sort(keys).await?;
        }
        let Some((_, revision)) = self.sorted.pop_first() else { return Ok(None) };
        let record = self.database.get(&self.changes, &revision.encode())?.ok_or("it has changed meanwhile")?;
        Ok(Some(KeyValue::decode(Bytes::from(record))?))
    }

    /// Finds the newest put of the first of `keys`, and leaves the others in `rest`.
    async fn sort(&mut self, keys: Keys) -> Result<(), Box<dyn Error>> {
        let (mut entries, mut seen) = (self.database.entries(&self.changes), Seen::default());
        let (mut bytes, mut read, mut progress) = (0, 0_u64, Progress::new());
        while let Some(entry) = entries.next(&mut seen)? {
            read += 1;
            if read.is_multiple_of(CHANGES_PER_TURN) {
                progress.show(|| format!("read {read} changes of the backup"));
                tokio::task::yield_now().await;
            }
            let revision = Revision::decode(entry.key).ok_or("a change has no revision")?;
            if revision.main > self.revision {
                break;
            }
            let key = KeyValue::decode(entry.value)?.key;
            if !contains(&keys, &key) || self.rest.as_ref().is_some_and(|rest| rest.key <= key) {
                continue;
            }
            bytes -= self.sorted.remove(&key).map_or(0, |_| key.len() + SORTED_KEY_BYTES);
            if !revision.tombstone {
                bytes += key.len() + SORTED_KEY_BYTES;
                self.sorted.insert(key, revision);
            }
            while bytes > self.sorted_bytes_max && self.sorted.len() > 1 {
                let (last, _) = self.sorted.pop_last().expect("it has several");
                bytes -= last.len() + SORTED_KEY_BYTES;
                self.rest = Some(Keys::range(last, keys.end.clone()));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_etcd::database::Writer;
    use std::io::Write;

    /// The change of each revision: its key, and whether it deletes that.
    fn change(main: i64) -> (String, bool) {
        (format!("{}/{:02}", ["a", "b", "c"][main as usize % 3], main * 7 % 41), main % 5 == 0)
    }

    fn database() -> Database {
        let build = |mut writer: Writer| {
            for main in 2..500 {
                let (key, tombstone) = change(main);
                let record = KeyValue { key: key.into(), mod_revision: main, ..KeyValue::default() };
                writer.put(&Revision { main, sub: 0, tombstone }.encode(), &record.encode_to_vec());
            }
            [schema::KEY, schema::META].into_iter().for_each(|name| writer.end_bucket(name));
            (writer.finish(), writer.pages().to_vec())
        };
        let ((layout, pages), mut file) = (build(Writer::new()), tempfile::tempfile().unwrap());
        file.write_all(&[layout.metas(), pages].concat()).unwrap();
        Database::open(file).unwrap()
    }

    #[tokio::test]
    async fn any_number_of_passes_gives_the_keys_of_a_revision_in_order() {
        for (at, sorted_bytes_max) in [(499, usize::MAX), (499, 0), (499, 700), (200, 700), (1, 700)] {
            let mut wanted = BTreeMap::new();
            for main in (2..=at).filter(|main| change(*main).0.starts_with("b/")) {
                match change(main) {
                    (key, true) => wanted.remove(&Bytes::from(key)),
                    (key, false) => wanted.insert(Bytes::from(key), main),
                };
            }
            let snapshot = Snapshot::new(database(), &Keys::prefix("b/"), Some(at)).unwrap();
            let (mut snapshot, mut found) = (Snapshot { sorted_bytes_max, ..snapshot }, Vec::new());
            while let Some(record) = snapshot.next().await.unwrap() {
                found.push((record.key, record.mod_revision));
            }
            assert_eq!(found, Vec::from_iter(wanted), "at {at} in {sorted_bytes_max} bytes");
        }
    }
}
