//! Tests a target with each kind of request that members send.

use super::layout::Cluster;
use super::target::Target;
use anyhow::{Context, Result, ensure};

/// Lists, writes, reads and removes an object in a folder of its own; `passed` hears of each step.
///
/// - Errors: the step that has failed, with the target's explanation.
pub fn run(target: &Target, passed: impl Fn(&str)) -> Result<()> {
    let folder = format!("check-{:x}-{:x}", jiff::Timestamp::now().as_nanosecond(), std::process::id());
    let path = format!("{folder}/probe");
    let step = |name: &str, done: Result<()>| done.with_context(|| format!("{name} failed")).map(|()| passed(name));
    let is_listed = || anyhow::Ok(!target.list(&folder)?.objects.is_empty());
    step("list", Cluster::all(target).map(drop))?;
    step("write", target.put(&path, path.as_bytes()).map(drop))?;
    let read = || {
        ensure!(target.get(&path)? == path.as_bytes(), "{path} differs from what was written");
        ensure!(is_listed()?, "{path} is not listed: listings must show a write at once");
        Ok(())
    };
    let remove = || {
        target.remove(std::slice::from_ref(&path))?;
        ensure!(!is_listed()?, "it is still listed");
        Ok(())
    };
    let read = step("read", read());
    read.and(step("delete", remove().with_context(|| format!("{path} stays on the target"))))?;
    check_paging(target, &folder).context("list failed")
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
