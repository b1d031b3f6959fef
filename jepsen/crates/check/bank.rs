//! Checks banks: transfers between accounts are atomic, so the balances always add up to zero.
//!
//! The key of an operation is a bank. A `transfer` has the amounts by account, as `{"0": -2, "3": 2}`.
//! `read`, `backup` and `final` return all balances in the same form, and may omit those that are zero.

use crate::op::{Op, Outcome, by_key};
use crate::register::check_finals;
use crate::report::{FindingKind, Report};
use serde::Deserialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_jepsen_history::History;

type Amounts = BTreeMap<String, i64>;

/// Checks every bank of a history, which must contain the final contents of all `nodes`.
#[must_use]
pub fn check_banks(history: &History, nodes: &[String]) -> Report {
    let (mut report, mut backups) = (Report::default(), 0);
    for (bank, ops) in by_key(history, &mut report) {
        let mut transfers = Vec::new();
        for op in ops.iter().filter(|it| it.f == "transfer" && it.outcome != Outcome::Fail) {
            transfers.extend(parse(op, &op.input, &mut report).map(|amounts| (op, amounts)));
        }
        for read in ops.iter().filter(|it| it.f != "transfer" && it.outcome == Outcome::Ok) {
            if let Some(balances) = parse(read, &read.output, &mut report) {
                check_balances(read, &balances, &transfers, &mut report);
            }
            backups += u64::from(read.f == "backup");
        }
        let finals = Vec::from_iter(ops.iter().filter(|it| it.f == "final"));
        check_finals(&bank, &finals, nodes, &mut report);
    }
    report.add_statistic("backups", backups);
    report
}

fn parse(op: &Op, value: &Value, report: &mut Report) -> Option<Amounts> {
    let amounts = Amounts::deserialize(value).ok();
    if amounts.is_none() {
        report.add_finding(FindingKind::ThinAir, format!("{} has {value}", op.place()));
    }
    amounts
}

/// The total alone would not show a transfer that is lost or repeated as a whole.
fn check_balances(
    read: &Op,
    balances: &Amounts,
    transfers: &[(&Op, Amounts)],
    report: &mut Report,
) {
    let total: i64 = balances.values().sum();
    if total != 0 {
        let text = format!("{} has the total {total}: {}", read.place(), read.output);
        return report.add_finding(FindingKind::TornCommit, text);
    }
    let mut bounds: BTreeMap<&String, (i64, i64)> = BTreeMap::new();
    for (transfer, amounts) in transfers.iter().filter(|(it, _)| !read.precedes(it)) {
        let is_certain = transfer.precedes(read);
        for (account, &amount) in amounts {
            let (least, most) = bounds.entry(account).or_default();
            *least += if is_certain { amount } else { amount.min(0) };
            *most += if is_certain { amount } else { amount.max(0) };
        }
    }
    for account in BTreeSet::from_iter(balances.keys().chain(bounds.keys().copied())) {
        let balance = balances.get(account).copied().unwrap_or(0);
        let (least, most) = bounds.get(account).copied().unwrap_or_default();
        if !(least..=most).contains(&balance) {
            let place = read.place();
            let text = format!("{place} has {balance} in account {account}, not {least} to {most}");
            return report.add_finding(FindingKind::NotSerializable, text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::sequence;
    use FindingKind::{Diverged, NotSerializable, ThinAir, TornCommit};
    use serde_json::json;
    use tombolo_jepsen_history::Kind;

    /// The findings if `f` returns these balances after a transfer of 2 from `a` to `b`.
    fn findings(transfer: Kind, f: &'static str, balances: Value) -> Vec<FindingKind> {
        let transfer = ("us", "transfer", json!({"a": -2, "b": 2}), transfer);
        let history = sequence(&[transfer, ("us", f, balances, Kind::Ok)]);
        check_banks(&history, &[]).counts.into_keys().collect()
    }

    #[test]
    fn an_indeterminate_transfer_may_count_or_not() {
        for balances in [json!({}), json!({"a": -2, "b": 2})] {
            assert_eq!(findings(Kind::Info, "final", balances), []);
        }
    }

    #[test]
    fn half_a_transfer_is_found_in_reads_backups_and_final_contents() {
        for f in ["read", "backup", "final"] {
            assert_eq!(findings(Kind::Ok, f, json!({"a": -2, "b": 2})), []);
            assert_eq!(findings(Kind::Info, f, json!({"a": -2})), [TornCommit]);
        }
    }

    #[test]
    fn lost_repeated_and_refused_transfers_are_found_although_the_total_holds() {
        assert_eq!(findings(Kind::Ok, "backup", json!({})), [NotSerializable]);
        assert_eq!(findings(Kind::Info, "read", json!({"a": -4, "b": 4})), [NotSerializable]);
        assert_eq!(findings(Kind::Fail, "final", json!({"a": -2, "b": 2})), [NotSerializable]);
    }

    #[test]
    fn a_balance_must_be_a_number_and_equal_in_all_regions() {
        assert_eq!(findings(Kind::Info, "read", json!({"a": "two values"})), [ThinAir]);
        let moved = json!({"a": -2, "b": 2});
        let history = sequence(&[
            ("us", "transfer", moved.clone(), Kind::Info),
            ("us", "final", moved, Kind::Ok),
            ("eu", "final", json!({}), Kind::Ok),
        ]);
        let report = check_banks(&history, &["us".into(), "eu".into()]);
        assert_eq!(Vec::from_iter(report.counts.into_keys()), [Diverged]);
    }
}
