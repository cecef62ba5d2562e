//! The library for types of one's own, used from outside.

#![allow(elided_lifetimes_in_paths, reason = "users write `&mut Step`")]

mod shop;
mod simulated;
mod planted;
mod stored;
mod placed;

/// The example is compiled, and its test runs.
#[test]
fn the_readme_and_the_tutorial_show_the_example() {
    let example = include_str!("../../examples/pools.rs");
    for page in [include_str!("../../../README.md"), include_str!("../../../docs/controllers/tutorial.md")] {
        let blocks: Vec<&str> = page.split("```rust\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
        assert!(!blocks.is_empty() && blocks.iter().all(|block| example.contains(block)), "{blocks:#?}");
    }
}
