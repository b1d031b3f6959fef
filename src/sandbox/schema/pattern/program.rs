//! An NFA over characters, which follows all alternatives at once and takes fuel for each.
//!
//! A class is one instruction however large it is, so `\p{L}{1,500}` is small. A look-around is a search
//! of its own from the present position, backwards if it looks behind. Once those searches have covered
//! the text several times, one pass in the opposite direction answers for all positions.

use std::{cell::RefCell, collections::HashMap};

use regex_automata::util::look::{Look, LookMatcher};
use regex_syntax::hir::{self, Class, ClassUnicode, Hir, HirKind, Repetition};

use super::{Room, syntax::LookAround};
use crate::metered;

/// The index of an instruction.
type State = u32;

const MATCHED: State = 0;
/// The fuel for beginning a search.
const SEARCH: u64 = 12;
/// How often the searches of a look-around may cover the text.
const PASSES_MAX: u64 = 4;

/// The last field is the state that follows.
#[derive(Clone, Copy)]
enum Instruction {
    Matched,
    Character(char, State),
    Class(u32, State),
    Either(State, State),
    Anchor(Look, State),
    Around(u32, State),
}

#[derive(Clone, Copy)]
struct Around {
    look: LookAround,
    start: State,
    /// Matches the same texts from their other end.
    opposite: State,
}

/// What is known of a look-around in one text.
#[derive(Clone)]
enum Known {
    /// The rounds that its searches have taken.
    Rounds(u64),
    /// A bit for each position.
    Matches(Vec<u8>),
}

pub(super) struct Program {
    instructions: Vec<Instruction>,
    classes: Vec<ClassUnicode>,
    arounds: Vec<Around>,
    start: State,
    is_anchored: bool,
}

/// The last round in which each state was reached. Rounds never repeat, so nothing needs clearing.
#[derive(Default)]
struct Visits {
    rounds: Vec<u64>,
    round: u64,
}

thread_local! {
    static VISITS: RefCell<Visits> = RefCell::default();
}

impl Program {
    pub(super) fn compile(tree: &Hir, looks_around: bool, room: &mut Room) -> Result<Self, String> {
        let program = Self {
            instructions: vec![Instruction::Matched],
            classes: Vec::new(),
            arounds: Vec::new(),
            start: MATCHED,
            is_anchored: false,
        };
        let mut compiler = Compiler {
            program,
            classes: HashMap::new(),
            arounds: HashMap::new(),
            looks_around,
            is_backwards: false,
            room,
        };
        let start = compiler.add(tree, MATCHED)?;
        let first = compiler.program.instructions[start as usize];
        let is_anchored = matches!(first, Instruction::Anchor(Look::Start, _));
        Ok(Self { start, is_anchored, ..compiler.program })
    }

    pub(super) fn len(&self) -> usize {
        self.instructions.len()
    }

    /// Its length if each range of a class were an instruction.
    pub(super) fn ranges(&self) -> usize {
        let ranges = |it: &Instruction| match *it {
            Instruction::Class(class, _) => self.classes[class as usize].ranges().len(),
            _ => 1,
        };
        self.instructions.iter().map(ranges).sum()
    }

    pub(super) fn is_match(&self, text: &str) -> bool {
        VISITS.with_borrow_mut(|visits| {
            if visits.rounds.len() < self.len() {
                visits.rounds = vec![0; self.len()];
            }
            metered::spend(self.arounds.len() as u64);
            let known = vec![Known::Rounds(0); self.arounds.len()];
            let mut search = Search { program: self, text, visits, known };
            search.run(self.start, 0, false, self.is_anchored, None)
        })
    }
}

struct Search<'a> {
    program: &'a Program,
    text: &'a str,
    visits: &'a mut Visits,
    known: Vec<Known>,
}

impl Search<'_> {
    fn holds(&mut self, index: usize, at: usize) -> bool {
        let (Around { look, start, opposite }, bytes) =
            (self.program.arounds[index], self.text.len());
        if matches!(self.known[index], Known::Rounds(it) if PASSES_MAX * (bytes as u64) < it) {
            metered::spend(bytes as u64);
            let (mut bits, from) = (vec![0; bytes / 8 + 1], if look.is_behind { 0 } else { bytes });
            self.run(opposite, from, !look.is_behind, false, Some(&mut bits));
            self.known[index] = Known::Matches(bits);
        }
        let is_match = match self.known[index] {
            Known::Matches(ref bits) => bits[at / 8] & (1 << (at % 8)) != 0,
            Known::Rounds(rounds) => {
                let first = self.visits.round;
                let is_match = self.run(start, at, look.is_behind, true, None);
                self.known[index] = Known::Rounds(rounds + self.visits.round - first);
                is_match
            }
        };
        is_match != look.is_negative
    }

    /// Returns true at the first match. With `ends`, it instead sets a bit wherever a match ends.
    fn run(
        &mut self,
        start: State,
        mut at: usize,
        is_backwards: bool,
        is_anchored: bool,
        mut ends: Option<&mut [u8]>,
    ) -> bool {
        metered::spend(SEARCH);
        let (mut states, mut following) = (vec![start], Vec::new());
        while !states.is_empty() {
            let (before, after) = self.text.split_at(at);
            let character =
                if is_backwards { before.chars().next_back() } else { after.chars().next() };
            if self.step(&mut states, (at, character), &mut following) {
                let Some(bits) = &mut ends else { return true };
                bits[at / 8] |= 1 << (at % 8);
            }
            let Some(bytes) = character.map(char::len_utf8) else { break };
            at = if is_backwards { at - bytes } else { at + bytes };
            std::mem::swap(&mut states, &mut following);
            if !is_anchored {
                states.push(start);
            }
        }
        false
    }

    /// Takes `states` over one character. Returns whether one of them matches before it.
    fn step(
        &mut self,
        states: &mut Vec<State>,
        (at, character): (usize, Option<char>),
        following: &mut Vec<State>,
    ) -> bool {
        self.visits.round += 1;
        let (round, mut work, mut is_match) = (self.visits.round, 1, false);
        while let Some(state) = states.pop() {
            work += 1;
            if std::mem::replace(&mut self.visits.rounds[state as usize], round) == round {
                continue;
            }
            match self.program.instructions[state as usize] {
                Instruction::Matched => is_match = true,
                Instruction::Character(it, next) if character == Some(it) => following.push(next),
                Instruction::Class(class, next)
                    if character
                        .is_some_and(|it| contains(&self.program.classes[class as usize], it)) =>
                {
                    following.push(next)
                }
                Instruction::Either(first, second) => {
                    states.push(first);
                    states.push(second);
                }
                Instruction::Anchor(look, next)
                    if LookMatcher::new().matches(look, self.text.as_bytes(), at) =>
                {
                    states.push(next)
                }
                Instruction::Around(index, next) if self.holds(index as usize, at) => {
                    states.push(next)
                }
                _ => {}
            }
        }
        metered::spend(work);
        is_match
    }
}

fn contains(class: &ClassUnicode, character: char) -> bool {
    let index = class.ranges().partition_point(|it| it.end() < character);
    class.ranges().get(index).is_some_and(|it| it.start() <= character)
}

struct Compiler<'a> {
    program: Program,
    /// The copies of a repetition share their classes and look-arounds.
    classes: HashMap<*const Class, u32>,
    arounds: HashMap<*const Hir, u32>,
    looks_around: bool,
    is_backwards: bool,
    room: &'a mut Room,
}

impl Compiler<'_> {
    fn push(&mut self, instruction: Instruction) -> Result<State, String> {
        self.room.take(1)?;
        self.program.instructions.push(instruction);
        State::try_from(self.program.len() - 1).map_err(|it| it.to_string())
    }

    /// Returns the state that matches `tree`, and continues at `next`.
    fn add(&mut self, tree: &Hir, next: State) -> Result<State, String> {
        self.room.take(1)?;
        match tree.kind() {
            HirKind::Empty => Ok(next),
            HirKind::Literal(hir::Literal(bytes)) => {
                let add = |this: &mut Self, it, next| this.push(Instruction::Character(it, next));
                self.sequence(String::from_utf8_lossy(bytes).chars(), next, add)
            }
            HirKind::Concat(parts) => self.sequence(parts.iter(), next, Self::add),
            HirKind::Class(class) => self.class(class, next),
            HirKind::Look(look) => {
                let look = Look::from_repr(look.as_repr()).ok_or("has an unknown assertion")?;
                self.push(Instruction::Anchor(look, next))
            }
            HirKind::Alternation(branches) => {
                let mut start = self.add(&branches[0], next)?;
                for branch in &branches[1..] {
                    let branch = self.add(branch, next)?;
                    start = self.push(Instruction::Either(start, branch))?;
                }
                Ok(start)
            }
            HirKind::Repetition(repetition) => self.repetition(repetition, next),
            HirKind::Capture(group) => {
                let name = group.name.as_deref().filter(|_| self.looks_around);
                let Some(look) = name.and_then(LookAround::of_group) else {
                    return self.add(&group.sub, next);
                };
                let index = self.around(look, &group.sub)?;
                self.push(Instruction::Around(index, next))
            }
        }
    }

    fn around(&mut self, look: LookAround, tree: &Hir) -> Result<u32, String> {
        if let Some(&index) = self.arounds.get(&std::ptr::from_ref(tree)) {
            return Ok(index);
        }
        let outer = std::mem::replace(&mut self.is_backwards, look.is_behind);
        let start = self.add(tree, MATCHED)?;
        self.is_backwards = !look.is_behind;
        let opposite = self.add(tree, MATCHED)?;
        self.is_backwards = outer;
        let index = u32::try_from(self.arounds.len()).map_err(|it| it.to_string())?;
        self.arounds.insert(tree, index);
        self.program.arounds.push(Around { look, start, opposite });
        Ok(index)
    }

    /// Adds the part first that is matched last.
    fn sequence<T>(
        &mut self,
        mut parts: impl DoubleEndedIterator<Item = T>,
        next: State,
        add: impl Fn(&mut Self, T, State) -> Result<State, String>,
    ) -> Result<State, String> {
        match self.is_backwards {
            true => parts.try_fold(next, |next, part| add(self, part, next)),
            false => parts.try_rfold(next, |next, part| add(self, part, next)),
        }
    }

    fn class(&mut self, class: &Class, next: State) -> Result<State, String> {
        let count = u32::try_from(self.classes.len()).map_err(|it| it.to_string())?;
        let index = *self.classes.entry(class).or_insert(count);
        if index == count {
            self.program.classes.push(match class {
                Class::Unicode(class) => class.clone(),
                Class::Bytes(class) => class.to_unicode_class().ok_or("matches bytes")?,
            });
        }
        self.push(Instruction::Class(index, next))
    }

    fn repetition(&mut self, repetition: &Repetition, next: State) -> Result<State, String> {
        let &Repetition { mut min, max, ref sub, .. } = repetition;
        let mut start = next;
        if let Some(max) = max {
            for _ in min..max {
                let once = self.add(sub, start)?;
                start = self.push(Instruction::Either(once, next))?;
            }
        } else {
            let again = self.push(Instruction::Matched)?;
            let once = self.add(sub, again)?;
            self.program.instructions[again as usize] = Instruction::Either(once, next);
            (start, min) = if min == 0 { (again, 0) } else { (once, min - 1) };
        }
        (0..min).try_fold(start, |next, _| self.add(sub, next))
    }
}
