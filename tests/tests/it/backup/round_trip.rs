//! Random histories go from etcd to Mechi and back by snapshots.

use super::*;
use mechi_harness::run::run;
use tokio::task::JoinSet;

/// Random histories in continuous integration; `MECHI_BACKUP_ROUNDS` sets another number.
const ROUNDS: u64 = 20;

/// Rounds that run at the same time: most of their time goes into starts.
const ROUNDS_AT_ONCE: u64 = 3;

/// Operations before and between the snapshots of a round.
const OPS: usize = 200;

/// Applies random operations, the same to all.
async fn apply(clients: &mut [&mut Client], rng: &mut Rng, known: &mut Known) {
    for _ in 0..OPS {
        let op = generate::op(rng, *known);
        if generate::stops_etcd(&op) {
            continue;
        }
        for client in clients.iter_mut() {
            run(client, &op).await.teach(&op, known);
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
    let rounds = from_env("MECHI_BACKUP_ROUNDS", ROUNDS);
    let (mut running, mut came_back) = (JoinSet::new(), [0; 3]);
    for round in 0..rounds + ROUNDS_AT_ONCE {
        if round < rounds {
            running.spawn(there_and_back(round));
        }
        if round >= ROUNDS_AT_ONCE
            && let Some(ended) = running.join_next().await
        {
            let counts = ended.unwrap_or_else(|failed| std::panic::resume_unwind(failed.into_panic()));
            came_back.iter_mut().zip(counts).for_each(|(all, one)| *all += one);
        }
    }
    let [revisions, leases, users] = came_back;
    println!("backup: {rounds} rounds, {revisions} revisions, {leases} leases and {users} users came back");
}

/// One random history; returns how many revisions, leases and users came back.
async fn there_and_back(round: u64) -> [usize; 3] {
    let mut rng = Rng::new(round);
    let (mut known, files) = (Known { revision: 1, compacted: 0 }, tempfile::tempdir().expect("a folder"));
    // A round goes from one of the versions to the other.
    let (from, to) = if round.is_multiple_of(2) { ("3.5", "3.7") } else { ("3.7", "3.5") };
    let first = match (from == "3.7").then(|| oracle::etcd_3_7("etcd")) {
        None => Server::start(Kind::Etcd, &["--unsafe-no-fsync"]).expect("etcd starts"),
        Some(program) => {
            let mut server = Server::at(Kind::Etcd, files.path(), &["--unsafe-no-fsync"]);
            server.program = Some(program);
            server.spawn().expect("etcd 3.7 starts");
            server
        }
    };
    let mut client = connect(&first).await;
    apply(&mut [&mut client], &mut rng, &mut known).await;
    add_users(&mut client, &mut rng).await;
    let path = files.path().join("etcd.db");
    ran(&oracle::etcdctl_3_5(), &["--endpoints", &first.endpoint(), "snapshot", "save", path.to_str().expect("text")]);

    let (_home, mechi) = restored(Kind::Mechi, &path, &[]);
    let (_home, etcd) = restored(Kind::Etcd, &path, &[from]);
    let (mut ours, mut theirs) = (connect(&mechi).await, connect(&etcd).await);
    assert_eq!(Facts::of(&mut ours).await, Facts::of(&mut theirs).await, "round {round}: from etcd {from}");
    apply(&mut [&mut ours, &mut theirs], &mut rng, &mut known).await;
    let path = files.path().join("mechi.db");
    let text = path.to_str().expect("text");
    let etcdctl_3_7 = oracle::etcd_3_7("etcdctl");
    let savers = [oracle::mechictl(), oracle::etcdctl_3_5(), etcdctl_3_7];
    ran(&savers[round as usize % 3], &["--endpoints", &mechi.endpoint(), "snapshot", "save", text]);
    // A restart ends the hash of the last compaction, as a restore does.
    mechi.stop().expect("it runs");
    mechi.spawn().expect("it starts again");
    let wanted = Facts::of(&mut connect(&mechi).await).await;
    let (_home, back) = restored(Kind::Etcd, &path, &[to]);
    assert_eq!(Facts::of(&mut connect(&back).await).await, wanted, "round {round}: to etcd {to}");
    let status = |program: &Path| ran(program, &["-w", "json", "snapshot", "status", text]);
    assert_eq!(status(&oracle::mechictl()), status(&oracle::etcd_3_7("etcdutl")), "round {round}");
    [known.revision as usize, wanted.leases.len(), wanted.users.len()]
}
