//! Tests a target with each kind of request that members send.

use super::layout::Cluster;
use super::target::Target;
use anyhow::{Context, Result, ensure};

/// Lists, writes, reads and removes an object in a folder of its own. It calls `on_passed` with the name of each step
/// that succeeds.
///
/// # Errors
///
/// Names the step that has failed, with the target's explanation.
pub fn run(target: &Target, on_passed: impl Fn(&str)) -> Result<()> {
    let folder = format!("check-{:x}-{:x}", jiff::Timestamp::now().as_nanosecond(), std::process::id());
    let path = format!("{folder}/probe");
    let report = |step: &str, result: Result<()>| -> Result<()> {
        result.with_context(|| format!("{step} failed"))?;
        on_passed(step);
        Ok(())
    };

    report("list", Cluster::all(target).map(drop))?;
    report("write", target.put(&path, path.as_bytes()).map(drop))?;

    // The object is removed even if it cannot be read.
    let read = report("read", check_read(target, &folder, &path));
    let removal = check_removal(target, &folder, &path).with_context(|| format!("{path} stays on the target"));
    let removed = report("delete", removal);
    read.and(removed)?;

    check_paging(target, &folder).context("list failed")
}

/// Reads and lists the object at `path`, whose content is its path.
fn check_read(target: &Target, folder: &str, path: &str) -> Result<()> {
    ensure!(target.get(path)? == path.as_bytes(), "{path} differs from what was written");
    ensure!(!target.list(folder)?.objects.is_empty(), "{path} is not listed: listings must show a write at once");
    Ok(())
}

/// Removes the object at `path`, which is the only one in `folder`.
fn check_removal(target: &Target, folder: &str, path: &str) -> Result<()> {
    target.remove(&[path.to_owned()])?;
    ensure!(target.list(folder)?.objects.is_empty(), "it is still listed");
    Ok(())
}

/// Lists two objects in two pages. A target without paging would pass the other steps, and fail once a backup has more
/// objects than a page.
fn check_paging(target: &Target, folder: &str) -> Result<()> {
    let paths = [format!("{folder}/probe-1"), format!("{folder}/probe-2")];
    let list = || -> Result<()> {
        for path in &paths {
            target.put(path, &[])?;
        }
        let count = target.list_name_by_name(folder)?.objects.len();
        ensure!(count == paths.len(), "a listing in pages has {count} of {} objects", paths.len());
        Ok(())
    };

    let listed = list();
    let removed = target.remove(&paths).with_context(|| format!("objects in {folder} stay on the target"));
    listed.and(removed)
}
