//! The fuzzing targets as tests: the whole corpus, and random changes of it from a seed.

use mechi_harness::size;
use mechi_tests::fuzz::corpus::{self, MADE};
use mechi_tests::fuzz::{TARGETS, mutate};

/// The largest size of the corpus in the repository.
const CORPUS_BYTES: usize = 200 << 10;

#[test]
fn the_corpus_causes_no_panic() {
    let mut bytes = 0;
    for (name, target) in TARGETS {
        let inputs = corpus::read(name).expect("the corpus is in the repository");
        assert!(inputs.len() >= 5, "{name} has {} inputs", inputs.len());
        bytes += inputs.values().map(Vec::len).sum::<usize>();
        for (input, content) in inputs {
            mutate::run(target, &content).unwrap_or_else(|found| panic!("{name}/{input}: {}", found.why));
        }
    }
    assert!(bytes < CORPUS_BYTES, "the corpus has {bytes} bytes");
}

#[test]
fn the_stored_corpus_is_current() {
    for (name, _) in TARGETS {
        let mut there = corpus::read(name).expect("the corpus is in the repository");
        there.retain(|input, _| input.starts_with(MADE));
        let made = corpus::made(name);
        if std::env::var_os("MECHI_UPDATE").is_some() {
            let file = |input: &String| corpus::folder().join(name).join(input);
            there.keys().for_each(|input| std::fs::remove_file(file(input)).expect("removed"));
            made.iter().for_each(|(input, content)| std::fs::write(file(input), content).expect("written"));
            continue;
        }
        assert!(there.keys().eq(made.keys()), "{name}: the inputs differ; MECHI_UPDATE=1 writes them");
        for (input, content) in made {
            assert!(there[&input] == content, "{name}/{input} differs; MECHI_UPDATE=1 writes it");
        }
    }
}

/// CVE-2020-15106, CVE-2020-15112: a malformed log made etcd panic.
#[test]
fn changed_inputs_cause_no_panic() {
    let (seed, rounds) = (size::chosen_seed().unwrap_or(1), size::scaled(500, 20_000));
    for (name, target) in TARGETS {
        let corpus: Vec<_> = corpus::read(name).expect("the corpus is in the repository").into_values().collect();
        if let Err(found) = mutate::rounds(target, &corpus, seed, rounds) {
            let path = std::env::temp_dir().join(format!("mechi-fuzz-{name}-{seed}"));
            std::fs::write(&path, &found.input).expect("the input is kept");
            panic!("{name}, seed {seed}: {}; add {} to its corpus", found.why, path.display());
        }
    }
    println!("fuzz: {rounds} changed inputs of each of {} targets, seed {seed}", TARGETS.len());
}

/// The runner reports a target that panics.
#[test]
fn a_panic_of_a_target_is_reported() {
    let found = mutate::rounds(|input| assert!(input.len() < 20, "too long"), &[vec![0; 19]], 1, 1_000).unwrap_err();
    assert!(found.why == "too long" && found.input.len() >= 20);
}
