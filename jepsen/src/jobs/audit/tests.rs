//! Histories with a known verdict.

use super::*;
use mechi_controller::kv::KeyValue;
use serde_json::{Value, json};

/// A path below the prefix, and its new value. `null` deletes it.
type Write = (String, Value);

/// Changes one field of a value.
fn with((path, mut value): Write, field: &str, new: Value) -> Write {
    value[field] = new;
    (path, value)
}

fn delete(path: &str) -> Write {
    (path.to_owned(), Value::Null)
}

fn worker(cpus: u32) -> Write {
    ("workers/w".to_owned(), json!({"spec": {"cpus": cpus}}))
}

fn batch(count: usize, succeeded: usize) -> Write {
    let spec = json!({"count": count, "job": {"cpus": 2, "command": ["true"]}});
    ("batches/b".to_owned(), json!({"spec": spec, "status": {"succeeded": succeeded, "failed": 0}}))
}

fn job(name: &str) -> Write {
    let value = json!({"owner": {"kind": "batches", "name": "b"}, "spec": {"cpus": 2, "command": ["true"]}});
    (format!("jobs/{name}"), value)
}

fn placed(job: Write) -> Write {
    with(job, "labels", json!({"worker": "w"}))
}

fn done(job: Write) -> Write {
    with(job, "status", json!(true))
}

fn deleting(batch: Write) -> Write {
    with(batch, "deleting", json!(true))
}

/// Audits a history in one batch of events. Before it, revision 2 creates a leader, a worker with room for one job, and
/// a batch of two jobs, of which `one` exists and is placed.
fn audit(history: &[&[Write]]) -> (Auditor, Vec<String>) {
    let start = [("_leader/main".to_owned(), json!(1)), worker(2), batch(2, 0), placed(job("one"))];
    let mut events = Vec::new();
    for (writes, revision) in [&start[..]].iter().chain(history).zip(2..) {
        for (path, value) in *writes {
            let key = format!("{PREFIX}{path}").into();
            events.push(if value.is_null() {
                WatchEvent::Delete { key, revision }
            } else {
                let value = value.to_string().into();
                WatchEvent::Put(KeyValue { key, value, modified: revision, version: 1, ..KeyValue::default() })
            });
        }
    }

    let mut auditor = Auditor::default();
    let findings = auditor.see(&events, history.len() as Revision + 2);
    (auditor, findings.into_iter().map(|(_, text)| text).collect())
}

#[track_caller]
fn finds(history: &[&[Write]], finding: &str) {
    assert_eq!(audit(history).1, [finding]);
}

#[test]
fn a_good_history_is_counted_and_has_no_finding() {
    let (auditor, findings) = audit(&[
        &[batch(3, 0)],
        &[job("two"), job("three")],
        &[done(placed(job("one")))],
        // The worker is overbooked only in the middle of this revision.
        &[placed(job("two")), done(job("one")), batch(3, 1)],
        &[delete("workers/w")],
        &[job("two")],
        &[deleting(batch(3, 1))],
        &[delete("batches/b"), delete("jobs/one"), delete("jobs/two"), delete("jobs/three")],
    ]);

    assert_eq!(findings, [""; 0]);
    let coverage = Coverage {
        revisions: 9,
        leaders: 1,
        grown_batches: 1,
        removed_batches: 1,
        created_jobs: 3,
        finished_jobs: 1,
        filling_placements: 2,
        displaced_jobs: 1,
    };
    assert_eq!(auditor.coverage, coverage);
    assert_eq!(coverage.since(&coverage), Coverage::default());
    assert_eq!(auditor.state.uncollected(), [""; 0]);
}

#[test]
fn a_worker_that_is_overbooked_for_one_revision_is_found() {
    finds(
        &[&[job("two")], &[placed(job("two"))], &[done(job("one"))]],
        "J1 at revision 4: w has 2 CPUs, and jobs for 4",
    );
    finds(&[&[delete("workers/w")], &[worker(1)]], "J1 at revision 4: w has 1 CPUs, and jobs for 2");
}

#[test]
fn a_job_that_is_surplus_for_one_revision_is_found() {
    finds(&[&[job("two"), job("three")], &[batch(3, 0)]], "J2 at revision 3: b asks for 2 jobs, and has 3");
}

#[test]
fn a_job_without_cause_is_found() {
    finds(&[&[delete("batches/b")]], "J3 at revision 3: the batch \"b\" does not exist, and has 1 jobs");
    finds(
        &[&[with(job("two"), "owner", Value::Null)]],
        "J3 at revision 3: the batch \"\" does not exist, and has 1 jobs",
    );
    finds(
        &[&[deleting(batch(2, 0))], &[job("two")]],
        "J3 at revision 4: two is created, although its batch is deleted",
    );

    let other = with(job("two"), "spec", json!({"cpus": 1, "command": ["true"]}));
    finds(&[&[other]], "J3 at revision 3: two is not what its batch asks for");
}

#[test]
fn a_change_of_a_job_without_cause_is_found() {
    finds(&[&[delete("jobs/one")]], "J4 at revision 3: one is removed, although its batch is not deleted");
    finds(&[&[job("one")]], "J4 at revision 3: one is taken off w, where it may still run");
    finds(
        &[&[delete("workers/w")], &[placed(job("two"))]],
        "J4 at revision 4: two is placed on w, which does not exist",
    );
    finds(
        &[&[done(job("one"))], &[done(placed(job("one")))]],
        "J4 at revision 4: one is placed, although it is finished",
    );
}

#[test]
fn a_write_without_a_leader_is_found() {
    let deposed = [delete("_leader/main"), done(placed(job("one")))];
    finds(&[&deposed, &[job("two")]], "J5 at revision 4: a replica writes two while none leads");
    finds(&[&deposed, &[done(job("one"))]], "J5 at revision 4: a replica writes one while none leads");
    finds(&[&deposed, &[batch(2, 1)]], "J5 at revision 4: a replica writes b while none leads");
}

#[test]
fn a_stale_or_broken_write_is_found() {
    finds(&[&[batch(1, 0)]], "J6 at revision 3: a user's change of b is undone");
    finds(&[&[deleting(batch(2, 0))], &[batch(2, 0)]], "J6 at revision 4: a user's change of b is undone");
    finds(&[&[done(job("one"))], &[job("one")]], "J6 at revision 4: the result of one is undone");
    finds(
        &[&[done(job("one")), done(job("two"))], &[batch(2, 1)]],
        "J6 at revision 4: b is given Tally { succeeded: 1, failed: 0 }, and has Tally { succeeded: 2, failed: 0 }",
    );

    let (_, findings) = audit(&[&[with(job("two"), "spec", json!(7))]]);
    assert!(findings[0].starts_with("J6 at revision 3: /jobs/jobs/two cannot be read"), "{findings:?}");
}

#[test]
fn only_a_finished_state_has_converged() {
    let finished = [done(job("one")), done(job("two")), batch(2, 2)];
    let unfinished = |last: Write| audit(&[&finished, &[last]]).0.state.unfinished("b");
    assert_eq!(unfinished(worker(2)), [""; 0]);

    assert_eq!(unfinished(delete("_leader/main")), ["no replica leads"]);
    assert_eq!(unfinished(delete("batches/b")), ["the batch b is missing"]);
    assert_eq!(unfinished(deleting(batch(2, 2))), ["b is still being deleted"]);
    assert_eq!(unfinished(done(placed(job("one")))), ["one is still placed on w"]);
    for last in [batch(3, 2), batch(2, 1), job("one"), with(job("one"), "status", json!(false))] {
        assert!(unfinished(last)[0].starts_with("b has Tally"));
    }
    assert_eq!(audit(&[]).0.state.uncollected(), ["b still exists", "one still exists"]);
}
