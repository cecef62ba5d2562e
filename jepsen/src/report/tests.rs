//! A report shows each run with its findings and its command.

use super::*;
use crate::recorder::{Completion, Level, Recorder};
use mechi_checker::edn::Edn;
use mechi_checker::history::Kind;
use mechi_checker::history::value::{Set, Value};

fn a_run(dir: &Path, nemesis: &str, lost: bool) {
    let recorder = Recorder::create(dir).expect("begins");
    let value = Value::Set;
    recorder.invoke(Level::Operation, 0, value(Set::Add(1)), None);
    recorder.complete(Level::Operation, 0, Completion::new(Kind::Ok, value(Set::Add(1))));
    recorder.nemesis("kill", Edn::Nil);
    recorder.nemesis("heal", Edn::Nil);
    recorder.record_healed();
    recorder.invoke(Level::Operation, 0, value(Set::Read(None)), None);
    let seen = if lost { vec![] } else { vec![1] };
    recorder.complete(
        Level::Operation,
        0,
        Completion::new(Kind::Ok, value(Set::Read(Some(seen.into_iter().collect())))),
    );
    recorder.finish().expect("writes");
    let command = format!("jepsen run --workload set --nemesis {nemesis}");
    let options = Edn::map([
        ("workload", Edn::text("set")),
        ("nemesis", Edn::text(nemesis)),
        ("command", Edn::text(command)),
        ("members", Edn::Vector(vec![])),
        ("effects-wanted", Edn::from(0_u64)),
    ]);
    fs::write(dir.join(crate::run_files::OPTIONS), options.to_string()).expect("writes");
}

#[test]
fn a_report_shows_each_run_with_its_findings() {
    let home = tempfile::tempdir().expect("a folder");
    for (name, nemesis, lost) in [("good", "pause", false), ("bad", "kill", true)] {
        let dir = home.path().join(name);
        a_run(&dir, nemesis, lost);
        crate::judge::judge(&dir).expect("judges");
    }
    a_run(&home.path().join("unjudged"), "none", false);
    let out = home.path().join("report.html");
    write(home.path(), &out).expect("writes");
    let page = fs::read_to_string(out).expect("is there");
    for wanted in [
        "3 runs",
        "1 without a verdict",
        "jepsen run --workload set --nemesis kill",
        "lost: read",
        "<td class=\"invalid\"><a href=\"#bad\">",
        "longest outage",
    ] {
        assert!(page.contains(wanted), "{wanted} is missing:\n{page}");
    }
    assert!(!page.contains("<script"));
    assert_eq!(page.matches("<svg").count(), page.matches("</svg>").count());
    assert_eq!(page.matches("<section").count(), 3);
}
