//! The slower queries, which make the doctor's findings more specific.

use super::Survey;
use super::scrape::Scrape;
use super::visit::{Read, Visit};
use crate::limits::{SURVEY_ATTEMPTS_MAX, SURVEY_SPACE_ROWS_MAX};
use futures_util::future::join_all;
use mechi_client::proto::mechi::v1::SpaceRequest;
use mechi_client::proto::mechi::v1::inspect_request::Topic;
use mechi_client::{Client, Keys};
use std::time::Duration;
use tokio::time::Instant;

/// For how long the fsyncs of a member are measured that has had a slow one since it started.
const FSYNC_WINDOW: Duration = Duration::from_secs(1);

impl Survey {
    /// Asks for the last compaction, the present speed of suspect disks, and the names of clients. If `measures_space`,
    /// it also asks for the largest prefixes, for which a member reads its whole index.
    pub(crate) async fn add_details(&mut self, deadline: Instant, measures_space: bool) {
        let time_left = deadline.saturating_duration_since(Instant::now());
        let serving = self.visits.iter().find(|visit| matches!(visit.answers.read, Read::Confirmed));
        let client = serving.map(|visit| visit.client.with_timeout(time_left));

        let query_store = async {
            let Some(client) = &client else { return (None, None) };
            let space = async {
                let request = SpaceRequest { prefix: Default::default(), depth: 2, limit: SURVEY_SPACE_ROWS_MAX };
                let response = if measures_space { Some(client.inspect(Topic::Space(request)).await) } else { None };
                response.map(|response| response.map(|response| response.space.unwrap_or_default()))
            };
            let (space, history) = tokio::join!(space, client.revisions(Keys::one("health"), 0));
            (space, Some(history))
        };

        let has_password = self.config.credentials.is_some();
        let visits = join_all(self.visits.iter_mut().map(|visit| look_again(visit, has_password, deadline)));
        ((self.space, self.history), _) = tokio::join!(query_store, visits);
    }
}

async fn look_again(visit: &mut Visit, has_password: bool, deadline: Instant) {
    // The first report was requested before the login.
    let lacks_names = has_password && visit.report().is_some_and(|report| !report.has_names);
    let has_slow_fsyncs = visit.fsync_counts().is_some_and(|(slow, _)| slow > 0);
    if !lacks_names && !has_slow_fsyncs {
        return;
    }

    if has_slow_fsyncs {
        tokio::time::sleep(FSYNC_WINDOW.min(deadline.saturating_duration_since(Instant::now()) / 2)).await;
    }
    let Some(later) = scrape_of(visit.id(), &visit.client, deadline).await else { return };

    if let Ok(first) = &mut visit.scrape {
        first.report = later.report;
    }
    visit.later_metrics = has_slow_fsyncs.then_some(later.metrics);
}

async fn scrape_of(id: Option<u64>, client: &Client, deadline: Instant) -> Option<Scrape> {
    for _ in 0..SURVEY_ATTEMPTS_MAX {
        let scrape = Scrape::take(client, deadline.saturating_duration_since(Instant::now())).await.ok()?;
        if scrape.metrics.member_id() == id {
            return Some(scrape);
        }
    }
    None
}
