//! A member's identity: from its flags at the first start, from its data later.

use super::*;
use std::path::Path;

const CLUSTER: &str = "--initial-cluster=a=http://127.0.0.1:1,b=http://127.0.0.1:2,c=http://127.0.0.1:3";

fn config(data_dir: &Path, args: &[&str]) -> Config {
    let data_dir = format!("--data-dir={}", data_dir.display());
    let args: Vec<String> = args.iter().copied().chain([&data_dir[..]]).map(str::to_owned).collect();
    crate::config::testing::of_flags(&args)
}

fn found(config: &Config) -> Result<Bootstrap> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(Bootstrap::find(config, None))
}

/// Makes the part of a data directory of member `a` that a start reads before it opens the log.
fn data_of_a(dir: &Path) -> Bootstrap {
    let bootstrap = found(&config(dir, &A)).unwrap();
    std::fs::create_dir(dir.join("member")).unwrap();
    bootstrap.identity.store(&RealDisk::new(dir)).unwrap();
    bootstrap
}

const A: [&str; 3] = ["--name=a", "--initial-advertise-peer-urls=http://127.0.0.1:1", CLUSTER];
const B: [&str; 3] = ["--name=b", "--initial-advertise-peer-urls=http://127.0.0.1:2", CLUSTER];

#[test]
fn every_member_makes_the_same_ids_from_the_same_list() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = (found(&config(dir.path(), &A)).unwrap(), found(&config(dir.path(), &B)).unwrap());
    assert_eq!(a.members, b.members);
    assert_eq!((a.identity.cluster_id, &a.identity.voters), (b.identity.cluster_id, &b.identity.voters));
    assert_ne!(a.identity.member_id, b.identity.member_id);
    assert!(a.identity.voters.is_sorted() && a.identity.voters.contains(&b.identity.member_id));
    assert_eq!(a.others().count(), 2);
}

#[test]
fn with_data_the_flags_of_a_first_start_are_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let joining = ["--initial-cluster-state=existing"];
    let refused = found(&config(dir.path(), &joining)).unwrap_err().to_string();
    assert!(refused.contains("needs other members to join"), "{refused}");
    let first = data_of_a(dir.path());
    founders::store(&RealDisk::new(dir.path()), first.identity.cluster_id, &first.members).unwrap();
    for flags in [
        &A[..],
        &joining,
        &["--initial-cluster=x=http://127.0.0.1:9"],
        &["--initial-cluster=nonsense", "--initial-cluster-token=another"],
        &["--name=new", "--initial-advertise-peer-urls=http://127.0.0.1:8"],
    ] {
        let again = found(&config(dir.path(), flags)).unwrap();
        assert_eq!((&again.identity, &again.members), (&first.identity, &first.members), "{flags:?}");
    }
}

#[test]
fn first_members_that_were_never_stored_must_come_from_the_same_flags() {
    let dir = tempfile::tempdir().unwrap();
    let first = data_of_a(dir.path());
    let none = State::empty();
    let again = |flags: &[&str]| {
        let config = config(dir.path(), flags);
        let bootstrap = found(&config).unwrap();
        bootstrap.check(&config, &none).map(|()| bootstrap.members)
    };
    assert_eq!(again(&A).unwrap(), first.members);
    assert!(again(&["--name=a"]).unwrap_err().to_string().contains("never finished its first entry"));
}

#[test]
fn the_peer_urls_of_another_first_member_are_refused_before_anything_is_opened() {
    let dir = tempfile::tempdir().unwrap();
    let first = data_of_a(dir.path());
    let refused = found(&config(dir.path(), &B)).unwrap_err().to_string();
    let b = first.others().find(|member| member.peer_ur_ls == ["http://127.0.0.1:2"]).unwrap().id;
    assert!(refused.contains(&format!("urls=http://127.0.0.1:2 belongs to member {b:x}")), "{refused}");
    assert!(refused.contains(&format!("the data of member {:x}", first.identity.member_id)), "{refused}");
}

#[test]
fn a_name_or_a_url_of_another_member_is_refused_and_a_new_one_is_not() {
    let dir = tempfile::tempdir().unwrap();
    let member = |id: u64, name: &str, port: u16| {
        let peer_ur_ls = vec![format!("http://127.0.0.1:{port}")];
        (id, pb::Member { id, name: name.into(), peer_ur_ls, ..Default::default() })
    };
    let mut state = State::empty();
    state.members = [member(1, "a", 1), member(2, "b", 2), member(3, "default", 3), member(4, "", 4)].into();
    let check = |flags: &[&str]| {
        let checked = claims::check_members(&config(dir.path(), flags), 1, &state, &[]);
        checked.map_err(|error| error.to_string())
    };
    let url = |port: u16| format!("--initial-advertise-peer-urls=http://127.0.0.1:{port}");
    for (flags, belongs_to) in [
        (vec!["--name=a", &url(1)], None),
        (vec!["--name=new", &url(9)], None),
        (vec![], None),
        (vec!["--name=b", &url(1)], Some("--name=b belongs to member 2")),
        (vec!["--name=a", &url(2)], Some("belongs to member 2")),
        (vec!["--name=a", "--initial-advertise-peer-urls=http://127.0.0.1:9,http://127.0.0.1:4"], Some("member 4")),
    ] {
        match belongs_to {
            None => assert_eq!(check(&flags), Ok(()), "{flags:?}"),
            Some(part) => assert!(check(&flags).unwrap_err().contains(part), "{flags:?}"),
        }
    }
}

#[test]
fn a_restore_without_cluster_flags_is_refused_as_one_of_several_members_until_it_has_served() {
    let dir = tempfile::tempdir().unwrap();
    let restored = found(&config(dir.path(), &[])).unwrap();
    let mut state = State::empty();
    state.members = restored.members.iter().map(|member| (member.id, member.clone())).collect();
    (state.begins_at, state.applied_index) = (1, 1);
    let refused = restored.check(&config(dir.path(), &A), &state).unwrap_err().to_string();
    assert!(refused.contains("was restored as a cluster without b, c"), "{refused}");
    restored.check(&config(dir.path(), &A[..2]), &state).unwrap();
    let joiner = state.members.keys().max().unwrap().wrapping_add(1);
    super::claims::check_restored(&config(dir.path(), &A), joiner, &state).unwrap();
    state.applied_index = 2;
    restored.check(&config(dir.path(), &A), &state).unwrap();
}

#[test]
fn unreadable_urls_of_the_last_start_are_not_taken_for_missing_ones() {
    let dir = tempfile::tempdir().unwrap();
    let bootstrap = data_of_a(dir.path());
    let flags = config(dir.path(), &A);
    let listed = ["http://127.0.0.1:8".to_owned()];
    assert_eq!(bootstrap.new_urls(&flags, &listed).unwrap(), None);

    // A link to itself cannot be opened, even by root.
    let file = dir.path().join("member/advertised");
    std::os::unix::fs::symlink(&file, &file).unwrap();
    let error = bootstrap.new_urls(&flags, &listed).unwrap_err().to_string();
    assert!(error.contains("read member/advertised"), "{error}");
}
