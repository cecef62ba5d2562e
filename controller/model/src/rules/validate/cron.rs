//! Validates the name, the schedule and the time zone of a CronJob.

use super::place::{Check, Place};
use crate::rules::schedule::{Schedule, Zone};
use crate::rules::table::by_name;

pub(super) const CHECKS: &[(&str, Check)] = by_name!(cron_job_name schedule time_zone);

/// The names of its jobs have eleven more characters, and must be valid labels.
fn cron_job_name(name: &Place<'_>) {
    name.must(name.str().len() <= 52, "must be no more than 52 characters");
}

fn schedule(place: &Place<'_>) {
    if let Err(why) = Schedule::parse(place.str()) {
        place.invalid(&why);
    }
}

fn time_zone(place: &Place<'_>) {
    let why = "unknown time zone: it must be a name from the tz database, such as Europe/Berlin";
    place.must(Zone::named(place.str()).is_some(), why);
}
