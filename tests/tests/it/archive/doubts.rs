//! Damage counts only once it is seen twice, and no longer once the object can be read.

use super::mock::{Mock, Wrong};
use super::*;

/// Writes three revisions, each to an object of its own. Returns the backup's folder and the last revision.
async fn write_three(source: &Source, client: &mut Client) -> (PathBuf, i64) {
    let mut folder = source.proven(1).await;
    let mut revision = 0;
    for key in ["a", "b", "c"] {
        revision = client.put(key, "1").await.expect("put");
        folder = source.proven(revision).await;
    }
    (folder, revision)
}

/// Whether this is the path of an object of changes that ends at `revision`.
fn ends_at(path: &str, revision: i64) -> bool {
    path.rsplit_once("/changes-").is_some_and(|(_, name)| name.split('-').nth(2) == Some(&revision.to_string()))
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_responses_within_one_round_mark_nothing() {
    let mut source = Source::new();
    let mock = Mock::serve(&mut source);
    let (server, mut client) = source.member(&[]).await;
    let (_, last) = write_three(&source, &mut client).await;
    let victim = mock.keys("/changes-").into_iter().find(|key| ends_at(key, last - 1)).expect("an object");

    for wrong in [Wrong::Page(404), Wrong::Error(404, "NoSuchKey"), Wrong::Flipped] {
        // The second one meets the read that is repeated at once.
        mock.state().wrong = vec![(format!("GET /{victim} "), wrong); 2];
        until("the leader reads the object again", async || mock.state().wrong.is_empty()).await;
        source.proven(client.put("later", "1").await.expect("put")).await;
        source.proven(client.put("later", "2").await.expect("put")).await;
    }

    server.log_with("seems to be damaged");
    assert_eq!((source.list().len(), metric(&server, "damaged_total")), (1, 0.0));
    assert!(!mock.state().written.iter().any(|key| key.contains("/bad-") || key.ends_with("/damaged")));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_marked_object_that_can_be_read_is_restored_and_loses_its_marks() {
    let source = Source::new();
    let (server, mut client) = source.member(&[]).await;
    let (folder, last) = write_three(&source, &mut client).await;
    let wanted = Ok((last, client.all().await.expect("keys").kvs));
    let is_victim = |path: &PathBuf| ends_at(&path.to_string_lossy(), last - 1);
    let victim = objects(&folder, "changes").into_iter().find(is_victim).expect("an object");
    let has_marks = || !objects(&folder, "bad-").is_empty() || !objects(&folder, "damaged").is_empty();
    server.must_stop();

    // These are the marks that 0.3.0 wrote after one wrong response.
    let manifest = objects(&folder, "full").remove(0);
    for object in [None, Some(&manifest), Some(&victim)] {
        fs::write(folder.join("damaged"), "").expect("ours");
        if let Some(object) = object {
            fs::write(folder.join(format!("bad-{}", files::name(object))), "").expect("ours");
        }
        assert!(source.list()[0]["damage"].is_string());
        assert_eq!(source.restore(&[]), wanted, "{object:?}");
        assert_eq!(source.restore(&[&format!("--at={last}")]), wanted, "{object:?}");
        source.run("verify", &[]).expect("it is whole");
    }
    server.spawn().expect("it starts");
    until("the marks are gone", async || !has_marks()).await;

    // Real damage is marked, and keeps its marks for as long as it lasts.
    let intact = fs::read(&victim).expect("ours");
    files::flip(&victim, 20);
    until("new marks", async || has_marks()).await;
    source.proven(server.client().await.put("later", "1").await.expect("put")).await;
    is_refused(source.restore(&["--backup=1"]), "are damaged");
    assert!(has_marks());

    fs::write(&victim, intact).expect("ours");
    until("the marks are gone again", async || !has_marks()).await;
    assert!(source.list()[0]["damage"].is_null());
}
