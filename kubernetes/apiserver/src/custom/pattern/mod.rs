//! Searches with regular expressions in Go's dialect, and counts the cost.
//!
//! A lazy DFA searches byte by byte, and builds its transitions on demand. Following a known transition is cheap, while
//! building a new one is charged in proportion to the pattern's size. So ordinary patterns can search long texts, and a
//! pathological pattern soon exhausts its budget.
//!
//! Compiled patterns are cached for the whole process. Transitions are cached only per budget, so that the cost of a
//! check does not depend on earlier checks.

mod syntax;

use super::budget::{Budget, Cache, cached};
use crate::limits::{OBJECT_COST_MAX, PATTERN_BYTES_MAX, PATTERN_COMPILED_BYTES_MAX};
use regex_automata::Input;
use regex_automata::hybrid::LazyStateID;
use regex_automata::hybrid::dfa::{self, DFA};
use regex_automata::nfa::thompson::pikevm::PikeVM;
use regex_automata::nfa::thompson::{Compiler, Config};
use std::sync::{Arc, LazyLock, Mutex};

/// The cost of compiling the smallest pattern.
const COMPILE_COST: u64 = 200;

/// A compiled pattern.
struct Pattern {
    dfa: DFA,
    /// The cost of a new transition.
    transition_cost: u64,
}

/// A compiled pattern, with the DFA transitions that the current check has built and paid for.
pub(super) struct Matcher {
    pattern: Arc<Pattern>,
    transitions: Box<dfa::Cache>,
}

/// Checks that Go would compile a pattern.
pub(super) fn check(pattern: &str, budget: &mut Budget) -> Result<(), String> {
    with_matcher(pattern, budget, |_, _| Ok(()))
}

/// Whether a pattern matches a part of a text.
pub(super) fn is_match(pattern: &str, text: &str, budget: &mut Budget) -> Result<bool, String> {
    let input = Input::new(text).earliest(true);
    with_matcher(pattern, budget, |matcher, budget| Ok(matcher.match_end(&input, budget)?.is_some()))
}

/// Returns the first matches in a text, up to `limit`.
pub(super) fn find<'a>(
    pattern: &str,
    text: &'a str,
    limit: usize,
    budget: &mut Budget,
) -> Result<Vec<&'a str>, String> {
    with_matcher(pattern, budget, |matcher, budget| matcher.find(text, limit, budget))
}

/// Runs a search with the budget's matcher for a pattern, and creates that matcher at the first use.
fn with_matcher<T>(
    pattern: &str,
    budget: &mut Budget,
    search: impl FnOnce(&mut Matcher, &mut Budget) -> Result<T, String>,
) -> Result<T, String> {
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(format!("the pattern has {} bytes, and may have {PATTERN_BYTES_MAX} at most", pattern.len()));
    }
    budget.spend(1 + pattern.len() as u64 / 32)?;

    // The matcher is stored in the budget, and the search borrows both mutably, so remove the matcher temporarily.
    let (key, mut matcher) = match budget.patterns.remove_entry(pattern) {
        Some(known) => known,
        None => (pattern.to_owned(), Matcher::new(pattern, budget)?),
    };
    let result = search(&mut matcher, budget);
    budget.patterns.insert(key, matcher);
    result
}

fn compile(text: &str, budget: &mut Budget) -> Result<Pattern, String> {
    budget.spend(COMPILE_COST + 4 * text.len() as u64)?;
    let parsed = syntax::parse(text, budget).map_err(|why| format!("error parsing regexp: {why}"))?;

    // A compilation that fails is paid for as if it had reached the limit.
    let config = Config::new().nfa_size_limit(Some(PATTERN_COMPILED_BYTES_MAX));
    let nfa = Compiler::new().configure(config).build_from_hir(&parsed.tree).ok();
    let nfa_bytes = nfa.as_ref().map_or(PATTERN_COMPILED_BYTES_MAX, |nfa| nfa.memory_usage());
    budget.spend(nfa_bytes as u64 / 16)?;
    let nfa = nfa.ok_or_else(|| format!("the compiled pattern has more than {PATTERN_COMPILED_BYTES_MAX} bytes"))?;

    let dfa = DFA::builder().configure(DFA::config().skip_cache_capacity_check(true)).build_from_nfa(nfa);
    Ok(Pattern { dfa: dfa.map_err(|error| error.to_string())?, transition_cost: 8 + parsed.size / 2 })
}

impl Matcher {
    /// Compiles a pattern, or takes it from the process's cache. The budget pays the same in both cases.
    fn new(text: &str, budget: &mut Budget) -> Result<Self, String> {
        static PATTERNS: Cache<Pattern> = LazyLock::new(Mutex::default);

        // The result is cached for other checks, so it must not depend on what is left of this check's budget.
        let (compiled, cost) = cached(&PATTERNS, text, || {
            let mut own_budget = Budget::new(OBJECT_COST_MAX / 2);
            let compiled = compile(text, &mut own_budget).map(Arc::new);
            (compiled, own_budget.used())
        });
        budget.spend(cost)?;

        let pattern = compiled?;
        Ok(Self { transitions: Box::new(pattern.dfa.create_cache()), pattern })
    }

    /// Returns the first matches in a text, up to `limit`.
    ///
    /// The DFA tells only where a match ends. The slower PikeVM then finds its start, in the text up to that end.
    fn find<'a>(&mut self, text: &'a str, limit: usize, budget: &mut Budget) -> Result<Vec<&'a str>, String> {
        let nfa = self.pattern.dfa.get_nfa();
        budget.spend_bytes(nfa.states().len())?;
        let pike_vm = PikeVM::new_from_nfa(nfa.clone()).map_err(|error| error.to_string())?;
        let mut pike_cache = pike_vm.create_cache();

        let mut matches = Vec::new();
        let mut from = 0;
        let mut previous_end = None;
        while matches.len() < limit && from <= text.len() {
            let Some(end) = self.match_end(&Input::new(text).range(from..), budget)? else { break };
            budget.spend((end - from + 1) as u64 * self.pattern.transition_cost / 8)?;

            // Go ignores an empty match right after another match.
            let is_ignored = previous_end == Some(end);
            if !is_ignored
                && let Some(found) = pike_vm.find(&mut pike_cache, Input::new(text).range(from..end))
                && let Some(matched) = text.get(found.range())
            {
                matches.push(matched);
            }

            // After an empty match at `from`, advance by one byte to avoid finding the same match again.
            from = if end == from { end + 1 } else { end };
            previous_end = Some(end);
        }
        Ok(matches)
    }

    /// Returns the offset at which the first match ends. With `Input::earliest`, stops as soon as any match is found.
    fn match_end(&mut self, input: &Input<'_>, budget: &mut Budget) -> Result<Option<usize>, String> {
        let start = self.pattern.dfa.start_state_forward(&mut self.transitions, input);
        let mut state = start.map_err(|error| error.to_string())?;

        let mut end = None;
        for (offset, &byte) in input.haystack()[input.start()..].iter().enumerate() {
            if offset % 10 == 0 {
                budget.spend(1)?;
            }
            state = self.next_state(state, byte, budget)?;

            // The automaton reports a match one byte late.
            if state.is_match() {
                end = Some(input.start() + offset);
            }
            let is_match_enough = state.is_match() && input.get_earliest();
            if is_match_enough || state.is_dead() {
                return Ok(end);
            }
        }

        let last = self.pattern.dfa.next_eoi_state(&mut self.transitions, state).map_err(|error| error.to_string())?;
        Ok(if last.is_match() { Some(input.end()) } else { end })
    }

    /// Follows the transition for a byte. This is free if the quick look-up finds it, and costs `transition_cost`
    /// otherwise.
    fn next_state(&mut self, state: LazyStateID, byte: u8, budget: &mut Budget) -> Result<LazyStateID, String> {
        let Pattern { dfa, transition_cost } = &*self.pattern;

        // A tagged state, such as a matching one, does not allow the quick look-up.
        if !state.is_tagged() {
            let next = dfa.next_state_untagged(&self.transitions, state, byte);
            if !next.is_unknown() {
                return Ok(next);
            }
        }

        budget.spend(*transition_cost)?;
        dfa.next_state(&mut self.transitions, state, byte).map_err(|error| error.to_string())
    }
}
