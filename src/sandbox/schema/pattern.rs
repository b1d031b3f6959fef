//! Regular expressions that take fuel for the work that they do.
//!
//! A pattern runs as a DFA if that is small, and otherwise as a `program`, which can look around. Neither
//! backtracks or has a cache, so a text always takes the same fuel.

mod program;
mod syntax;

use std::{collections::HashMap, sync::Arc};

use jsonschema::Draft;
use regex_automata::{
    Input,
    dfa::{Automaton, StartKind, dense},
    nfa::thompson,
};
use regex_syntax::hir::Hir;

use self::program::Program;
use crate::{metered, shortened};

/// The instructions of all patterns of a schema, and the like amount of work for parsing them.
const SIZE_MAX: usize = 4_000_000;
/// The most attempts to build a DFA for one schema, and the memory of each.
const DFAS_MAX: usize = 64;
const DFA_BYTES_MAX: usize = 64 << 10;
const MATCH: u64 = 8;

/// What is left of [`SIZE_MAX`].
struct Room(usize);

impl Room {
    fn take(&mut self, size: usize) -> Result<(), String> {
        self.0 = self.0.checked_sub(size).ok_or(
            "is too large with its repetitions written out, together with the other patterns; limit \
             lengths with `maxLength` instead",
        )?;
        Ok(())
    }
}

/// The patterns of one schema. One that is repeated counts once.
pub(crate) struct Patterns {
    compiled: HashMap<(String, Draft), Arc<Pattern>>,
    room: Room,
}

impl Default for Patterns {
    fn default() -> Self {
        Self { compiled: HashMap::new(), room: Room(SIZE_MAX) }
    }
}

impl Patterns {
    pub(crate) fn unlimited() -> Self {
        Self { room: Room(usize::MAX), ..Self::default() }
    }

    /// The error continues a sentence that begins with the pattern.
    pub(crate) fn compile(&mut self, text: &str, draft: Draft) -> Result<Arc<Pattern>, String> {
        let key = (text.to_owned(), draft);
        if let Some(pattern) = self.compiled.get(&key) {
            return Ok(Arc::clone(pattern));
        }
        let (tree, plain_text) = syntax::parse(text, draft, &mut self.room)?;
        let program = Program::compile(&tree, plain_text.is_none(), &mut self.room)?;
        let may_be_dfa = plain_text.is_some() && self.compiled.len() < DFAS_MAX;
        let dfa = may_be_dfa.then(|| dfa(&tree)).flatten().map(Box::new);
        let pattern = Arc::new(Pattern { shown: shortened(text), plain_text, dfa, program });
        self.compiled.insert(key, Arc::clone(&pattern));
        Ok(pattern)
    }
}

fn dfa(tree: &Hir) -> Option<dense::DFA<Vec<u32>>> {
    let limit = Some(DFA_BYTES_MAX);
    let config =
        thompson::Config::new().nfa_size_limit(limit).which_captures(thompson::WhichCaptures::None);
    let nfa = thompson::Compiler::new().configure(config).build_from_hir(tree).ok()?;
    let config = dense::Config::new().start_kind(StartKind::Unanchored).accelerate(false);
    let config = config.dfa_size_limit(limit).determinize_size_limit(limit);
    dense::Builder::new().configure(config).build_from_nfa(&nfa).ok()
}

pub(crate) struct Pattern {
    shown: String,
    plain_text: Option<String>,
    dfa: Option<Box<dense::DFA<Vec<u32>>>>,
    program: Program,
}

impl Pattern {
    pub(crate) fn is_match(&self, text: &str) -> bool {
        metered::spend(MATCH + text.len() as u64);
        match self.dfa.as_ref().map(|it| it.try_search_fwd(&Input::new(text).earliest(true))) {
            Some(Ok(found)) => found.is_some(),
            _ => self.program.is_match(text),
        }
    }

    /// The beginning of its text.
    pub(crate) fn shown(&self) -> &str {
        &self.shown
    }

    /// The text for the validator's own engine; `None` if it looks around.
    pub(crate) fn plain_text(&self) -> Option<&str> {
        self.plain_text.as_deref()
    }

    /// About the bytes that it has in that engine.
    pub(crate) fn plain_size(&self) -> u64 {
        1000 + 16 * self.program.ranges() as u64
    }

    /// The most fuel that it needs there for a byte.
    pub(crate) fn byte_cost(&self) -> u64 {
        if self.dfa.is_some() { 1 } else { self.program.len() as u64 / 2 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_agree_with_dfas() {
        let atoms = ["a", "é", ".", "[^a]", "(a|bé|)", "(a*)", "(^|b)", "(b?a){2}", "(?i:A)"];
        let texts = ["", "a", "b", "é", "aa", "ab", "bé", "aab", "baba", "aaaab", "béab", "a\nb"];
        for atom in atoms {
            for count in ["", "?", "*", "+?", "{2}", "{1,3}", "{2,}", "{0}"] {
                for text in [format!("^(?:{atom}){count}$"), format!("(?:{atom}){count}b")] {
                    let pattern = Patterns::default().compile(&text, Draft::Draft7).unwrap();
                    assert!(pattern.dfa.is_some());
                    for it in texts {
                        assert_eq!(
                            pattern.program.is_match(it),
                            pattern.is_match(it),
                            "{text} {it}"
                        );
                    }
                }
            }
        }
    }
}
