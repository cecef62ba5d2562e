//! Reads an undo's old state from a snapshot file. A continuous backup is first restored into a temporary snapshot file
//! by `mechi`.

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

/// The estimated memory overhead of each key in [`Snapshot::sorted`].
const KEY_OVERHEAD_BYTES: usize = 96;

/// Reads a range of a snapshot's keys at one revision, in key order. The file is in revision order, so the keys must be
/// sorted. Each pass over the file sorts as many of the lowest remaining keys as fit into memory.
pub(super) struct Snapshot {
    pub(super) revision: i64,
    database: Database,
    changes: Bucket,
    /// The keys that no pass has covered.
    rest: Option<Keys>,
    /// The remaining keys of the last pass, each with the revision of its value. All are below `rest`.
    sorted: BTreeMap<Bytes, Revision>,
    sorted_bytes_max: usize,
}

/// Opens the backup of `--from`, and checks that it belongs to the cluster that sent `header`.
pub(super) async fn open(
    call: &Call,
    session: &Session,
    origin: &Origin,
    header: &ResponseHeader,
    keys: &Keys,
    to: Option<Moment>,
) -> Result<Snapshot, String> {
    let shown = &origin.shown;

    // A continuous backup is restored up to the wanted moment, so we read the newest revision of the restored file.
    let (database, revision) = match to {
        _ if origin.is_continuous => (restore(call, origin, header, to).await?, None),
        Some(Moment::Time(_)) => return Err(format!("{shown} has no times: give --to a revision, or leave it out")),
        Some(Moment::Revision(revision)) => (origin.open_snapshot(call)?, Some(revision)),
        None => (origin.open_snapshot(call)?, None),
    };
    let members = members(&database).map_err(|why| format!("{shown}: {why}"))?;
    let snapshot = Snapshot::new(database, keys, revision).map_err(|why| format!("{shown}: {why}"))?;
    if call.flags.on("other-cluster") {
        return Ok(snapshot);
    }

    let is_own = is_same_cluster(session, header.cluster_id, &members).await?;
    // The backup may have advanced since we received `header`, so read the cluster's revision again before comparing
    // the two.
    let present = session.ask(session.client.get_with(Get::keys(keys.clone()).count_only())).await?;
    let newest = present.header.unwrap_or_default().revision;

    let advice = "To take the keys all the same, add --other-cluster";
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

/// Whether a snapshot with these `members` belongs to the session's cluster.
async fn is_same_cluster(session: &Session, cluster_id: u64, members: &[Value]) -> Result<bool, String> {
    if let Some(stored_id) = members.iter().find_map(|member| member["mechiClusterID"].as_u64()) {
        return Ok(stored_id == cluster_id);
    }

    // etcd's snapshots do not contain the cluster's id. Accept one if it has any member in common with the cluster.
    let present = session.ask(session.client.member_list(false)).await?.members;
    Ok(present.iter().any(|present| members.iter().any(|member| member["id"] == present.id)))
}

/// The id of the cluster whose continuous backups to read; `None` if `--other-cluster` allows any cluster.
pub(super) fn cluster_id(call: &Call, header: &ResponseHeader) -> Option<u64> {
    (!call.flags.on("other-cluster")).then_some(header.cluster_id)
}

/// Restores a continuous backup into a temporary snapshot file and opens it. The file is unlinked on return, and lasts
/// as long as it stays open.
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
    let mut entries = database.entries(&bucket);
    let mut seen = Seen::default();

    let mut members = Vec::new();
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

        Ok(Self {
            revision,
            database,
            changes,
            rest: Some(keys.clone()),
            sorted: BTreeMap::new(),
            sorted_bytes_max: UNDO_SORT_BYTES_MAX,
        })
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
        while self.sorted.is_empty() {
            let Some(keys) = self.rest.take() else { return Ok(None) };
            self.sort(keys).await?;
        }

        let (_, revision) = self.sorted.pop_first().expect("the loop has ended");
        let record = self.database.get(&self.changes, &revision.encode())?.ok_or("it has changed meanwhile")?;
        Ok(Some(KeyValue::decode(Bytes::from(record))?))
    }

    /// Makes one pass over the file. The lowest of `keys` go into `sorted`, as many as fit, and the others into `rest`.
    async fn sort(&mut self, keys: Keys) -> Result<(), Box<dyn Error>> {
        let mut entries = self.database.entries(&self.changes);
        let mut seen = Seen::default();
        let mut progress = Progress::new();
        let mut read_count = 0_u64;
        let mut sorted_bytes = 0;

        while let Some(entry) = entries.next(&mut seen)? {
            read_count += 1;
            if read_count.is_multiple_of(CHANGES_PER_TURN) {
                progress.show(|| format!("read {read_count} changes of the backup"));
                tokio::task::yield_now().await;
            }

            let revision = Revision::decode(entry.key).ok_or("a change has no revision")?;
            if revision.main > self.revision {
                break;
            }
            let key = KeyValue::decode(entry.value)?.key;
            let is_for_later_pass = self.rest.as_ref().is_some_and(|rest| rest.key <= key);
            if is_for_later_pass || !contains(&keys, &key) {
                continue;
            }

            // This change replaces the key's earlier one.
            if self.sorted.remove(&key).is_some() {
                sorted_bytes -= key.len() + KEY_OVERHEAD_BYTES;
            }
            if !revision.tombstone {
                sorted_bytes += key.len() + KEY_OVERHEAD_BYTES;
                self.sorted.insert(key, revision);
            }

            // If memory runs out, the highest keys wait for a later pass.
            while sorted_bytes > self.sorted_bytes_max && self.sorted.len() > 1 {
                let (highest, _) = self.sorted.pop_last().expect("it has several");
                sorted_bytes -= highest.len() + KEY_OVERHEAD_BYTES;
                self.rest = Some(Keys::range(highest, keys.end.clone()));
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
