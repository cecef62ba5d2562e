//! Keys, envelopes, listings, the choice of a backup, and the guards of targets.

use super::chain::{Backup, Listed};
use super::coverage;
use super::directory::Directory;
use super::envelope::{open, seal};
use super::key::Key;
use super::layout::{Object, Point, is_own_name};
use super::restore::choose;
use super::retention::Retention;
use super::s3::Bucket;
use super::target::{ObjectInfo, Objects, User};
use super::timeline::{Meaning, Timeline};
use crate::config::backup::Location;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use mechi_text::moment::Moment;
use std::time::Duration;

#[test]
fn a_key_means_the_same_however_it_is_saved() {
    let raw: Vec<u8> = (224..=255).collect();
    let hex = data_encoding::HEXLOWER.encode(&raw);
    let id = |bytes: &[u8]| Key::parse(bytes).map(|key| key.id());
    let wanted = id(&raw).unwrap();
    for text in [hex.clone(), hex.to_uppercase(), format!("{}\n{}", &hex[..60], &hex[60..])]
        .into_iter()
        .chain([STANDARD.encode(&raw), URL_SAFE_NO_PAD.encode(&raw)])
    {
        let utf16: Vec<u8> = format!("\u{feff}{text}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in [text.clone().into(), format!("{text}\n").into(), format!("\u{feff} {text}\r\n").into(), utf16] {
            assert_eq!(id(&saved), Some(wanted), "{saved:?}");
        }
    }
    assert_eq!(id(&[&raw[..], b"\r\n"].concat()), Some(wanted));
    for wrong in [&b""[..], b"hunter2\n", &raw[1..], &[&raw[..], b"x"].concat(), &hex.as_bytes()[2..]] {
        assert_eq!(id(wrong), None, "{wrong:?}");
    }
    for end in ["\n", "\r\n"] {
        assert_eq!(id(format!("{}{end}", "k".repeat(31)).as_bytes()), None, "{end:?}");
    }
    let why = Key::read(hex.as_ref()).err().map(|why| format!("{why:#}"));
    assert!(why.as_ref().is_some_and(|why| !why.contains(&hex)), "{why:?}");
}

#[test]
fn an_object_opens_only_unchanged_under_its_name_and_key() {
    let (key, other) = (Key::parse(&[1; 32]), Key::parse(&[2; 32]));
    for (raw, key) in
        [(Vec::new(), None), (Vec::new(), key.as_ref()), (vec![7; 70_000], None), (vec![7; 70_000], key.as_ref())]
    {
        let sealed = seal("a/b", &raw, key).unwrap();
        assert!(sealed.len() < 500, "it is compressed");
        assert_eq!(open("a/b", sealed.clone(), key), Ok(raw));
        assert!(open("a/c", sealed.clone(), key).is_err() && open("a/b", sealed.clone(), other.as_ref()).is_err());
        assert!(open("a/b", [&sealed[..], &[0]].concat(), key).is_err());
        for at in 0..sealed.len() {
            let mut flipped = sealed.clone();
            flipped[at] ^= 1 << (at % 8);
            assert!(
                open("a/b", flipped, key).is_err() && open("a/b", sealed[..at].to_vec(), key).is_err(),
                "byte {at}"
            );
        }
    }
}

/// A state whose revision is its index, at as many minutes.
fn at(index: u64) -> Point {
    Point { index, time_ms: index as i64 * 60_000, revision: index as i64, digest: 0 }
}

fn backup(name: &str, objects: &[Object]) -> Backup {
    let names: Vec<_> = objects.iter().map(|object| ObjectInfo { name: object.name(), bytes: 1 }).collect();
    Backup::from_names(name, &names)
}

#[test]
fn the_overlapping_changes_of_a_deposed_leader_leave_no_gap() {
    let changes = |first, last| Object::Changes(at(last), first);
    let objects =
        [Object::Full(at(5), 0), changes(1, 3), changes(4, 7), changes(8, 9), changes(8, 12), changes(10, 14)];
    let whole = backup("b", &objects);
    assert_eq!((whole.end, whole.changes.len(), whole.redundant.len(), whole.flaw), (at(14), 3, 2, None));
    let holed = backup("b", &[&objects[..], &[changes(16, 17)]].concat());
    assert_eq!((holed.end, holed.flaw.as_deref()), (at(14), Some("changes after revision 14 are missing")));
}

#[test]
fn an_idle_object_extends_a_backup_after_a_clock_was_ahead() {
    let ahead = Object::Changes(Point { time_ms: at(9000).time_ms, ..at(2) }, 2);
    let idle = Object::Changes(Point { time_ms: at(4).time_ms, ..at(3) }, 4);
    let whole = backup("b", &[Object::Full(at(1), 0), ahead, Object::Changes(at(3), 3), idle]);
    assert_eq!(whole.changes.last(), Some(&Listed { object: idle, bytes: 1 }));
}

/// A backup of the entries after `first` up to `last`, one in each object, that is proven and has these marks.
fn proven(name: &str, first: u64, last: u64, marks: &[String]) -> Backup {
    let changes = (first + 1..=last).map(|index| Object::Changes(at(index), index));
    let names = changes.chain([Object::Full(at(first), 0), Object::Proven(at(last))]).map(|object| object.name());
    let names: Vec<_> = names.chain(marks.iter().cloned()).map(|name| ObjectInfo { name, bytes: 1 }).collect();
    Backup::from_names(name, &names)
}

#[test]
fn the_gaps_are_the_revisions_that_no_undamaged_object_leads_to() {
    let gaps = |middle: &[String]| {
        let backups = [proven("a", 1, 4, &[]), proven("b", 4, 9, middle), proven("c", 9, 12, &[])];
        coverage::gaps(&backups).iter().map(|gap| (gap.first, gap.last)).collect::<Vec<_>>()
    };
    let bad = |object: Object| [format!("bad-{}", object.name()), "damaged".to_owned()];
    assert_eq!(gaps(&[]), []);
    assert_eq!(gaps(&bad(Object::Changes(at(7), 7))), [(7, 8)]);
    assert_eq!(gaps(&bad(Object::Full(at(4), 0))), [(5, 8)]);
    assert_eq!(gaps(&["damaged".to_owned()]), [(5, 8)]);
    let tail = coverage::gaps(&[proven("a", 1, 4, &bad(Object::Changes(at(3), 3)))]);
    assert_eq!((tail[0].first, tail[0].last), (3, 4));
}

#[test]
fn retention_counts_no_damaged_or_forked_backup_as_a_replacement() {
    let expired = |mark: &str| {
        let backups = [proven("a", 1, 4, &[]), proven("b", 4, 9, &[]), proven("c", 9, 12, &[mark.to_owned()])];
        weekly(0, &|_| Duration::MAX).expired(&backups, None).iter().map(|backup| backup.name()).collect::<String>()
    };
    assert_eq!(["other", "damaged", "fork-b", "fork-gone"].map(expired), ["ba", "a", "", "ba"]);
}

const HOUR_MS: i64 = 3_600_000;
const DAY: Duration = Duration::from_secs(86_400);

/// The default settings, on a leader whose wall clock shows this hour.
fn weekly(now_hour: i64, known_for: &dyn Fn(&Backup) -> Duration) -> Retention<'_> {
    let now_ms = (100_000 + now_hour) * HOUR_MS;
    Retention { period: DAY * 7, full_interval: DAY, round: Duration::from_secs(60), now_ms, known_for }
}

/// How many of the backups that are dated with these hours expire, under a leader that has known them for `known`.
fn expired_count(hours: &[i64], now_hour: i64, known: Duration) -> usize {
    let dated = |(index, hour): (u64, &i64)| {
        let point = Point { time_ms: (100_000 + hour) * HOUR_MS, ..at(index) };
        backup(&format!("{index:06}"), &[Object::Full(point, 0), Object::Proven(point)])
    };
    let backups = Vec::from_iter((1..).zip(hours).map(dated));
    weekly(now_hour, &|_| known).expired(&backups, None).len()
}

#[test]
fn no_wrong_clock_expires_a_backup_of_the_last_week() {
    let errors = [-24_000, -720, -200, -30, -5, 0, 5, 23, 29, 200, 720, 24_000];
    for step in [24, 1] {
        let week = Vec::from_iter((-168..=0).step_by(step));
        for error in errors {
            // One backup has the wrong date, or the leader has the wrong time and dates a further backup with it.
            for position in 0..week.len() {
                let mut hours = week.clone();
                hours[position] += error;
                assert_eq!(expired_count(&hours, 0, Duration::ZERO), 0, "{error} hours at {position}");
            }
            assert_eq!(expired_count(&week, error, Duration::ZERO), 0, "{error} hours now");
            assert_eq!(expired_count(&[&week[..], &[error]].concat(), error, Duration::ZERO), 0, "{error} hours");
        }
        let thrice = [&week[..], &[720, 1440, 2160]].concat();
        assert_eq!(expired_count(&thrice, 2160, Duration::ZERO), 0);
    }
}

#[test]
fn backups_expire_after_wrong_clocks_and_downtimes_too() {
    let days = |range: std::ops::RangeInclusive<i64>| Vec::from_iter(range.map(|day| day * 24));
    assert_eq!(expired_count(&days(-12..=0), 0, Duration::ZERO), 4, "a new leader keeps one more than it needs");
    assert_eq!(expired_count(&days(-7..=0), 168, DAY * 7), 7, "a full target has taken no backup for a week");
    for error in [-24_000, 24_000] {
        assert_eq!(expired_count(&[&[-240, error], &days(-9..=0)[..]].concat(), 0, Duration::ZERO), 3, "{error}");
    }
    let weekly_runs = Vec::from_iter((-20..=0).map(|week| week * 168));
    assert_eq!(expired_count(&weekly_runs, 0, Duration::ZERO), 10);
}

#[test]
fn only_names_that_mechi_gives_are_its_own() {
    let chunk = Object::Chunk(1).name();
    let fork = "fork-000002-20261227T092436.763Z-51ce";
    for own in [chunk.clone(), format!("bad-{chunk}"), format!("{chunk}.1a2b.part"), format!("{fork}.1a.part")] {
        assert!(is_own_name(&own) && is_own_name(fork), "{own}");
    }
    for foreign in ["bad-notes.txt", "fork-lift", "damaged.txt.part", "damaged.part", "chunk-000001.copy"] {
        assert!(!is_own_name(foreign), "{foreign}");
    }
}

#[test]
fn a_time_is_unclear_where_the_stamps_pass_it_twice_or_a_neighbour_is_out_of_order() {
    // The requests are the entries 2, 3, ..., with times in tenths of a second.
    let meaning = |times: &[i64], wanted: i64| {
        let mut timeline = Timeline::new(&[], 1, wanted * 100);
        for (index, time) in (2..).zip(times) {
            timeline.add_request(index, time * 100);
        }
        match timeline.finish() {
            Meaning::After(index) => Ok(index),
            Meaning::Unclear(found) => Err((found.earliest.index, found.latest.index)),
        }
    };
    assert_eq!(meaning(&[100, 200, 300], 250), Ok(3));
    assert_eq!(meaning(&[100, 203, 199, 300], 200), Ok(2), "requests may overtake each other");
    assert_eq!(meaning(&[100, 900, 110, 120, 300], 200), Err((2, 5)), "a clock is ahead");
    assert_eq!(meaning(&[100, 900, 300], 200), Err((2, 3)), "it may have dated the last request before the time");
    assert_eq!(meaning(&[100, 10, 300], 200), Err((2, 3)), "a clock is behind");
    assert_eq!(meaning(&[100, 10, 150, 300], 200), Ok(4), "a later request is due too");
    assert_eq!(meaning(&[100, 200, 900, 210], 150), Ok(2), "the wrong clock comes after the time");
}

#[test]
fn a_time_is_unclear_if_a_later_backup_is_dated_before_it() {
    let behind = Point { time_ms: at(1).time_ms, ..at(20) };
    let backups = [proven("a", 5, 20, &[]), backup("b", &[Object::Full(behind, 0), Object::Changes(at(21), 21)])];
    let Meaning::Unclear(found) = Timeline::new(&backups, 20, at(10).time_ms).finish() else { panic!("it is clear") };
    assert_eq!((found.earliest.revision, found.latest.revision), (Some(11), Some(20)));
}

#[test]
fn a_backup_that_two_copies_have_written_ends_where_their_objects_overlap() {
    let other = Object::Changes(Point { digest: 1, ..at(9) }, 4).name();
    let shared = proven("a", 1, 6, &[other, "fork-a".to_owned()]);
    assert_eq!((shared.end, shared.is_restorable), (at(3), true));
    assert!(choose(&[shared], None).is_err_and(|why| why.to_string().contains("written here after revision 3")));
}

#[test]
fn a_restore_takes_no_older_state_in_place_of_a_damaged_or_doubtful_one() {
    let old = backup("old", &[Object::Full(at(1), 0), Object::Changes(at(5), 2)]);
    let chosen = |objects: &[Object], moment| {
        let backups = [old.clone(), backup("new", objects)];
        choose(&backups, moment).map(|backup| backup.folder.clone()).map_err(|why| why.to_string())
    };
    assert_eq!(chosen(&[Object::Full(at(7), 0)], None).unwrap(), "new");
    assert_eq!(chosen(&[Object::Chunk(0), Object::Changes(at(9), 7)], None).unwrap(), "old", "unfinished");
    assert_eq!(chosen(&[Object::Full(at(7), 1)], Some(Moment::Time(at(5).time_ms))).unwrap(), "old");
    for (objects, moment, words) in [
        (Object::Full(at(7), 1), None, "chunk 0 is missing"),
        (Object::Proven(at(7)), None, "manifest of the full copy is missing"),
        (Object::Full(Point { index: 3, ..at(9) }, 0), None, "has a later time"),
        (Object::Full(at(7), 0), Some(Moment::Revision(6)), "no backup has revision 6"),
    ] {
        assert!(chosen(&[objects], moment).is_err_and(|why| why.contains(words)), "{words}");
    }
}

#[test]
fn a_directory_whose_mount_is_gone_is_not_written() {
    let home = tempfile::tempdir().unwrap();
    let (root, note) = (home.path().canonicalize().unwrap().join("mount"), home.path().join("note"));
    let directory = Directory::new(root.clone(), Some(note.clone()));
    assert!(directory.put("a/b/c", vec![1]).is_err() && directory.list("").is_err() && directory.get("a/b/c").is_err());
    std::fs::create_dir(&root).unwrap();
    // The note of a member that has seen a file system mounted there.
    std::fs::write(&note, format!("{0}\n{0}", root.display())).unwrap();
    assert!(directory.put("a/b/c", vec![1]).is_err_and(|why| why.to_string().contains("which is absent")));
    assert_eq!(std::fs::read_dir(&root).unwrap().count(), 0);
    std::fs::remove_file(&note).unwrap();
    directory.put("a/b/c", vec![1]).unwrap();
    assert!(note.exists() && directory.get("a/b/c").unwrap() == Some(vec![1]));
}

/// Making a bucket sends nothing.
#[test]
fn a_bucket_needs_named_credentials_and_a_safe_endpoint() {
    let refusal = |variables: &[(&str, &str)]| {
        let variables = variables.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        Bucket::new("b", "", User::Command, variables).err().map(|why| format!("{why:#}")).unwrap_or_default()
    };
    let (id, secret) = (("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "hunter2"));
    for (variables, words) in [
        (&[][..], "no credentials"),
        (&[id, ("AWS_SECRET_ACCESS_KEY", " ")], "no credentials"),
        (&[("AWS_ROLE_ARN", "role"), ("AWS_EC2_METADATA_DISABLED", "true")], "no credentials"),
        (&[id, secret, ("AWS_SESSION_TOKEN", "hunter2\nx")], "a line break"),
        (&[id, secret, ("AWS_ENDPOINT_URL", "s3.invalid:9000")], "must be a URL"),
        (&[id, secret, ("AWS_ENDPOINT_URL", "https://a:hunter2@s3.invalid")], "must be a URL"),
        (&[id, secret, ("AWS_ENDPOINT_URL", "http://s3.invalid")], "has no TLS"),
        (&[id, secret, ("AWS_ENDPOINT_URL", "http://[::1]:9000"), ("AWS_S3_EXPRESS", "true")], "AWS_S3_EXPRESS"),
        (&[id, secret, ("AWS_CA_BUNDLE", "/dev/null")], "AWS_CA_BUNDLE"),
    ] {
        let why = refusal(variables);
        assert!(why.contains(words) && !why.contains("hunter2"), "{variables:?}: {why}");
    }
    assert_eq!(refusal(&[id, secret, ("AWS_ENDPOINT_URL", "http://[::1]:9000/\n")]), "");
}

#[test]
fn a_location_is_a_directory_or_a_bucket() {
    let shown = |text: &str| text.parse::<Location>().map(|location| location.to_string()).ok();
    assert_eq!(shown("S3://bucket//a/b/").as_deref(), Some("s3://bucket/a/b"));
    assert_eq!(shown("file:///mnt/a").as_deref(), Some("/mnt/a"));
    for wrong in ["", "s3://", "s3:/bucket", "s3://host:9000/bucket", "https://host/bucket", "s3://b?secret=x"] {
        assert_eq!(shown(wrong), None, "{wrong}");
    }
}
