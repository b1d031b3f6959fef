//! A second check of registers: the log positions in the server's replies must not decrease between
//! consecutive calls.
//!
//! It takes O(n log n), and identifies the two calls. But it trusts the positions that the server
//! reports, so it does not replace the search (`wgl`).

use crate::op::{Op, Outcome};
use tombolo_jepsen_history::Revision;

/// A call with an older position than an earlier call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Regression<'a> {
    pub(crate) earlier: &'a Op,
    pub(crate) later: &'a Op,
}

/// Finds the first call of a key with an older position than a call that had returned before it
/// started. Ignores calls without a position.
pub(crate) fn find_regression<'a>(ops: &[&'a Op]) -> Option<Regression<'a>> {
    let mut by_call: Vec<(&Op, Revision, u64)> = ops
        .iter()
        .filter(|op| op.outcome == Outcome::Ok)
        .filter_map(|op| Some((*op, op.details.rev?, op.ret?)))
        .collect();
    let mut by_return = by_call.clone();
    by_call.sort_by_key(|(op, _, _)| op.call);
    by_return.sort_by_key(|(_, _, ret)| *ret);
    let mut by_return = by_return.into_iter().peekable();
    let mut newest: Option<(&Op, Revision)> = None;
    for (later, revision, _) in by_call {
        while let Some((op, revision, _)) = by_return.next_if(|(_, _, ret)| *ret < later.call) {
            if newest.is_none_or(|(_, newest)| newest < revision) {
                newest = Some((op, revision));
            }
        }
        match newest {
            Some((earlier, newest)) if goes_back(newest, revision) => {
                return Some(Regression { earlier, later });
            }
            Some(_) | None => {}
        }
    }
    None
}

/// The children of a shard have higher ids, and continue its log.
fn goes_back(from: Revision, to: Revision) -> bool {
    to.shard < from.shard || (to.term, to.index) < (from.term, from.index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;
    use tombolo_jepsen_history::Details;

    fn op(call: u64, ret: u64, term: u64, index: u64) -> Op {
        let rev = Some(Revision { shard: 1, term, index });
        Op {
            process: 0,
            f: "read".into(),
            key: "k".into(),
            call,
            ret: Some(ret),
            outcome: Outcome::Ok,
            input: Value::Null,
            output: Value::Null,
            details: Details { rev, ..Details::default() },
        }
    }

    #[test]
    fn a_key_continues_in_a_child_and_never_returns_to_the_parent() {
        let at = |shard, index| Revision { shard, term: 1, index };
        assert!(!goes_back(at(1, 7), at(5, 8)));
        assert!(goes_back(at(1, 7), at(5, 1)));
        assert!(goes_back(at(5, 8), at(1, 9)));
    }

    #[test]
    fn concurrent_calls_are_not_compared() {
        let (old, new) = (op(5, 9, 1, 7), op(1, 4, 1, 8));
        let regression = find_regression(&[&old, &new]).expect("8 was returned before 7");
        assert_eq!((regression.earlier.call, regression.later.call), (1, 5));

        let overlapping = op(4, 9, 1, 7);
        assert!(find_regression(&[&overlapping, &new]).is_none());
        let later_term = op(5, 9, 2, 8);
        assert!(find_regression(&[&later_term, &new]).is_none());
    }
}
