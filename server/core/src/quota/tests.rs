//! The meter, the survey and deletions. `tests/model.rs` compares the limits on keys and bytes with a model.

use super::growth::{Change, Event};
use super::usage::{Sources, Survey};
use super::write_rate::Meter;
use super::*;
use crate::lease::Leases;
use crate::limits::{QUOTA_BUCKETS_MAX, QUOTA_DELETION_PUTS_MAX};
use crate::mvcc::Mvcc;
use crate::outcome::quota_excess::{Excess, Limit};
use mechi_proto::etcdserverpb::PutRequest;

const TERMINATING: &str = r#"{"metadata":{"deletionTimestamp":"2026-01-01T00:00:00Z"}}"#;

struct Member {
    rules: Rules,
    mvcc: Mvcc,
    meter: Meter,
    reported: u32,
}

impl Member {
    fn new(rules: impl Into<Vec<QuotaRule>>) -> Self {
        Self { rules: Rules::from_meta(rules.into()), mvcc: Mvcc::new(), meter: Meter::default(), reported: 0 }
    }

    /// A put as the server handles it.
    fn put(&mut self, key: &str, value: &str, now: i64) -> Result<(), Limit> {
        let put = PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() };
        let mut events: Vec<Event> = Vec::new();
        let checked = self.rules.check((&self.mvcc, &Leases::default()), &[Change::Put(&put)], &mut events);
        if self.meter.needs_precheck(now)
            && let Some((_, excess)) = self.meter.refusal(events.clone(), now)
        {
            return Err(excess.kind);
        }
        for event in events {
            self.reported += u32::from(self.meter.applied(event, now).is_some_and(|(rule, _)| rule.only_reports));
        }
        checked.map_err(|excess| excess.kind)?;
        self.mvcc.write().put(&put.key, &put.value, 0);
        Ok(())
    }
}

fn rule(prefix: &'static str, depth: u32) -> QuotaRule {
    QuotaRule { prefix: prefix.into(), depth, ..QuotaRule::default() }
}

#[test]
fn a_flood_gets_its_burst_and_its_rate_and_leaves_other_folders_alone() {
    let mut member = Member::new([QuotaRule { write_rate: 1_000, ..rule("/r/", 1) }]);
    let value = "v".repeat(462);
    let passed = (0..100_000).filter(|now| member.put("/r/a/k", &value, *now).is_ok()).count();
    assert_eq!(passed * 500, (60 + 100) * 1_000);
    assert_eq!(member.put("/r/a/k", &value, 99_999), Err(Limit::WriteRate));
    assert_eq!(member.put("/r/b/k", &value, 99_999), Ok(()));
    assert_eq!(member.put("/r/a/k", &value, 101_000), Ok(()), "the refusal ends by itself");
}

#[test]
fn a_debt_is_paid_at_the_raised_rate() {
    let mut member = Member::new([QuotaRule { write_rate: 1_000, ..rule("a", 0) }]);
    member.put("a", &"v".repeat(1_400_000), 0).unwrap();
    member.rules.set(&QuotaRule { write_rate: 20_000, ..rule("a", 0) }).unwrap();
    assert_eq!(member.put("a", "", 10_000), Err(Limit::WriteRate));
    assert_eq!(member.put("a", "", 11_000), Ok(()));
}

#[test]
fn a_key_can_borrow_again_once_its_scope_has_paid() {
    let mut member = Member::new([QuotaRule { write_rate: 10, ..rule("a/", 0) }]);
    member.put("a/object", TERMINATING, 0).unwrap();
    for now in [0, 1_000_000] {
        member.put("a/flood", &"v".repeat(1_000), now).unwrap();
        let passed = (0..100).take_while(|_| member.put("a/object", TERMINATING, now).is_ok()).count();
        assert_eq!(passed as u64, QUOTA_DELETION_PUTS_MAX);
    }
}

#[test]
fn a_rule_that_only_reports_counts_what_it_would_refuse() {
    let mut member = Member::new([QuotaRule { write_rate: 1, keys: 1, only_reports: true, ..rule("a", 0) }]);
    for (key, reported) in [("a1", 0), ("a1", 1), ("a2", 3)] {
        assert_eq!(member.put(key, &"v".repeat(100), 0), Ok(()));
        assert_eq!(member.reported, reported, "{key}");
    }
}

#[test]
fn an_object_can_be_marked_for_deletion_far_beyond_every_limit_but_not_rewritten_without_end() {
    let mut member = Member::new([]);
    member.put("a/big", &"v".repeat(100_000), 0).unwrap();
    member.put("a/small", "{}", 0).unwrap();
    member.rules.set(&QuotaRule { keys: 1, bytes: 10, write_rate: 1, ..rule("a/", 0) }).unwrap();
    member.put("a/big", &"w".repeat(100_000), 0).unwrap();
    assert_eq!(member.put("a/small", "{}", 0), Err(Limit::WriteRate));
    assert_eq!(member.put("a/small", "{ }", 0), Err(Limit::Bytes));
    assert_eq!(member.put("a/new", TERMINATING, 0), Err(Limit::Keys));
    for _ in 0..QUOTA_DELETION_PUTS_MAX {
        assert_eq!(member.put("a/small", TERMINATING, 0), Ok(()));
    }
    assert_eq!(member.put("a/small", TERMINATING, 0), Err(Limit::WriteRate));
    assert_eq!(member.put("a/small", &TERMINATING.replace("2026", ""), 0), Ok(()), "as without a finalizer");
}

#[test]
fn a_deletion_is_recognised_in_every_encoding_of_kubernetes() {
    let protobuf = |metadata: &[u8]| {
        let length = metadata.len() as u8;
        [b"k8s\0\x0a\x02\x0a\x00\x12", &[length + 2, 0x0a, length][..], metadata].concat()
    };
    let (name, timestamp) = (b"\x0a\x01n\x38\x01", b"\x4a\x02\x08\x01");
    let rows: [(&[u8], bool); 9] = [
        (&protobuf(&[&name[..], timestamp].concat()), true),
        (&protobuf(name), false),
        (b"k8s\0\x12\xff", false),
        (TERMINATING.as_bytes(), true),
        (br#"{"metadata":{"name":"n"}}"#, false),
        (b"\xd9\xd9\xf7\xa1\x51deletionTimestamp\x40", true),
        (b"k8s:enc:aescbc:v1:key:", true),
        (b"\0k8s\x01", true),
        (b"deletionTimestamp", false),
    ];
    for (value, wanted) in rows {
        assert_eq!(deletion::may_be_terminating(value), wanted, "{}", value.escape_ascii());
    }
}

#[test]
fn more_folders_than_buckets_do_not_free_the_flooded_one() {
    let mut member = Member::new([QuotaRule { write_rate: 10, ..rule("/", 1) }]);
    member.put("/flooded/k", &"v".repeat(10_000), 0).unwrap();
    (0..2 * QUOTA_BUCKETS_MAX).for_each(|n| member.put(&format!("/{n}/k"), "", 0).unwrap());
    assert_eq!(member.put("/flooded/k", "", 0), Err(Limit::WriteRate));
}

#[test]
fn a_survey_lists_the_fullest_readable_folders_under_the_rule_that_is_in_force() {
    let mut member =
        Member::new([QuotaRule { keys: 10, ..rule("/r/", 1) }, QuotaRule { keys: 99, ..rule("/r/own/", 0) }]);
    let folders = (0..500).map(|n| (n.to_string(), 1));
    for (folder, keys) in folders.chain([("own", 20), ("hidden", 9), ("x", 5), ("y", 8)].map(|(f, n)| (f.into(), n))) {
        (0..keys).for_each(|n| member.put(&format!("/r/{folder}/{n}"), "", 0).unwrap());
    }
    (0..100).for_each(|n| member.put(&format!("/r/in-no-folder-{n}"), "", 0).unwrap());
    let may_read = |scope: &crate::types::KeyRange| scope.from != "/r/hidden/";
    let sources = Sources { rules: &member.rules, mvcc: &member.mvcc, meter: (&member.meter, 0), may_read: &may_read };
    let mut survey = Survey::new(&member.rules, 2);
    while survey.step(&sources) {}
    let uses = survey.finish().into_iter().flat_map(|status| status.uses);
    let wanted = [("/r/y/", 8), ("/r/x/", 5), ("/r/own/", 20)].map(|(name, keys)| (Bytes::from(name), keys));
    assert_eq!(Vec::from_iter(uses.map(|it| (it.prefix, it.keys))), wanted);
}

#[test]
fn rules_beyond_the_bound_are_refused_and_an_existing_one_can_still_be_changed() {
    let mut rules = Rules::default();
    let numbered = |n: usize| QuotaRule { prefix: n.to_string().into(), keys: 1, ..QuotaRule::default() };
    (0..QUOTA_RULES_MAX).for_each(|n| rules.set(&numbered(n)).unwrap());
    assert_eq!(rules.set(&numbered(QUOTA_RULES_MAX)), Err(Error::TooManyQuotaRules));
    assert_eq!(rules.set(&numbered(0)), Ok(()));
}

#[test]
fn a_refusal_shows_any_prefix_as_one_short_line() {
    let text = Excess::new(&b"\x1b\n".repeat(100_000), Limit::Keys, 1, (1, 1)).to_string();
    assert!(text.len() < 2_000 && !text.contains(char::is_control), "{text}");
}
