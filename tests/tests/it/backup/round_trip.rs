//! Random histories go from etcd to Mechi and back by snapshots.

use super::rig::text;
use super::*;
use mechi_harness::fixtures::each_seed;
use mechi_harness::run::run;

/// Rounds that run at the same time: most of their time goes into starts.
const ROUNDS_AT_ONCE: usize = 3;

/// Operations before and between the snapshots of a round.
const OPS: usize = 200;

/// Applies random operations, the same to all.
async fn apply(clients: &mut [&mut Client], rng: &mut Rng, known: &mut Known) {
    for _ in 0..OPS {
        let op = generate::op(rng, *known);
        if generate::may_crash_etcd(&op) {
            continue;
        }
        for client in clients.iter_mut() {
            run(client, &op).await.update_known(&op, known);
        }
    }
}

/// Adds users and roles, without enforcing them.
async fn add_users(client: &mut Client, rng: &mut Rng) {
    for n in 0..rng.below(4) {
        let (user, role) = (format!("user{n}"), format!("role{n}"));
        let options = Some(authpb::UserAddOptions { no_password: rng.chance(30) });
        let password = if options.is_some_and(|options| options.no_password) { String::new() } else { "secret".into() };
        let add = pb::AuthUserAddRequest { name: user.clone(), password, options, ..Default::default() };
        client.auth.user_add(add).await.expect("a user");
        client.auth.role_add(pb::AuthRoleAddRequest { name: role.clone() }).await.expect("a role");
        let perm =
            authpb::Permission { perm_type: n as i32 % 3, key: "k".into(), range_end: vec![b'l' + n as u8].into() };
        let grant = pb::AuthRoleGrantPermissionRequest { name: role.clone(), perm: Some(perm) };
        client.auth.role_grant_permission(grant).await.expect("a permission");
        client.auth.user_grant_role(pb::AuthUserGrantRoleRequest { user, role }).await.expect("a granted role");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn data_goes_from_etcd_to_mechi_and_back_with_equal_hashes_leases_and_users() {
    let counts = each_seed(size::seeds(6, 24), ROUNDS_AT_ONCE, there_and_back).await;
    let [revisions, leases, users] = [0, 1, 2].map(|at| counts.iter().map(|count| count[at]).sum::<usize>());
    println!("backup: {revisions} revisions, {leases} leases and {users} users came back");
    assert!(revisions > counts.len() && leases > 0 && users > 0 || size::chosen_seed().is_some());
}

/// One random history; returns how many revisions, leases and users came back.
async fn there_and_back(round: u64) -> [usize; 3] {
    let mut rng = Rng::new(round);
    let mut known = Known { revision: 1, compacted: 0 };
    // A round goes from one of the versions to the other.
    let (from, to) = if round.is_multiple_of(2) { ("3.5", "3.7") } else { ("3.7", "3.5") };
    let mut first = Server::temporary(Kind::Etcd, &["--unsafe-no-fsync"]).expect("a folder");
    first.program = (from == "3.7").then(|| oracle::etcd_3_7("etcd"));
    let (first, mut client) = first.connected().await;
    apply(&mut [&mut client], &mut rng, &mut known).await;
    add_users(&mut client, &mut rng).await;
    let path = first.home.join("etcd.db");
    command::ctl(oracle::etcdctl_3_5(), &first.endpoint(), &format!("snapshot save {}", text(&path))).ok();

    let mechi = restored(Kind::Mechi, &path, &[]);
    let etcd = restored(Kind::Etcd, &path, &[from]);
    let (mut ours, mut theirs) = (mechi.client().await, etcd.client().await);
    assert_eq!(Facts::of(&mut ours).await, Facts::of(&mut theirs).await, "round {round}: from etcd {from}");
    apply(&mut [&mut ours, &mut theirs], &mut rng, &mut known).await;
    // Versions of etcd differ in the hash at the revision of a compaction. The way back compares hashes again.
    let (found, real) = (Facts::of(&mut ours).await, Facts::of(&mut theirs).await);
    assert_eq!(Facts { hash: real.hash, ..found }, real, "round {round}: after more writes beside etcd {from}");
    let path = mechi.home.join("mechi.db");
    let savers = [oracle::mechictl(), oracle::etcdctl_3_5(), oracle::etcd_3_7("etcdctl")];
    command::ctl(&savers[round as usize % 3], &mechi.endpoint(), &format!("snapshot save {}", text(&path))).ok();
    // A restart ends the hash of the last compaction, as a restore does.
    mechi.stop().expect("it runs");
    mechi.spawn().expect("it starts again");
    let wanted = Facts::of(&mut mechi.client().await).await;
    let back = restored(Kind::Etcd, &path, &[to]);
    assert_eq!(Facts::of(&mut back.client().await).await, wanted, "round {round}: to etcd {to}");
    let status = |program: &Path| command::run(program, ["-w", "json", "snapshot", "status", text(&path)]).ok();
    assert_eq!(status(&oracle::mechictl()), status(&oracle::etcd_3_7("etcdutl")), "round {round}");
    [known.revision as usize, wanted.leases.len(), wanted.users.len()]
}
