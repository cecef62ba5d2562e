//! Validates the name, the schedule and the time zone of a CronJob.

use super::place::{Check, Place};
use crate::rules::schedule::{Schedule, Zone};
use crate::rules::table::by_name;

/// The functions that the rule tables (`pods.txt`, `kinds.txt`) can call by name. Each validates one field, given as a
/// [`Place`]: a JSON value together with its path.
pub(super) const CHECKS: &[(&str, Check)] = by_name!(cron_job_name schedule time_zone);

/// A job's name is its CronJob's name plus 11 characters, and must fit into the 63 characters of a label.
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
