//! Chooses the old state that an undo restores: the state that `--to` names, or the last state before a deletion began.
//!
//! The *subject* of an undo is its container or its only key. A state in which the subject is terminating is never the
//! one that the user wants, since Kubernetes would finish the deletion. So the undo goes further back, and says so.
//!
//! Without `--from`, the state comes from the cluster's history or, if that is compacted, from its continuous backups.

use super::deletion::{self, Deletion, Since};
use super::objects::{self, Object};
use super::scope::Scope;
use super::series::Series;
use super::source::{Pages, Source, is_compacted};
use super::{To, file};
use crate::call::Call;
use crate::commands::history::events::Past;
use crate::commands::history::origin::Origin;
use crate::commands::history::times;
use crate::limits::{UNDO_BACKUP_LAG_PAUSE, UNDO_BACKUP_LAG_PAUSES_MAX, UNDO_STEPS_BACK_MAX};
use crate::output::complain;
use crate::quoting::shown;
use crate::session::Session;
use mechi_client::Keys;
use mechi_client::pb::ResponseHeader;
use mechi_client::proto::mvccpb::KeyValue;
use mechi_text::moment::{self, Moment};

/// Which keys of the old state to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// Those that are missing, or whose deletion is in progress.
    Missing,
    /// All that differ, since the user has named a moment.
    State,
}

/// The old state, which is read in the order of the keys.
pub(super) struct Old {
    pub(super) goal: Goal,
    /// The deletion, if the command has searched for one.
    pub(super) deletion: Option<Deletion>,
    /// The last revision that the old state has in common with the cluster; 0 for another cluster's.
    pub(super) shared_until: i64,
    source: Source,
    series: Series,
    /// The record that was read from `source`, and waits for its turn after those of `series`.
    peeked: Option<KeyValue>,
}

impl Old {
    pub(super) fn revision(&self) -> i64 {
        self.source.revision()
    }

    /// Begins again, with another range of keys.
    pub(super) fn select(&mut self, keys: &Keys) {
        self.source.select(keys);
        self.series.select(keys);
        self.peeked = None;
    }

    pub(super) async fn next(&mut self) -> Result<Option<KeyValue>, String> {
        if self.peeked.is_none() {
            self.peeked = self.source.next().await?;
        }

        let Some(later) = self.series.next_up_to(self.peeked.as_ref().map(|record| &record.key)) else {
            return Ok(self.peeked.take());
        };
        self.peeked.take_if(|record| record.key == later.key);
        Ok(Some(later))
    }
}

/// Why there is no old state.
enum Miss {
    /// The history that was searched does not have it.
    NotFound(String),
    Failed(String),
}

impl From<String> for Miss {
    fn from(why: String) -> Self {
        Self::Failed(why)
    }
}

/// Finds the old state in `origin` or, without one, in the cluster or its backups. `header` is of a recent response.
pub(super) async fn choose(
    call: &Call,
    session: &Session,
    scope: &Scope,
    origin: Option<&Origin>,
    header: &ResponseHeader,
    to: To,
) -> Result<Old, String> {
    let chooser = Chooser { call, session, scope, origin, header };
    let mut chosen = chooser.choose(to).await;

    let may_be_in_backups = match &chosen {
        Ok(old) => scope.container.is_some() && old.deletion.is_some_and(|found| found.unseen_until.is_some()),
        Err(miss) => matches!(miss, Miss::NotFound(_)),
    };
    if origin.is_none() && may_be_in_backups && is_compacted(session, &scope.keys, 1).await? {
        chosen = match (Origin::of_cluster(session).await, chosen) {
            (Some(backups), chosen) => chooser.choose_in_backups(&backups, to, chosen.ok()).await,
            (None, Err(Miss::NotFound(why))) => Err(format!("{why}\nOlder history needs a backup: give --from").into()),
            (None, chosen) => chosen,
        };
    }

    let old = chosen.map_err(|(Miss::NotFound(why) | Miss::Failed(why))| why)?;
    if let Some(deletion) = &old.deletion {
        show(scope, deletion);
    }
    Ok(old)
}

fn show(scope: &Scope, deletion: &Deletion) {
    let Deletion { revision, wall_ms, earlier, unseen_until, .. } = *deletion;
    let time = if wall_ms > 0 { format!(", at {}", moment::time(wall_ms)) } else { String::new() };
    complain(&format!("the deletion of {} began with revision {revision}{time}", scope.describe()));

    if let Some(earlier) = earlier {
        complain(&format!("deletions up to revision {earlier} are not undone; --to goes further back"));
    }
    if let Some(unseen) = unseen_until {
        complain(&format!("the search has seen no changes up to revision {unseen}; keys deleted by then stay deleted"));
    }
}

/// The inputs for choosing the old state.
#[derive(Clone, Copy)]
struct Chooser<'a> {
    call: &'a Call,
    session: &'a Session,
    scope: &'a Scope,
    /// The backup to read; `None` for the cluster's history.
    origin: Option<&'a Origin>,
    header: &'a ResponseHeader,
}

impl Chooser<'_> {
    /// Chooses from the cluster's own `backups`. If they fail, a `partial` result from the history still serves.
    async fn choose_in_backups(&self, backups: &Origin, to: To, partial: Option<Old>) -> Result<Old, Miss> {
        complain(&format!("the history is compacted, so the backups in {} are read", backups.shown));

        match (Chooser { origin: Some(backups), ..*self }.choose(to).await, partial) {
            (Err(Miss::NotFound(why) | Miss::Failed(why)), Some(partial)) => {
                complain(&format!("{why}. The undo goes on with the history that the cluster still has"));
                Ok(partial)
            }
            (chosen, _) => chosen,
        }
    }

    async fn choose(&self, to: To) -> Result<Old, Miss> {
        let (mut source, mut deletion) = match to {
            To::Moment(moment) => (self.open(Some(moment)).await?, None),
            To::Deletion => self.open_before_last_deletion().await?,
        };

        let what = self.scope.describe();
        let mut steps_back = 0;
        while !self.scope.terminating && self.subject_in(&mut source).await?.is_some_and(is_terminating) {
            let revision = source.revision();
            complain(&format!("at revision {revision}, {what} was already being deleted"));
            steps_back += 1;

            let earlier = if steps_back <= UNDO_STEPS_BACK_MAX { self.find(Some(revision)).await?.0 } else { None };
            let Some(earlier) = earlier else {
                return Err(Miss::NotFound(format!("its deletion began earlier than {}", self.searched_history())));
            };
            source = self.open_before(&earlier).await?;
            deletion = Some(earlier);
        }

        // The search cannot see the `deletionTimestamp` of an encrypted container.
        let is_container = self.scope.whole_container().is_some();
        let subject = self.subject_in(&mut source).await?;
        if deletion.is_some() && is_container && subject.is_some_and(|record| Object::read(&record.value).is_none()) {
            return Err(Miss::Failed(format!(
                "{what} cannot be read, as when it is encrypted, so the beginning of its deletion is unknown: give \
                 --only-deleted, --kubeconfig, and --to a revision before the put that marked it, which \
                 `mechictl history` lists"
            )));
        }

        let series = match &deletion {
            Some(deletion) => Series::read(&self.past(), self.scope, deletion).await?,
            None => Series::default(),
        };
        let goal = self.goal(to, deletion.is_some(), &mut source).await?;
        let until = deletion.map_or(source.revision(), |deletion| deletion.subject_revision - 1);
        let shared_until = if self.call.flags.on("other-cluster") { 0 } else { until };
        Ok(Old { goal, deletion, shared_until, source, series, peeked: None })
    }

    async fn goal(&self, to: To, has_found_deletion: bool, source: &mut Source) -> Result<Goal, String> {
        let is_definition = self.scope.container.as_ref().is_some_and(|container| !container.is_namespace());
        let undoes_deletion = to == To::Deletion
            || has_found_deletion
            || self.scope.only_deleted
            || is_definition && self.has_lost_key(source).await?;
        Ok(if undoes_deletion { Goal::Missing } else { Goal::State })
    }

    /// Opens the state before the last deletion, and returns that deletion if the history has it.
    async fn open_before_last_deletion(&self) -> Result<(Source, Option<Deletion>), Miss> {
        // A snapshot or another cluster's backup does not follow this cluster. If it has keys that are lost now, they
        // were deleted after its end. `--to deletion` asks for a deletion inside it instead.
        let is_detached =
            self.origin.is_some_and(|origin| !origin.is_continuous) || self.call.flags.on("other-cluster");
        let mut newest = None;
        if is_detached && !self.call.flags.changed("to") {
            let mut source = self.open(None).await?;
            if self.has_lost_key(&mut source).await? {
                return Ok((source, None));
            }
            newest = Some(source);
        }

        match (self.find_last().await?, newest) {
            (Some(deletion), _) => Ok((self.open_before(&deletion).await?, Some(deletion))),
            (None, Some(newest)) => Ok((newest, None)),
            (None, None) => Err(Miss::NotFound(self.no_deletion_message())),
        }
    }

    /// Whether `state` has the subject, or without one any key of the scope, and that is lost now.
    async fn has_lost_key(&self, state: &mut Source) -> Result<bool, String> {
        let keys = self.scope.subject().map_or_else(|| self.scope.keys.clone(), Keys::one);
        let mut present = Pages::present(self.session, &keys);

        state.select(&keys);
        while let Some(KeyValue { key, value, .. }) = state.next().await? {
            if !self.scope.covers(&key) || objects::is_terminating(&value) || objects::is_event(&key, &value) {
                continue;
            }
            let now = present.find(&key).await?;
            if now.is_none() || Object::read(&value).is_some_and(|object| !object.is_stored_in(now.as_ref())) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn no_deletion_message(&self) -> String {
        let other_ways = match self.scope.whole_container() {
            Some(_) => "If it still exists, give --to, or name its objects by their key or prefix",
            None if self.scope.is_one_key() => "For all keys that begin with it, add --prefix",
            None => "To undo other changes, give --to",
        };
        let namespace = self.scope.container.as_ref().filter(|container| container.is_namespace());
        let root = namespace.map(|namespace| {
            format!(". If kube-apiserver's --etcd-prefix is not {}, give it as --prefix", shown(&namespace.root))
        });
        let (what, history) = (self.scope.describe(), self.searched_history());
        format!("no deletion of {what} is in {history}. {other_ways}{}", root.unwrap_or_default())
    }

    fn searched_history(&self) -> String {
        match self.origin {
            Some(origin) => format!("the history in {}", origin.shown),
            None => "the history since the last compaction".to_owned(),
        }
    }

    async fn subject_in(&self, state: &mut Source) -> Result<Option<KeyValue>, String> {
        let Some(key) = self.scope.subject() else { return Ok(None) };
        state.select(&Keys::one(key));
        state.next().await
    }

    /// Finds the last deletion. A backup ends before the present, so after searching one we also check the cluster's
    /// history for a later deletion.
    async fn find_last(&self) -> Result<Option<Deletion>, String> {
        // Skip that check without a backup, or if the backup may be from another cluster, whose revisions are unrelated
        // to ours.
        let Some(origin) = self.origin.filter(|_| !self.call.flags.on("other-cluster")) else {
            return Ok(self.find(None).await?.0);
        };

        let mut pauses = 0;
        loop {
            let (deletion, end) = self.find(None).await?;
            let doubt = match deletion::since(self.session, self.scope, end).await? {
                Since::NoDeletion => return Ok(deletion),
                Since::Deletion(later) => format!("revision {later} has deleted such keys"),
                Since::Unknown(compacted) => format!("the revisions up to {compacted} are compacted"),
            };
            let doubt = format!("{} ends at revision {end}, and {doubt}", origin.shown);

            // A snapshot will not change, and the user has chosen it, so only warn. Continuous backups lag by a few
            // seconds, so wait for them to catch up.
            if !origin.is_continuous {
                complain(&format!("{doubt}: only the file is searched"));
                return Ok(deletion);
            }
            if pauses == UNDO_BACKUP_LAG_PAUSES_MAX {
                let earlier = deletion.map(|found| format!(", or {} for the last deletion in it", found.revision - 1));
                return Err(format!(
                    "{doubt}, so it may lack the last deletion. To take the missing keys from it, give --only-deleted, \
                     and --to={end} for its end{}",
                    earlier.unwrap_or_default()
                ));
            }
            complain(&format!("{doubt}: waiting for the backup"));
            tokio::time::sleep(UNDO_BACKUP_LAG_PAUSE).await;
            pauses += 1;
        }
    }

    fn past(&self) -> Past<'_> {
        match self.origin {
            Some(origin) => {
                Past::Backup { call: self.call, origin, cluster_id: file::cluster_id(self.call, self.header) }
            }
            None => Past::Cluster(self.session),
        }
    }

    async fn find(&self, until: Option<i64>) -> Result<(Option<Deletion>, i64), String> {
        deletion::find(&self.past(), self.scope, until).await
    }

    async fn open_before(&self, deletion: &Deletion) -> Result<Source, Miss> {
        self.open(Some(Moment::Revision(deletion.revision - 1))).await
    }

    /// Opens the state at a moment, or else the newest.
    async fn open(&self, moment: Option<Moment>) -> Result<Source, Miss> {
        let Self { call, session, header, .. } = *self;
        let keys = &self.scope.keys;
        if let Some(origin) = self.origin {
            return Ok(Source::File(Box::new(file::open(call, session, origin, header, keys, moment).await?)));
        }

        let revision = match moment {
            Some(Moment::Revision(revision)) => revision,
            Some(Moment::Time(ms)) => times::revision_at(session, keys, ms)
                .await?
                .ok_or_else(|| Miss::NotFound(format!("the history of {} is compacted", moment::time(ms))))?,
            None => header.revision,
        };
        if is_compacted(session, keys, revision).await? {
            return Err(Miss::NotFound(format!("revision {revision} is compacted")));
        }
        Ok(Source::Server(Pages::new(session, keys, revision)))
    }
}

fn is_terminating(record: KeyValue) -> bool {
    objects::is_terminating(&record.value)
}
