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
    /// Why the member refuses growth for lack of room on its own disk, if it does.
    pub want: Option<Want>,
    /// Whether the member turns its clients away, because it cannot keep up.
    pub is_stepped_out: bool,
    /// The replicated alarms, and NOSPACE for this member while it refuses growth because of its own full disk.
    pub alarms: Vec<pb::AlarmMember>,
}

/// Why a member refuses growth, for its operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Want {
    /// The value of the label `cause` in the metrics.
    pub label: &'static str,
    /// What is wrong, as a sentence without a full stop.
    pub text: String,
    /// How many more bytes of disk the member needs.
    pub bytes: u64,
}

impl Want {
    /// All values of [`Want::label`].
    pub const LABELS: [&str; 5] = ["space", "inodes", "file-system-quota", "capacity", "readers"];
}

impl Status {
    /// A sentence that says why the member has stepped out; `None` if it has not.
    pub fn why_stepped_out(&self) -> Option<String> {
        let cause = match (&self.hung_disk, &self.want) {
            (Some(hang), _) => hang.clone(),
            (None, Some(want)) if want.label == "inodes" => want.text.clone(),
            (None, Some(want)) => format!("{}, and it lacks {} MiB", want.text, want.bytes.div_ceil(1 << 20)),
            (None, None) => {
                "it is behind its leader, or has only just caught up. If that lasts, check its disk, CPU and network"
                    .into()
            }
        };
        self.is_stepped_out.then(|| format!("this member has stepped out, so use another one: {cause}"))
    }
}
