//! The folder of `mechi certs`: what it holds, its renewal and rotation, and damaged folders.

use super::*;
use clap::Parser;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use tempfile::TempDir;
use x509_parser::pem::parse_x509_pem;

fn call(dir: &Path, line: &str) -> Result<Done> {
    let mut arguments = Arguments::try_parse_from(line.split(' ')).expect("well-formed arguments");
    arguments.dir = dir.to_owned();
    execute(&arguments)
}

fn renewal(dir: &Path, line: &str) -> renewal::Renewal {
    match call(dir, line).expect("renews") {
        Done::Renewed(renewal) | Done::Rotated { files: renewal, .. } => renewal,
        _ => panic!("no renewal"),
    }
}

/// A folder with a member and a client.
fn filled() -> TempDir {
    let dir = tempfile::tempdir().expect("a folder");
    for line in ["init", "add-member m1 --hosts 10.0.0.1,m1.example.com", "add-client root"] {
        call(dir.path(), line).expect("makes it");
    }
    dir
}

/// Every file below `dir` with its mode and contents.
fn files(dir: &Path) -> Vec<(PathBuf, u32, Vec<u8>)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).expect("a folder").map(|entry| entry.expect("readable").path()) {
        if entry.is_dir() {
            found.extend(files(&entry));
        } else {
            let mode = entry.metadata().expect("readable").permissions().mode() & 0o777;
            found.push((entry.clone(), mode, fs::read(&entry).expect("readable")));
        }
    }
    found.sort();
    found
}

/// What a certificate may be used for, its serial number and its key.
fn about(path: &Path) -> (String, String, Vec<u8>) {
    let (_, pem) = parse_x509_pem(&fs::read(path).expect("readable")).expect("PEM");
    let parsed = pem.parse_x509().expect("a certificate");
    let usage = parsed.extended_key_usage().expect("well formed").expect("is there").value;
    let name = parsed.subject().iter_common_name().next().map(|name| name.as_str().expect("text"));
    let issuer = parsed.issuer().iter_common_name().next().expect("a name").as_str().expect("text");
    let uses = format!("{name:?} by {issuer}, server {}, client {}", usage.server_auth, usage.client_auth);
    (uses, parsed.raw_serial_as_string(), parsed.public_key().raw.to_vec())
}

#[test]
fn each_certificate_has_the_usage_and_the_ca_of_its_role() {
    let dir = filled();
    for (file, uses) in [
        ("members/m1/server.crt", "Some(\"m1\") by mechi members CA, server true, client false"),
        ("members/m1/peer.crt", "Some(\"m1\") by mechi members CA, server true, client true"),
        ("members/m1/gateway.crt", "None by mechi clients CA, server false, client true"),
        ("clients/root/client.crt", "Some(\"root\") by mechi clients CA, server false, client true"),
    ] {
        assert_eq!(about(&dir.path().join(file)).0, uses, "{file}");
    }
    let hosts = Certificate::read(&dir.path().join("members/m1/server.crt")).expect("reads").hosts;
    let hosts: Vec<String> = hosts.iter().map(Host::to_string).collect();
    assert_eq!(hosts, ["10.0.0.1", "m1.example.com", "localhost", "127.0.0.1", "::1"]);
    assert!(Certificate::read(&dir.path().join("members/m1/gateway.crt")).expect("reads").hosts.is_empty());
}

#[test]
fn keys_are_readable_by_their_owner_only() {
    let dir = filled();
    let files = files(dir.path());
    assert_eq!(files.len(), 4 + 8 + 3);
    for (path, mode, text) in files {
        let is_key = String::from_utf8(text).expect("PEM").contains("PRIVATE KEY");
        assert_eq!(mode, if is_key { 0o600 } else { 0o644 }, "{}", path.display());
        let folder = path.parent().expect("a folder").metadata().expect("readable").permissions().mode() & 0o777;
        assert_eq!(folder, 0o700, "{}", path.display());
    }
}

#[test]
fn nothing_that_exists_is_overwritten() {
    let dir = filled();
    let before = files(dir.path());
    for line in ["init", "add-member m1 --hosts other", "add-client root"] {
        let why = call(dir.path(), line).err().expect("exists already").to_string();
        assert!(why.contains("already"), "{line}: {why}");
    }
    assert_eq!(files(dir.path()), before);
}

#[test]
fn a_renewal_changes_certificates_and_no_keys() {
    let dir = filled();
    let before = files(dir.path());
    let idle = renewal(dir.path(), "renew");
    assert_eq!((idle.renewed.len(), idle.kept.len(), idle.failed.len()), (0, 6, 0));
    assert_eq!(files(dir.path()), before);

    let paths = ["members/m1/server.crt", "clients/root/client.crt"].map(|file| dir.path().join(file));
    let old = paths.each_ref().map(|path| about(path));
    let hosts = |path| Certificate::read(path).expect("reads").hosts;
    let old_hosts = hosts(&paths[0]);
    let all = renewal(dir.path(), "renew --all");
    // Six certificates, and three copies of those of the CAs.
    assert_eq!((all.renewed.len(), all.kept.len(), all.failed.len()), (9, 0, 0));
    for (path, old) in paths.iter().zip(old) {
        let new = about(path);
        assert_eq!((&new.0, &new.2), (&old.0, &old.2), "the same use and key");
        assert_eq!(new.1, old.1, "a revocation list that names the old certificate must name the new one");
    }
    assert_eq!(hosts(&paths[0]), old_hosts);
    let keys = |files: Vec<(PathBuf, u32, Vec<u8>)>| -> Vec<_> {
        files.into_iter().filter(|(path, ..)| path.extension().is_some_and(|kind| kind == "key")).collect()
    };
    assert_eq!(keys(files(dir.path())), keys(before));
}

#[test]
fn a_renewal_takes_certificates_that_end_soon_and_needs_no_private_key() {
    let dir = filled();
    call(dir.path(), "add-client short --days 20").expect("adds");
    fs::remove_file(dir.path().join("clients/short/client.key")).expect("is moved to its client");
    let done = renewal(dir.path(), "renew");
    let path = dir.path().join("clients/short/client.crt");
    assert_eq!((done.renewed.len(), &done.renewed[0].path, done.kept.len()), (1, &path, 6));
    let done = renewal(dir.path(), "renew --within 5");
    assert_eq!(done.renewed, [], "it is valid for 20 days again");
}

#[test]
fn a_damaged_or_foreign_folder_is_refused_with_a_reason() {
    type Damage = fn(&Path);
    let damages: [(Damage, &str); 8] = [
        (|dir| fs::remove_dir_all(dir).expect("removes"), "has no folder ca/: `mechi certs init` makes it"),
        (|dir| fs::remove_dir_all(dir.join("ca")).expect("removes"), "has no folder ca/"),
        (|dir| fs::remove_file(dir.join("ca/members-ca.key")).expect("removes"), "members-ca.key is missing"),
        (|dir| fs::remove_file(dir.join("ca/clients-ca.crt")).expect("removes"), "clients-ca.crt: No such file"),
        (|dir| fs::write(dir.join("ca/members-ca.crt"), "?").expect("writes"), "is damaged: it is not a PEM file"),
        (|dir| fs::write(dir.join("ca/members-ca.key"), "?").expect("writes"), "members-ca.key is damaged"),
        (
            |dir| {
                fs::copy(dir.join("ca/clients-ca.key"), dir.join("ca/members-ca.key")).expect("copies");
            },
            "members-ca.key is not the key of",
        ),
        (
            |dir| {
                let open = fs::Permissions::from_mode(0o644);
                fs::set_permissions(dir.join("ca/members-ca.key"), open).expect("opens it");
            },
            "other users can read the key",
        ),
    ];
    for (damage, reason) in damages {
        let dir = filled();
        damage(dir.path());
        for line in ["add-member m2 --hosts a", "add-client other", "renew"] {
            let why = format!("{:#}", call(dir.path(), line).err().expect("is refused"));
            assert!(why.contains(reason), "{line}: {reason:?} is not in {why}");
        }
        assert!(!dir.path().join("members/m2").exists() && !dir.path().join("clients/other").exists());
    }
    let dir = tempfile::tempdir().expect("a folder");
    fs::write(dir.path().join("thesis.txt"), "").expect("writes");
    let why = call(dir.path(), "init").err().expect("is refused").to_string();
    assert!(why.ends_with("holds other files: name a new or empty folder with --dir"), "{why}");
}

#[test]
fn a_renewal_names_damaged_certificates_and_renews_the_others() {
    let dir = filled();
    let own = dir.path().join("members/m1");
    fs::write(own.join("server.crt"), "").expect("writes");
    fs::copy(own.join("gateway.crt"), own.join("peer.crt")).expect("copies");
    let done = renewal(dir.path(), "renew --all");
    let why: Vec<&str> = done.failed.iter().map(|failed| failed.reason.as_str()).collect();
    assert!(
        matches!(why[..], [damaged, foreign] if damaged.contains("is damaged") && foreign.contains("has not signed"))
    );
    assert_eq!(done.renewed.len(), 7);
}

const STEPS: [&str; 3] = ["rotate trust", "rotate issue", "rotate retire"];

/// The client's certificate, and the CAs that the member trusts for clients.
fn deployed(dir: &Path) -> (Certificate, Vec<Certificate>) {
    let cas = Certificate::read_all(&dir.join("members/m1/clients-ca.crt")).expect("reads");
    (Certificate::read(&dir.join("clients/root/client.crt")).expect("reads"), cas)
}

#[test]
fn the_files_of_each_rotation_step_work_with_those_of_the_step_before() {
    let dir = filled();
    let ca = dir.path().join("ca/clients-ca.crt");
    fs::write(&ca, fs::read_to_string(&ca).expect("reads").trim_end()).expect("loses its last newline");
    fs::set_permissions(dir.path().join("members/m1/peer.key"), fs::Permissions::from_mode(0o640)).expect("opens it");
    let before = files(dir.path());
    fs::write(dir.path().join("members/m1/.peer.key.1.new"), "").expect("is left by a kill");
    let mut states = vec![deployed(dir.path())];
    for step in STEPS {
        assert_eq!(renewal(dir.path(), step).failed, [], "{step}");
        states.push(deployed(dir.path()));
    }
    let accepts = |member: usize, client: usize| states[member].1.iter().any(|ca| states[client].0.is_signed_by(ca));
    assert!((1..4).all(|step| accepts(step, step) && accepts(step, step - 1) && accepts(step - 1, step)));
    assert!(!accepts(3, 0) && !accepts(0, 3));
    let after = files(dir.path());
    assert_eq!(after.len(), before.len());
    for (old, new) in before.iter().zip(&after) {
        assert!((&old.0, old.1) == (&new.0, new.1) && old.2 != new.2, "{}", old.0.display());
    }
}

#[test]
fn a_rotation_step_out_of_turn_is_refused_and_a_repeated_one_changes_nothing() {
    let dir = filled();
    for (done, refused) in [(None, [1, 2].as_slice()), (Some(0), &[2]), (Some(1), &[0]), (Some(2), &[1, 2])] {
        done.into_iter().for_each(|step| drop(renewal(dir.path(), STEPS[step])));
        let before = files(dir.path());
        for step in refused {
            let why = call(dir.path(), STEPS[*step]).err().expect("is refused").to_string();
            assert!(why.contains(STEPS[done.map_or(0, |done| (done + 1) % 3)]), "{why}");
        }
        done.into_iter().filter(|step| *step < 2).for_each(|step| drop(renewal(dir.path(), STEPS[step])));
        assert_eq!(files(dir.path()), before, "after {done:?}");
    }
}

#[test]
fn an_interrupted_rotation_step_blocks_the_next_until_it_is_repeated() {
    let dir = filled();
    for (step, file) in ["members/m1/members-ca.crt", "members/m1/peer.crt"].into_iter().enumerate() {
        let (path, old) = (dir.path().join(file), fs::read(dir.path().join(file)).expect("reads"));
        renewal(dir.path(), STEPS[step]);
        fs::write(&path, old).expect("writes");
        let why = call(dir.path(), STEPS[step + 1]).err().expect("is refused").to_string();
        assert!(why.contains(file) && why.contains(STEPS[step]), "{why}");
        assert_eq!(renewal(dir.path(), STEPS[step]).renewed.len(), 1);
    }
    fs::copy(dir.path().join("ca/next/members-ca.crt"), dir.path().join("ca/members-ca.crt")).expect("copies");
    assert_eq!(renewal(dir.path(), STEPS[2]).failed, []);
    assert_eq!(renewal(dir.path(), "renew").failed, []);
}

#[test]
fn a_rotation_keeps_a_key_that_is_elsewhere_and_includes_holders_that_were_added_meanwhile() {
    let dir = filled();
    fs::remove_file(dir.path().join("clients/root/client.key")).expect("is moved to its client");
    let key = deployed(dir.path()).0.public_key;
    for (number, step) in STEPS.into_iter().enumerate() {
        renewal(dir.path(), step);
        call(dir.path(), &format!("add-client c{number}")).expect("adds");
        assert_eq!(renewal(dir.path(), "renew --all").failed, [], "{step}");
    }
    assert_eq!(deployed(dir.path()).0.public_key, key);
    assert!(!dir.path().join("clients/root/client.key").exists());
}

#[test]
fn a_rotation_does_not_sign_a_certificate_of_a_foreign_ca() {
    let (dir, other) = (filled(), filled());
    let file = "clients/root/client.crt";
    renewal(dir.path(), STEPS[0]);
    fs::copy(other.path().join(file), dir.path().join(file)).expect("copies");
    let failed = renewal(dir.path(), STEPS[1]).failed;
    let reason = "neither the old nor the new CA has signed it".to_owned();
    assert_eq!(failed, [renewal::Failed { path: dir.path().join(file), reason }]);
    assert!(call(dir.path(), STEPS[2]).is_err());
}

#[test]
fn a_rotation_that_would_drop_a_ca_in_use_is_refused() {
    let (lost, extended, other) = (filled(), filled(), filled());
    STEPS[..2].iter().for_each(|step| drop(renewal(lost.path(), step)));
    fs::remove_dir_all(lost.path().join("ca/next")).expect("removes");
    let file = "members/m1/clients-ca.crt";
    let both = [&extended, &other].map(|dir| fs::read_to_string(dir.path().join(file)).expect("reads"));
    fs::write(extended.path().join(file), both.concat()).expect("writes");
    for (dir, reason) in [(lost, "no CA in ca/ has signed"), (extended, "has a CA that is not in ca/")] {
        let before = files(dir.path());
        let why = call(dir.path(), STEPS[0]).err().expect("is refused").to_string();
        assert!(why.contains(reason), "{why}");
        assert_eq!(files(dir.path()), before);
    }
}
