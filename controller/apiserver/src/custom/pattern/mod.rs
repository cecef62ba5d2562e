//! Searches with regular expressions in Go's dialect, and counts the cost.
//!
//! A lazy DFA does the search byte by byte: a known transition is cheap, and a new one costs as much as the pattern is
//! large. So a long text is affordable for the usual patterns, and no pattern can make a search take long.

mod syntax;

use super::budget::{Budget, Cache, cached};
use crate::limits::{OBJECT_COST_MAX, PATTERN_BYTES_MAX, PATTERN_COMPILED_BYTES_MAX};
use regex_automata::Input;
use regex_automata::hybrid::dfa::{self, DFA};
use regex_automata::nfa::thompson::pikevm::PikeVM;
use regex_automata::nfa::thompson::{Compiler, Config};
use std::sync::{Arc, LazyLock, Mutex};

/// The cost of compiling the smallest pattern.
const COMPILE_COST: u64 = 200;

struct Pattern {
    dfa: DFA,
    /// The cost of a new transition.
    step_cost: u64,
}

/// A pattern, with the transitions that one check has paid for.
pub(super) struct Matcher {
    pattern: Arc<Pattern>,
    transitions: Box<dfa::Cache>,
}

/// Checks that Go would compile a pattern.
pub(super) fn check(pattern: &str, budget: &mut Budget) -> Result<(), String> {
    with(pattern, budget, |_, _| Ok(()))
}

/// Whether a pattern matches a part of a text.
pub(super) fn is_match(pattern: &str, text: &str, budget: &mut Budget) -> Result<bool, String> {
    with(pattern, budget, |matcher, budget| Ok(matcher.end(&Input::new(text).earliest(true), budget)?.is_some()))
}

/// The first matches in a text.
pub(super) fn find<'a>(pattern: &str, text: &'a str, most: usize, budget: &mut Budget) -> Result<Vec<&'a str>, String> {
    with(pattern, budget, |matcher, budget| {
        let nfa = matcher.pattern.dfa.get_nfa();
        budget.spend_bytes(nfa.states().len())?;
        let starts = PikeVM::new_from_nfa(nfa.clone()).map_err(|error| error.to_string())?;
        let (mut threads, mut found, mut from, mut last_end) = (starts.create_cache(), Vec::new(), 0, None);
        while found.len() < most && from <= text.len() {
            let Some(end) = matcher.end(&Input::new(text).range(from..), budget)? else { break };
            budget.spend((end - from + 1) as u64 * matcher.pattern.step_cost / 8)?;
            let one = starts.find(&mut threads, Input::new(text).range(from..end));
            // Go ignores an empty match right after another match.
            found.extend(one.filter(|_| last_end != Some(end)).and_then(|one| text.get(one.range())));
            (from, last_end) = (end + usize::from(end == from), Some(end));
        }
        Ok(found)
    })
}

fn with<T>(
    text: &str,
    budget: &mut Budget,
    search: impl FnOnce(&mut Matcher, &mut Budget) -> Result<T, String>,
) -> Result<T, String> {
    static PATTERNS: Cache<Pattern> = LazyLock::new(Mutex::default);
    if text.len() > PATTERN_BYTES_MAX {
        return Err(format!("the pattern has {} bytes, and may have {PATTERN_BYTES_MAX} at most", text.len()));
    }
    budget.spend(1 + text.len() as u64 / 32)?;
    let (text, mut matcher) = match budget.patterns.remove_entry(text) {
        Some(known) => known,
        None => {
            let (pattern, cost) = cached(&PATTERNS, text, || {
                let mut own = Budget::new(OBJECT_COST_MAX / 2);
                (compile(text, &mut own).map(Arc::new), own.used())
            });
            budget.spend(cost)?;
            let pattern = pattern?;
            (text.to_owned(), Matcher { transitions: Box::new(pattern.dfa.create_cache()), pattern })
        }
    };
    let found = search(&mut matcher, budget);
    budget.patterns.insert(text, matcher);
    found
}

fn compile(text: &str, budget: &mut Budget) -> Result<Pattern, String> {
    budget.spend(COMPILE_COST + 4 * text.len() as u64)?;
    let parsed = syntax::parse(text, budget).map_err(|why| format!("error parsing regexp: {why}"))?;
    let config = Config::new().nfa_size_limit(Some(PATTERN_COMPILED_BYTES_MAX));
    let nfa = Compiler::new().configure(config).build_from_hir(&parsed.tree).ok();
    budget.spend(nfa.as_ref().map_or(PATTERN_COMPILED_BYTES_MAX, |nfa| nfa.memory_usage()) as u64 / 16)?;
    let nfa = nfa.ok_or_else(|| format!("the compiled pattern has more than {PATTERN_COMPILED_BYTES_MAX} bytes"))?;
    let dfa = DFA::builder().configure(DFA::config().skip_cache_capacity_check(true)).build_from_nfa(nfa);
    Ok(Pattern { dfa: dfa.map_err(|error| error.to_string())?, step_cost: 8 + parsed.size / 2 })
}

impl Matcher {
    /// Where the first match ends.
    fn end(&mut self, input: &Input<'_>, budget: &mut Budget) -> Result<Option<usize>, String> {
        let (Pattern { dfa, step_cost }, transitions) = (&*self.pattern, &mut *self.transitions);
        let mut state = dfa.start_state_forward(transitions, input).map_err(|error| error.to_string())?;
        let mut end = None;
        for (at, &byte) in input.haystack()[input.start()..].iter().enumerate() {
            if at % 10 == 0 {
                budget.spend(1)?;
            }
            let known = (!state.is_tagged()).then(|| dfa.next_state_untagged(transitions, state, byte));
            state = match known.filter(|next| !next.is_unknown()) {
                Some(next) => next,
                None => {
                    budget.spend(*step_cost)?;
                    dfa.next_state(transitions, state, byte).map_err(|error| error.to_string())?
                }
            };
            // The automaton reports a match one byte late.
            if state.is_match() {
                end = Some(input.start() + at);
            }
            if state.is_dead() || state.is_match() && input.get_earliest() {
                return Ok(end);
            }
        }
        let state = dfa.next_eoi_state(transitions, state).map_err(|error| error.to_string())?;
        Ok(if state.is_match() { Some(input.end()) } else { end })
    }
}
