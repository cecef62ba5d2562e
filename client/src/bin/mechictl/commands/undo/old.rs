//! Chooses the old state that an undo restores: the state that `--to` names, or the last state before a deletion began.
//!
//! The *subject* of an undo is its namespace or its only key. A state in which the subject is terminating is never the
//! one that the user wants, since Kubernetes would finish the deletion. So the undo goes further back, and says so.

use super::deletion::{self, Deletion, Since};
use super::objects::{self, Object};
use super::plan::{Goal, Scope};
use super::source::{Pages, Source};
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

/// The inputs for choosing the old state.
pub(super) struct Chooser<'a> {
    pub(super) call: &'a Call,
    pub(super) session: &'a Session,
    pub(super) scope: &'a Scope,
    /// The backup to read; `None` for the cluster's history.
    pub(super) origin: Option<&'a Origin>,
    /// The header of a recent response of the cluster.
    pub(super) header: &'a ResponseHeader,
}

impl Chooser<'_> {
    /// Opens the old state, positioned at the scope's first key. The returned [`Goal`] says which of its keys to
    /// restore.
    pub(super) async fn choose(&self, to: To) -> Result<(Source, Goal), String> {
        let (mut old, mut deletion) = match to {
            To::Moment(moment) => (self.open(Some(moment)).await?, None),
            To::Deletion => {
                let deletion = self.find_last().await?.ok_or_else(|| self.no_deletion_message())?;
                (self.open_before(&deletion).await?, Some(deletion))
            }
            To::Newest => self.open_newest_or_before_deletion().await?,
        };
        let is_found_by_search = deletion.is_some();

        let mut steps_back = 0;
        while !self.scope.terminating && self.subject_in(&mut old).await?.is_some_and(is_terminating) {
            let revision = old.revision();
            complain(&format!("at revision {revision}, {} was already being deleted", self.describe_scope()));
            steps_back += 1;

            let earlier = if steps_back <= UNDO_STEPS_BACK_MAX { self.find(Some(revision)).await? } else { None };
            let Some(earlier) = earlier else {
                if is_found_by_search && self.subject_now().await?.is_some_and(|now| !is_terminating(now)) {
                    return Err(format!(
                        "{} exists, and its last deletion began too long ago: give --to",
                        self.describe_scope()
                    ));
                }
                return Err(format!("its deletion began earlier than {}", self.searched_history()));
            };
            old = self.open_before(&earlier).await?;
            deletion = Some(earlier);
        }

        if is_found_by_search {
            self.check_namespace(&mut old).await?;
        }
        if let Some(deletion) = &deletion {
            self.show(deletion);
        }

        old.select(&self.scope.keys);
        let goal = match deletion {
            Some(_) if self.names_namespace() => Goal::Namespace,
            Some(_) if is_found_by_search => Goal::LostKeys,
            _ => Goal::State,
        };
        Ok((old, goal))
    }

    /// Opens the newest state of a backup. If the lost keys are missing there too, opens the state before their
    /// deletion instead, and also returns that deletion.
    async fn open_newest_or_before_deletion(&self) -> Result<(Source, Option<Deletion>), String> {
        let mut newest = self.open(None).await?;

        let is_lost = if self.names_namespace() {
            self.subject_now().await?.is_none_or(is_terminating) && self.subject_in(&mut newest).await?.is_none()
        } else {
            // Search further back only in continuous backups, which copy a deletion within seconds. By naming a
            // snapshot, the user has chosen one particular state.
            self.origin.is_some_and(|origin| origin.is_continuous)
                && !self.has_any_key(&mut newest).await?
                && !self.has_any_key(&mut self.present()).await?
        };
        if !is_lost {
            return Ok((newest, None));
        }

        let revision = newest.revision();
        let what = self.describe_scope();
        complain(&format!("Nothing to undo from revision {revision}: it lacks {what} too, so the search goes back"));
        match self.find_last().await? {
            Some(deletion) => Ok((self.open_before(&deletion).await?, Some(deletion))),
            // The backup lacks the namespace's key, but may still have its objects.
            None if self.has_any_key(&mut newest).await? => Ok((newest, None)),
            None => Err(self.no_deletion_message()),
        }
    }

    /// Checks the result of the search for a namespace's deletion. Fails if the namespace's object cannot be decoded,
    /// since the search then could not see its `deletionTimestamp`. Also fails if the namespace is already back.
    async fn check_namespace(&self, old: &mut Source) -> Result<(), String> {
        if !self.names_namespace() {
            return Ok(());
        }

        let what = self.describe_scope();
        let revision = old.revision();
        let Some(old_namespace) = self.subject_in(old).await?.and_then(|record| Object::read(&record.value)) else {
            return Err(format!(
                "{what} cannot be read, as when it is encrypted, so the beginning of its deletion is unknown: give \
                 --to a revision before the put that marked it, which `mechictl history` lists"
            ));
        };
        if old_namespace.is_stored_in(self.subject_now().await?.as_ref()) {
            return Err(format!(
                "{what} is back since its last deletion. To return it to the state before that, give --to={revision}"
            ));
        }
        Ok(())
    }

    fn show(&self, deletion: &Deletion) {
        let Deletion { revision, wall_ms, earlier, unseen_until, .. } = *deletion;
        let time = if wall_ms > 0 { format!(", at {}", moment::time(wall_ms)) } else { String::new() };
        complain(&format!("the deletion of {} began with revision {revision}{time}", self.describe_scope()));

        if let Some(earlier) = earlier {
            complain(&format!("deletions up to revision {earlier} are not undone; --to goes further back"));
        }
        if let Some(unseen) = unseen_until {
            complain(&format!(
                "the search has seen no changes up to revision {unseen}; keys deleted by then stay deleted"
            ));
        }
    }

    fn no_deletion_message(&self) -> String {
        let other_ways = if self.names_namespace() {
            "For objects in a namespace that still exists, name their key or prefix, or give --to"
        } else if self.scope.keys.end.is_empty() {
            "For all keys that begin with it, add --prefix"
        } else {
            "To undo other changes, give --to"
        };
        format!("no deletion of {} is in {}. {other_ways}", self.describe_scope(), self.searched_history())
    }

    /// Describes the history that was searched, for error messages. For the cluster's history, adds how to search a
    /// backup.
    fn searched_history(&self) -> String {
        match self.origin {
            Some(origin) => format!("the history in {}", origin.shown),
            None => "the history since the last compaction; --from=BACKUP --to=deletion searches a backup".to_owned(),
        }
    }

    /// What the undo is about, for messages.
    fn describe_scope(&self) -> String {
        match &self.scope.namespace {
            Some(name) if self.names_namespace() => format!("the namespace {}", shown(name.as_bytes())),
            _ if self.scope.keys.end.is_empty() => shown(&self.scope.keys.key),
            _ => "these keys".to_owned(),
        }
    }

    fn names_namespace(&self) -> bool {
        self.scope.namespace_key().is_some()
    }

    async fn subject_in(&self, state: &mut Source) -> Result<Option<KeyValue>, String> {
        let Some(key) = self.scope.subject() else { return Ok(None) };
        state.select(&Keys::one(key));
        state.next().await
    }

    async fn subject_now(&self) -> Result<Option<KeyValue>, String> {
        self.subject_in(&mut self.present()).await
    }

    async fn has_any_key(&self, state: &mut Source) -> Result<bool, String> {
        state.select(&self.scope.keys);
        while let Some(KeyValue { key, value, .. }) = state.next().await? {
            if self.scope.namespace.as_ref().is_none_or(|name| objects::is_in(name, &key, &value)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn present(&self) -> Source {
        Source::Server(Pages::present(self.session, &self.scope.keys))
    }

    /// Finds the last deletion. A backup ends before the present, so after searching one we also check the cluster's
    /// history for a later deletion.
    async fn find_last(&self) -> Result<Option<Deletion>, String> {
        // Skip that check without a backup, or if the backup may be from another cluster, whose revisions are unrelated
        // to ours.
        let Some(origin) = self.origin.filter(|_| !self.call.flags.on("other-cluster")) else {
            return self.find(None).await;
        };

        let mut pauses = 0;
        loop {
            let Some(deletion) = self.find(None).await? else { return Ok(None) };
            let end = deletion.seen_until;
            let doubt = match deletion::since(self.session, self.scope, end).await? {
                Since::NoDeletion => return Ok(Some(deletion)),
                Since::Deletion(later) => format!("revision {later} has deleted such keys, too"),
                Since::Unknown(compacted) => format!("the revisions up to {compacted} are compacted"),
            };
            let doubt = format!("{} ends at revision {end}, and {doubt}", origin.shown);

            // A snapshot will not change, and the user has chosen it, so only warn. Continuous backups lag by a few
            // seconds, so wait for them to catch up.
            if !origin.is_continuous {
                complain(&format!("{doubt}: this is the last deletion in the file"));
                return Ok(Some(deletion));
            }
            if pauses == UNDO_BACKUP_LAG_PAUSES_MAX {
                return Err(format!(
                    "{doubt}, so it may lack the last deletion. The last one in it began with revision {}: to take \
                     the keys that were there before, give --to={} --only-deleted",
                    deletion.revision,
                    deletion.revision - 1
                ));
            }
            complain(&format!("{doubt}: waiting for the backup"));
            tokio::time::sleep(UNDO_BACKUP_LAG_PAUSE).await;
            pauses += 1;
        }
    }

    async fn find(&self, until: Option<i64>) -> Result<Option<Deletion>, String> {
        let past = match self.origin {
            Some(origin) => {
                Past::Backup { call: self.call, origin, cluster_id: file::cluster_id(self.call, self.header) }
            }
            None => Past::Cluster(self.session),
        };
        deletion::find(&past, self.scope, until).await
    }

    async fn open_before(&self, deletion: &Deletion) -> Result<Source, String> {
        self.open(Some(Moment::Revision(deletion.revision - 1))).await
    }

    /// Opens the state at a moment, or else the newest.
    async fn open(&self, moment: Option<Moment>) -> Result<Source, String> {
        let Self { call, session, header, .. } = *self;
        let keys = &self.scope.keys;
        if let Some(origin) = self.origin {
            return Ok(Source::File(Box::new(file::open(call, session, origin, header, keys, moment).await?)));
        }

        let revision = match moment {
            Some(Moment::Revision(revision)) => revision,
            Some(Moment::Time(ms)) => times::revision_at(session, keys, ms).await?,
            None => header.revision,
        };
        Ok(Source::Server(Pages::new(session, keys, revision)))
    }
}

fn is_terminating(record: KeyValue) -> bool {
    objects::is_terminating(&record.value)
}
