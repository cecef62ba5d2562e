//! The rules of `ARCHITECTURE.md`, checked in the sources: which names may occur where, and no unused files or
//! dependencies.

use mechi_harness::process::{Kind, Server, http_get};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The largest number of lines in one file; a longer one holds more than one idea.
const LINES_MAX: usize = 700;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace is above its crates").to_owned()
}

/// Every Rust file of the project by its path from the root.
fn sources() -> BTreeMap<String, String> {
    fn walk(folder: &Path, root: &Path, found: &mut BTreeMap<String, String>) {
        for entry in fs::read_dir(folder).expect("a source folder is readable") {
            let path = entry.expect("a source folder is readable").path();
            // These are not in the workspace.
            if ["tests/clients", "tests/fuzz", "tests/released"].iter().any(|folder| path.ends_with(folder)) {
                continue;
            } else if path.is_dir() {
                walk(&path, root, found);
            } else if path.extension().is_some_and(|kind| kind == "rs") {
                let name = path.strip_prefix(root).expect("found below it").display().to_string();
                found.insert(name, fs::read_to_string(&path).expect("a source is text"));
            }
        }
    }
    let root = root();
    let mut found = BTreeMap::new();
    let folders =
        ["benches", "client", "common", "controller", "examples", "jepsen", "kubernetes", "proto", "server", "tests"];
    for folder in folders {
        walk(&root.join(folder), &root, &mut found);
    }
    assert!(found.len() > 100, "only {} files found", found.len());
    found
}

/// The code of a line without its comment; a `//` within a text cuts more.
fn code(line: &str) -> &str {
    line.split("//").next().unwrap_or_default()
}

fn is_word(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

/// Whether `line` has `word` as a word of its own; with `path`, as a crate that a path begins with or that is renamed.
fn names(line: &str, word: &str, path: bool) -> bool {
    line.match_indices(word).any(|(at, _)| {
        let (before, after) = (&line[..at], &line[at + word.len()..]);
        let starts = !before.ends_with(is_word);
        let ends = !after.starts_with(is_word);
        let is_crate = !before.ends_with("::") && (after.starts_with("::") || after.starts_with(" as "));
        starts && ends && (!path || is_crate)
    })
}

/// Every place where a crate of `words` is named below `folder` and not below one of `allowed`.
fn strangers(sources: &BTreeMap<String, String>, folder: &str, allowed: &[&str], words: &[&str]) -> Vec<String> {
    let below = sources.iter().filter(|(file, _)| file.starts_with(folder));
    let outside = below.filter(|(file, _)| !allowed.iter().any(|allowed| file.starts_with(allowed)));
    outside
        .flat_map(|(file, text)| text.lines().enumerate().map(move |(line, text)| (file, line + 1, text)))
        .filter(|(_, _, line)| words.iter().any(|word| names(code(line), word, true)))
        .map(|(file, line, text)| format!("{file}:{line}: {}", text.trim()))
        .collect()
}

#[test]
fn types_of_other_crates_stay_in_their_modules() {
    let sources = sources();
    let none: [String; 0] = [];
    assert_eq!(
        strangers(&sources, "client/", &[], &["mechi_server", "mechi_core"]),
        none,
        "the client knows the servers by their wire alone"
    );
    assert_eq!(
        strangers(&sources, "jepsen/checker/", &[], &["mechi_server", "mechi_core", "mechi_client"]),
        none,
        "the checkers share no code with what they judge"
    );
    let raft = ["raft", "raft_proto", "eraftpb", "protobuf"];
    assert_eq!(
        strangers(&sources, "server/core/src/", &["server/core/src/raft/"], &raft),
        none,
        "raft-rs's types are translated in raft/convert.rs"
    );
    assert_eq!(strangers(&sources, "server/src/", &[], &raft), none, "the server knows the core's words alone");
    assert_eq!(
        strangers(&sources, "server/", &["server/src/storage/store/sled/"], &["sled"]),
        none,
        "sled is used through the trait Store"
    );
    assert_eq!(
        strangers(&sources, "server/", &["server/src/api/", "server/src/peer/"], &["tonic"]),
        none,
        "a gRPC status is made at the two edges; behind them there is outcome::Error"
    );
}

#[test]
fn the_core_has_no_clock_thread_lock_or_io() {
    let sources = sources();
    let banned =
        ["Instant", "SystemTime", "HashMap", "HashSet", "Mutex", "RwLock", "Condvar", "thread_rng", "tokio", "rand"];
    let parts = ["std::thread", "std::net", "std::env", "std::process"];
    // The checkers too: equal histories get equal verdicts.
    let is_pure = |file: &str| file.starts_with("server/core/src/") || file.starts_with("jepsen/checker/src/");
    for (file, text) in sources.iter().filter(|(file, _)| is_pure(file)) {
        for (number, line) in text.lines().enumerate() {
            let line = code(line);
            let found = banned.iter().find(|word| names(line, word, false));
            let found = found.or(parts.iter().find(|part| line.contains(*part)));
            assert_eq!(found, None, "{file}:{}: {line}", number + 1);
        }
    }
    let manifest = fs::read_to_string(root().join("server/core/Cargo.toml")).expect("a manifest");
    let foreign: Vec<_> = dependencies(&manifest, "[dependencies]");
    let known = "bytes crc32c crc32fast lz4_flex mechi-proto prost protobuf raft slog thiserror";
    assert_eq!(foreign, known.split(' ').collect::<Vec<_>>(), "a new dependency of the core is a decision");
}

#[test]
fn every_file_begins_with_its_purpose() {
    for (file, text) in &sources() {
        let first = text.lines().next().unwrap_or_default();
        assert!(first.starts_with("//! ") && first.len() > 10, "{file} begins with {first:?}");
        let lines = text.lines().count();
        assert!(lines <= LINES_MAX, "{file} has {lines} lines: look for its second idea");
    }
}

#[test]
fn bounds_are_in_limits_files_and_used() {
    let sources = sources();
    let source = |file: &str| {
        ["server/", "common/", "proto/etcd/", "client/src/", "jepsen/checker/src/"]
            .iter()
            .any(|folder| file.starts_with(folder))
            && !file.contains("/tests")
    };
    let sources: Vec<_> = sources.iter().filter(|(file, _)| source(file)).collect();
    let words = |text| str::lines(text).flat_map(|line| code(line).split(|letter| !is_word(letter))).collect();
    let words: Vec<(_, BTreeSet<&str>)> = sources.iter().map(|(file, text)| (file, words(text))).collect();
    let mut bounds = 0;
    for (file, text) in &sources {
        for (number, line) in text.lines().enumerate() {
            let Some((name, kind)) = code(line).split_once("const ").and_then(|(_, rest)| rest.split_once(": ")) else {
                continue;
            };
            let counts = ["usize", "u64", "u32", "i64"].iter().any(|integer| kind.starts_with(&format!("{integer} =")));
            if file.ends_with("/limits.rs") {
                let is_used = words.iter().any(|(other, words)| *other != file && words.contains(name));
                assert!(is_used, "{file}: nothing keeps to {name}");
                bounds += 1;
            } else {
                let bound = name.ends_with("_MAX") && counts;
                assert!(!bound, "{file}:{}: the bound {name} belongs into a limits.rs", number + 1);
            }
        }
    }
    assert!(bounds > 50, "only {bounds} bounds found");
}

/// Every failpoint in the sources, in order.
fn failpoints(sources: &BTreeMap<String, String>) -> Vec<String> {
    let server = sources.iter().filter(|(file, _)| file.starts_with("server/") && !file.contains("/failpoint"));
    let mut places = Vec::new();
    for (file, text) in server {
        // A call may span several lines; its name is the next quoted text.
        for (at, _) in text.match_indices("failpoint!(") {
            assert!(!file.starts_with("server/core/"), "{file}: the core has no failpoints");
            let name = text[at..].split('"').nth(1).expect("a place has a name");
            places.push(name.to_owned());
        }
    }
    places
}

#[test]
fn every_failpoint_is_documented_and_the_ordinary_program_lets_nobody_set_one() {
    let sources = sources();
    let used: BTreeSet<String> = failpoints(&sources).into_iter().collect();
    assert!(used.len() > 30, "only {} places found", used.len());
    let list = &sources["server/src/failpoint/sites.rs"];
    let (_, list) = list.split_once("pub const SITES").expect("the list of places");
    let (list, _) = list.split_once("];").expect("its end");
    let listed: BTreeSet<String> = list.split('"').skip(1).step_by(2).map(str::to_owned).collect();
    assert_eq!(used, listed);
    let page = fs::read_to_string(root().join("docs/internals/failpoints.md")).expect("the page is there");
    for place in &used {
        assert!(page.contains(&format!("| `{place}` |")), "docs/internals/failpoints.md does not tell of {place}");
    }
    // tests/readme.sh checks that a release build does not even contain them.
    let mut server = Server::temporary(Kind::Mechi, &[]).expect("a folder");
    server.env.push(("FAILPOINTS".into(), "malformed".into()));
    server.spawn().expect("the ordinary program ignores the variable");
    assert_eq!(http_get(&server.endpoint(), "/failpoints").expect("a response").0, 404);
}

/// Whether a text names a test: a rule's by number, or a sentence.
fn is_test_name(word: &str) -> bool {
    let lower = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    word.chars().all(lower) && (word.starts_with("reg_") || word.matches('_').count() > 3)
}

#[test]
fn regressions_page_and_regression_tests_agree() {
    let page = fs::read_to_string(root().join("docs/internals/regressions.md")).expect("the page is there");
    let named: BTreeSet<&str> = page.split('`').skip(1).step_by(2).filter(|word| is_test_name(word)).collect();
    // A function, or a script for which a macro makes a test.
    let sources = sources();
    let (mut tests, mut scripts) = (BTreeSet::new(), BTreeSet::new());
    for text in sources.values() {
        for (at, _) in text.match_indices("fn ") {
            tests.extend(text[at + 3..].split(['(', '<']).next().filter(|name| is_test_name(name)));
        }
        if let Some((_, listed)) = text.split_once("\nscripts! {") {
            scripts.extend(listed.split_whitespace().take_while(|word| *word != "}").filter(|name| is_test_name(name)));
        }
    }
    for name in &named {
        assert!(
            tests.contains(name) || scripts.contains(name),
            "docs/internals/regressions.md: no test is called {name}"
        );
    }
    let regressions: BTreeSet<&str> =
        tests.union(&scripts).copied().filter(|name| name.starts_with("reg_") && !name.ends_with('_')).collect();
    assert!(regressions.len() > 15, "only {} found", regressions.len());
    let untold: Vec<_> = regressions.difference(&named).collect();
    assert!(untold.is_empty(), "docs/internals/regressions.md does not tell of {untold:?}");
    // Every rule names a test, or says why it needs none.
    for row in page.lines().filter(|line| line.contains("github.com/etcd-io")) {
        let last = row.trim_end_matches('|').rsplit('|').next().expect("a row has cells");
        let has_test = last.split('`').any(is_test_name);
        assert!(has_test || last.contains("not applicable because"), "{row}");
    }
}

#[test]
fn every_place_under_where_to_look_exists() {
    let page = fs::read_to_string(root().join("ARCHITECTURE.md")).expect("the page is there");
    let (_, rest) = page.split_once("\n## Where to look\n").expect("the section is there");
    let section = rest.split("\n## ").next().expect("a first part");
    // `path` (`name in it`)
    let places = section.split("` (`").zip(section.split("` (`").skip(1));
    let places: Vec<_> = places
        .map(|(before, after)| (before.rsplit('`').next().expect("a path"), after.split('`').next().expect("a name")))
        .collect();
    assert!(places.len() > 10, "only {places:?}");
    for (path, name) in places {
        let text = fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"));
        assert!(text.contains(name), "ARCHITECTURE.md: {path} has no {name}");
    }
}

/// The names in one section of a manifest.
fn dependencies<'a>(manifest: &'a str, heading: &str) -> Vec<&'a str> {
    let lines = manifest.lines().skip_while(|line| *line != heading).skip(1).take_while(|line| !line.starts_with('['));
    let entries = lines.filter(|line| line.starts_with(|letter: char| letter.is_ascii_lowercase()));
    let mut names: Vec<_> = entries.filter_map(|line| line.split(['.', ' ', '=']).next()).collect();
    names.sort_unstable();
    names
}

/// The manifest of each crate, by its folder.
fn crates(sources: &BTreeMap<String, String>) -> BTreeMap<&str, String> {
    let folders = sources.keys().filter_map(|file| file.strip_suffix("src/lib.rs"));
    folders
        .chain(["kubernetes/"])
        .map(|folder| (folder, fs::read_to_string(root().join(folder).join("Cargo.toml")).expect("a manifest")))
        .collect()
}

#[test]
fn crates_depend_only_on_those_below_them_in_the_drawing() {
    let page = fs::read_to_string(root().join("ARCHITECTURE.md")).expect("the page is there");
    let drawing = page.split("```").nth(1).expect("the first drawing");
    let sources = sources();
    let crates = crates(&sources);
    let row = |folder: &str| {
        let row = drawing.lines().position(|row| row.split_whitespace().any(|word| word == folder));
        row.unwrap_or_else(|| panic!("the drawing lacks {folder}"))
    };
    for (folder, manifest) in &crates {
        for name in dependencies(manifest, "[dependencies]") {
            let is_named = |text: &String| text.contains(&format!("[package]\nname = \"{name}\""));
            let Some((other, _)) = crates.iter().find(|(_, text)| is_named(text)) else { continue };
            assert!(row(folder) < row(other), "{folder} depends on {other}, which is not below it");
            let is_apart = ["client/", "controller/", "kubernetes/", "jepsen/", "benches/", "tests/harness/"]
                .iter()
                .any(|top| folder.starts_with(top));
            assert!(!(is_apart && other.starts_with("server/")), "{folder} depends on {other}");
            let is_library = folder.starts_with("controller/");
            assert!(!(is_library && other.starts_with("kubernetes/")), "{folder} depends on {other}");
        }
    }
}

#[test]
fn modules_import_only_those_that_are_listed_before_them() {
    let sources = sources();
    for folder in ["server/src/", "server/core/src/"] {
        let listed =
            sources[&format!("{folder}lib.rs")].lines().filter_map(|line| line.split_once("mod ")?.1.strip_suffix(';'));
        let order: Vec<&str> = listed.collect();
        let mut imports = 0;
        for (file, text) in sources.iter().filter(|(file, _)| file.starts_with(folder) && !file.contains("test")) {
            let path = &file[folder.len()..];
            let Some(own) = order.iter().position(|module| path.split(['/', '.']).next() == Some(module)) else {
                continue;
            };
            // Tests may use any module. `super` leaves a module only through the crate's root.
            let source = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
            let source = source.lines().map(code).collect::<Vec<_>>().join(" ");
            let depth = path.trim_end_matches("/mod.rs").split('/').count();
            for rest in source.replace(&"super::".repeat(depth), "crate::").split("crate::").skip(1) {
                let named = if rest.starts_with('{') {
                    rest.split(';').next()
                } else {
                    rest.split(|letter| !is_word(letter)).next()
                };
                let later = order[own + 1..].iter().find(|module| names(named.unwrap_or_default(), module, false));
                assert_eq!(later, None, "{file} imports a module that lib.rs lists after its own");
                imports += 1;
            }
        }
        assert!(imports > 300, "only {imports} imports found in {folder}");
    }
}

#[test]
fn every_listed_dependency_is_used() {
    let root = root();
    let manifest = |path: &str| fs::read_to_string(root.join(path)).expect("a manifest");
    // Code that a crate includes from elsewhere, and crates that generated code uses.
    let included = [
        ("server/core/", "tests/sim/src/model.rs"),
        ("tests/mutants/", "server/core/src/"),
        ("kubernetes/", "controller/tests/simulation/"),
    ];
    let generated = ["bytes", "prost", "tonic", "tonic-prost"];
    let on_linux = r#"[target.'cfg(target_os = "linux")'.dependencies]"#;
    let (sources, mut listed) = (sources(), Vec::new());
    for (folder, text) in crates(&sources).into_iter().filter(|(folder, _)| *folder != "tests/features/") {
        let mut places = Vec::from(["src/", "tests/", "examples/", "build.rs"].map(|place| format!("{folder}{place}")));
        places.extend(included.iter().filter(|(by, _)| *by == folder).map(|(_, place)| place.to_string()));
        for heading in ["[dependencies]", "[dev-dependencies]", "[build-dependencies]", on_linux] {
            for name in dependencies(&text, heading) {
                let word = name.replace('-', "_");
                let own = sources.iter().filter(|(file, _)| places.iter().any(|place| file.starts_with(place)));
                let in_doc_test = [format!(" # {word}::"), format!("//! use {word}::")];
                let mut lines = own.flat_map(|(_, text)| text.lines());
                let used = lines
                    .any(|line| names(code(line), &word, true) || in_doc_test.iter().any(|text| line.contains(text)));
                let generated = folder == "proto/" && generated.contains(&name);
                assert!(used || generated, "{folder}Cargo.toml lists {name}, which nothing there uses");
                listed.push(name.to_owned());
            }
        }
    }
    for name in dependencies(&manifest("Cargo.toml"), "[workspace.dependencies]") {
        assert!(listed.iter().any(|listed| listed == name), "no crate of the workspace uses {name}");
    }
}

/// Cargo builds a dependency again for each set of features.
#[test]
fn dependencies_have_the_same_features_in_every_build() {
    let features = |selection: &str| -> BTreeSet<String> {
        let line = format!("tree --locked --offline --prefix=none --format={{p}}={{f}} {selection}");
        let tree = Command::new("cargo").args(line.split(' ')).current_dir(root()).output().expect("it starts");
        assert!(tree.status.success(), "{}", String::from_utf8_lossy(&tree.stderr));
        let tree = String::from_utf8_lossy(&tree.stdout).replace(" (*)", "");
        tree.lines().filter(|line| !line.starts_with("mechi-")).map(str::to_owned).collect()
    };
    let all = features("--workspace --all-features");
    assert!(all.len() > 100, "{all:?}");
    let selections = [
        "--workspace --edges=no-dev",
        "--workspace --exclude=mechi-tests --exclude=mechi-jepsen --exclude=mechi-benches",
        "-pmechi-core -pmechi-server -pmechi-sim -pmechi-features",
    ];
    for selection in selections {
        let others: Vec<_> = features(selection).difference(&all).cloned().collect();
        assert!(others.is_empty(), "{selection} gives other features; add them to tests/features: {others:#?}");
    }
}
