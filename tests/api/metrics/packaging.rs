//! The dashboards and alerts in `packaging/monitoring`. `scripts/test monitoring` runs them in
//! Prometheus.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use serde_json::Value;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const ALERTS: &str = include_str!("../../../packaging/monitoring/alerts.yml");
const ALERT_TESTS: &str = include_str!("../../../packaging/monitoring/alerts.test.yml");
/// The labels that the scrape configuration adds.
const TARGET_LABELS: [&str; 4] = ["job", "cluster", "region", "node"];

/// The values of each label of each series.
struct Served<'a>(BTreeMap<&'a str, BTreeMap<&'a str, BTreeSet<&'a str>>>);

impl<'a> Served<'a> {
    fn parse(scrapes: &'a str) -> Self {
        let mut served = Self(BTreeMap::from([("up", BTreeMap::new())]));
        for line in scrapes.lines().filter(|line| !line.starts_with('#')) {
            let (series, _) = line.rsplit_once(' ').unwrap();
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            let known = served.0.entry(name).or_default();
            for (label, _, value) in matchers(labels) {
                known.entry(label).or_default().insert(value);
            }
        }
        served
    }

    /// What a query, and the labels in its legend or summary, name and nodes do not serve.
    fn unknown(&self, query: &str, shown: &[&str]) -> Vec<String> {
        let (mut unknown, mut used) = (Vec::new(), shown.to_vec());
        let mut available = BTreeSet::from(TARGET_LABELS);
        let mut rest = query;
        while let Some(start) = rest.find(|it: char| is_name(it) || it == '[') {
            rest = &rest[start..];
            if rest.starts_with('[') {
                enclosed(&mut rest, '[', ']');
                continue;
            }
            let word;
            (word, rest) = rest.split_at(rest.find(|it| !is_name(it)).unwrap_or(rest.len()));
            rest = rest.trim_start();
            if ["by", "on", "without", "ignoring"].contains(&word) {
                used.extend(enclosed(&mut rest, '(', ')').split(',').map(str::trim));
                continue;
            }
            let is_function = rest.starts_with('(') || rest.starts_with("by ");
            let is_number = word.starts_with(|it: char| it.is_ascii_digit());
            if is_function || is_number || ["and", "or", "unless"].contains(&word) {
                continue;
            }
            let selector = enclosed(&mut rest, '{', '}');
            let Some(labels) = self.0.get(word) else {
                unknown.push(word.to_owned());
                continue;
            };
            available.extend(labels.keys());
            for (label, operator, wanted) in matchers(selector) {
                if TARGET_LABELS.contains(&label) {
                    continue;
                }
                let Some(values) = labels.get(label) else {
                    unknown.push(format!("{word}{{{label}}}"));
                    continue;
                };
                let is_unknown = |value: &&str| !values.contains(value) && !is_in_api(word, value);
                let wanted = wanted.split('|').filter(is_unknown);
                unknown.extend(wanted.map(|value| format!("{word}{{{label}{operator}{value}}}")));
            }
        }
        unknown.extend(used.into_iter().filter(|it| !available.contains(it)).map(str::to_owned));
        unknown
    }
}

/// Methods, codes and reasons have series only after their first request.
fn is_in_api(metric: &str, value: &str) -> bool {
    let errors = include_str!("../../../docs/reference/errors.md");
    let methods = include_str!("../../../proto/tombolo/v1/kv.proto");
    metric.starts_with("tombolo_rpc_")
        && (errors.contains(&format!("`{value}`")) || methods.contains(&format!("rpc {value}(")))
}

const fn is_name(it: char) -> bool {
    it.is_ascii_alphanumeric() || it == '_'
}

/// Takes brackets from the start of a text, if it has them, and returns their content.
fn enclosed<'a>(text: &mut &'a str, open: char, close: char) -> &'a str {
    let Some(rest) = text.strip_prefix(open) else { return "" };
    let content;
    (content, *text) = rest.split_once(close).unwrap();
    content
}

/// Splits `a="1", b=~"2"` into labels, operators and values.
fn matchers(text: &str) -> Vec<(&str, &str, &str)> {
    let parts: Vec<_> = text.split('"').collect();
    let pairs = parts.chunks_exact(2).map(|pair| {
        let head = pair[0].trim_start_matches(|it| !is_name(it));
        let (label, operator) = head.split_at(head.find(|it| !is_name(it)).unwrap());
        (label, operator, pair[1])
    });
    pairs.collect()
}

/// The names that follow each `marker`.
fn names_after<'a>(text: &'a str, marker: &str) -> Vec<&'a str> {
    let names = text.split(marker).skip(1).filter_map(|rest| rest.split(|it| !is_name(it)).next());
    names.collect()
}

/// The name and the text of each alert.
fn alerts() -> impl Iterator<Item = (&'static str, &'static str)> {
    ALERTS.split("- alert: ").skip(1).map(|alert| alert.split_once('\n').unwrap())
}

/// The panels of all dashboards, without the headings of rows.
fn panels() -> Vec<Value> {
    let files = std::fs::read_dir(Path::new(ROOT).join("packaging/monitoring/dashboards")).unwrap();
    let panels = files.flat_map(|file| {
        let text = std::fs::read_to_string(file.unwrap().path()).unwrap();
        let dashboard: Value = serde_json::from_str(&text).unwrap();
        dashboard["panels"].as_array().unwrap().clone()
    });
    panels.filter(|panel| panel["type"] != "row").collect()
}

/// Checks that alerts and dashboards use only metrics and labels that these scrapes have.
pub(super) fn assert_queries_fit(scrapes: &str) {
    let (served, mut wrong) = (Served::parse(scrapes), Vec::new());
    let mut check = |name: &str, query: &str, shown: &[&str]| {
        wrong.extend(served.unknown(query, shown).iter().map(|it| format!("{name}: {it}")));
    };
    for (name, alert) in alerts() {
        let lines = alert.split_once("expr: |\n").expect("a block of text").1.lines();
        let query: Vec<_> = lines.take_while(|line| line.starts_with(&" ".repeat(10))).collect();
        assert!(!query.is_empty(), "{name}");
        check(name, &query.concat(), &names_after(alert, "$labels."));
    }
    for panel in panels() {
        for target in panel["targets"].as_array().unwrap() {
            let shown = names_after(target["legendFormat"].as_str().unwrap(), "{{");
            check(panel["title"].as_str().unwrap(), target["expr"].as_str().unwrap(), &shown);
        }
    }
    assert!(wrong.is_empty(), "nodes do not serve {wrong:#?}");
}

#[test]
fn mistakes_in_a_query_are_found() {
    let served = Served::parse("tombolo_links{peer_region=\"eu\",phase=\"paused\"} 1\n");
    let right = r#"sum by (region, phase) (rate(tombolo_links{phase="paused"}[5m])) > 0.5 or up"#;
    assert_eq!(served.unknown(right, &["peer_region"]), [""; 0]);
    let wrong = r#"sum by (peer) (tombolo_links{phase=~"paused|pause", state="a"}) / tombolo_link"#;
    let expected =
        ["tombolo_links{phase=~pause}", "tombolo_links{state}", "tombolo_link", "shard", "peer"];
    assert_eq!(served.unknown(wrong, &["shard"]), expected);
}

#[test]
fn every_alert_has_a_test_a_row_in_the_manual_and_a_runbook_that_names_it() {
    let manual = include_str!("../../../docs/reference/monitoring.md");
    assert!(alerts().next().is_some());
    for (name, alert) in alerts() {
        let path = alert.lines().find_map(|line| line.trim().strip_prefix("runbook: "));
        let path = path.unwrap_or_else(|| panic!("{name} has no runbook"));
        let runbook = std::fs::read_to_string(Path::new(ROOT).join(path)).expect(path);
        assert!(runbook.contains(&format!("`{name}`")), "{path} does not name {name}");
        assert!(manual.contains(&format!("| `{name}` |")), "monitoring.md lacks {name}");
        assert!(ALERT_TESTS.contains(&format!("alertname=\"{name}\"")), "{name} has no test");
    }
}

#[test]
fn every_panel_has_a_description_a_unit_and_the_chosen_data_source() {
    let panels = panels();
    assert!(!panels.is_empty());
    for panel in panels {
        assert!(panel["description"].as_str().is_some_and(|it| !it.is_empty()), "{panel}");
        assert!(panel["fieldConfig"]["defaults"]["unit"].is_string(), "{panel}");
        assert_eq!(panel["datasource"]["uid"], "${datasource}", "{panel}");
    }
}
