//! A summary of a member.

use mechi_proto::etcdserverpb as pb;

/// The status for `Maintenance.Status`, `/health` and the metrics.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs)]
pub struct Status {
    pub leader: u64,
    pub is_learner: bool,
    pub term: u64,
    pub committed_index: u64,
    pub applied_index: u64,
    /// Live plus unreclaimed bytes; never 0.
    pub db_size: i64,
    /// Bytes of all revisions that are not compacted.
    pub db_size_in_use: i64,
    /// The quota in force, in bytes.
    pub quota: i64,
    pub revision: i64,
    pub compact_revision: i64,
    pub auth_revision: u64,
    pub keys: u64,
    /// A message that describes the problem while the WAL's disk hangs; otherwise `None`.
    pub hung_disk: Option<String>,
    /// Whether the member refuses growth because its own disk is full.
    pub is_disk_full: bool,
    /// Whether the member turns its clients away, because it cannot keep up.
    pub is_stepped_out: bool,
    /// The replicated alarms, and NOSPACE for this member while it refuses growth because of its own full disk.
    pub alarms: Vec<pb::AlarmMember>,
}

impl Status {
    /// A sentence that says why the member has stepped out; `None` if it has not.
    pub fn why_stepped_out(&self) -> Option<String> {
        let cause = match &self.hung_disk {
            Some(hang) => hang,
            None if self.is_disk_full => "its disk is full",
            None => {
                "it is behind its leader, or has only just caught up. If that lasts, check its disk, CPU and network"
            }
        };
        self.is_stepped_out.then(|| format!("this member has stepped out, so use another one: {cause}"))
    }
}
