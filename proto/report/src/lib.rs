//! The report in which a member says how it is: JSON, at [`PATH`] on its client and metrics URLs.
//!
//! It is plain HTTP/1, because it matters most when gRPC is not served or no login works. It is one answer, so that a
//! load balancer cannot mix the figures of two members. Times are ages, so that no clocks are compared.
//!
//! The report has facts, and `mechictl` judges them. Anyone may read it, as with the metrics. Names of clients and
//! members are only for a caller who may see the load of clients.

use serde::{Deserialize, Serialize};

/// The path of the report.
pub const PATH: &str = "/mechi/report";

/// For how long a member remembers its troubles.
pub const MEMORY_SECONDS: u64 = 3_600;

/// How a member is. Fields that another version does not send are 0 or empty.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Its `--name`.
    pub name: String,
    /// What it does.
    pub state: State,
    /// Why it does not serve, as a clause; empty if it does.
    pub reason: String,
    /// Its view of the other members.
    pub peers: Vec<Peer>,
    /// Its last runs, the oldest first. The last one is the present process, once that has opened its data.
    pub runs: Vec<Run>,
    /// Its troubles within [`MEMORY_SECONDS`].
    pub troubles: Vec<Trouble>,

    /// Whether the caller may see names. If not, `members` and `clients` are empty, and so are the texts of `peers` and
    /// `troubles`.
    pub has_names: bool,
    /// The members of its cluster.
    pub members: Vec<Listed>,
    /// The clients that are connected, or were within a day.
    pub clients: Vec<Client>,

    /// Its figures, as `/metrics` has them.
    pub metrics: String,
}

/// What a member does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// It has replaced etcd's process, and converts its data or waits for the other members.
    Takeover,
    /// It cannot open its data for lack of disk space.
    WaitsForSpace,
    /// It knows no leader.
    NoLeader,
    /// It knows a leader, and applies the log before it serves.
    CatchingUp,
    /// It turns its clients away, because it cannot keep up.
    SteppedOut,
    /// It serves its clients.
    Serving,
    /// It has not opened its data yet. A state that only a newer version knows counts as this one.
    #[default]
    #[serde(other)]
    Starting,
}

/// Another member, as the reporting one sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Peer {
    /// Its id.
    pub id: u64,
    /// The time since there was a connection to it, or since it is known; `None` while it is connected.
    pub lost_seconds: Option<u64>,
    /// Whether it has ended the last connection itself, as a member does that is stopped.
    pub has_left: bool,
    /// Why the last attempt to connect has failed.
    pub why_lost: String,
    /// How many entries it lacks. Only a leader that is in contact with it knows that.
    pub entries_behind: Option<u64>,
}

/// One process of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Run {
    /// The time since it has opened its data.
    pub age_seconds: u64,
    /// Whether it has ended because a signal asked it to. Otherwise it has failed or was killed, or still runs.
    pub was_stopped: bool,
}

/// A series of events of one kind and one subject, without a pause above [`Kind::pause_seconds_max`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Trouble {
    /// What has happened.
    pub kind: Kind,
    /// A client as `user@host` or `host`, a member's id in hexadecimal, or nothing.
    pub subject: String,
    /// The last event, in words.
    pub detail: String,
    /// The number of events.
    pub count: u64,
    /// The number of seconds that had an event.
    pub seconds: u64,
    /// The age of the first event.
    pub first_seconds: u64,
    /// The age of the last event.
    pub last_seconds: u64,
    /// The longest time between two events.
    pub pause_seconds: u64,
}

/// A kind of trouble.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// A client lacks a user, a permission or the right password.
    Denied,
    /// A client's token is not valid.
    Token,
    /// A client's handshake has failed, or the member has closed its connection.
    Refused,
    /// A request exceeds a limit on its size.
    TooLarge,
    /// A client has got `too many requests`.
    Overloaded,
    /// A request has timed out, or was slow.
    Slow,
    /// A client has asked for a compacted revision.
    Compacted,
    /// A client has asked for a revision that does not exist yet.
    FutureRevision,
    /// A client has written with a lease that has ended.
    LostLease,
    /// Watchers have stayed behind.
    SlowWatchers,
    /// The leader has changed.
    Election,
    /// The connection to another member has broken.
    LostPeer,
    /// Log lines were dropped.
    LostLog,
    /// A kind that only a newer version knows.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Kind {
    /// All kinds that a member reports, with their labels in `mechi_troubles_total`.
    pub const LABELS: [(Self, &str); 13] = [
        (Self::Denied, "denied"),
        (Self::Token, "token"),
        (Self::Refused, "refused"),
        (Self::TooLarge, "too-large"),
        (Self::Overloaded, "overloaded"),
        (Self::Slow, "slow"),
        (Self::Compacted, "compacted"),
        (Self::FutureRevision, "future-revision"),
        (Self::LostLease, "lost-lease"),
        (Self::SlowWatchers, "slow-watchers"),
        (Self::Election, "election"),
        (Self::LostPeer, "lost-peer"),
        (Self::LostLog, "lost-log"),
    ];

    /// The pause that ends a series. It is longer than the two minutes for which gRPC's clients back off, except for
    /// events that are normal now and then.
    pub fn pause_seconds_max(self) -> u64 {
        match self {
            Self::Token | Self::Slow | Self::Compacted => 30,
            _ => 300,
        }
    }
}

/// A member in the list of members.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Listed {
    /// Its id.
    pub id: u64,
    /// Its name; empty until it has started.
    pub name: String,
    /// Where the other members reach it.
    pub peer_urls: Vec<String>,
    /// Where clients reach it.
    pub client_urls: Vec<String>,
    /// Whether it is a learner.
    pub is_learner: bool,
}

/// The connections from one host with one certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Client {
    /// The name in its certificate; empty without a certificate that names a user.
    pub name: String,
    /// Its address, without the port.
    pub host: String,
    /// Whether it has a certificate.
    pub has_certificate: bool,
    /// Whether it uses TLS.
    pub is_secure: bool,
    /// Whether it uses the JSON gateway, where a certificate logs nobody in.
    pub uses_gateway: bool,
    /// Whether there is a user of its name, with a role.
    pub has_role: bool,
}
