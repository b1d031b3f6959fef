use std::ops::Bound;

use proptest::prelude::*;

use super::*;

/// In their order, by type. The texts of one group are equal.
const SCALARS: [&[&[&str]]; 4] = [
    &[&["null"]],
    &[&["false"], &["true"]],
    &[
        &["-1e400"],
        &["-100", "-1e2", "-100.00"],
        &["-1.5"],
        &["-1.05"],
        &["-1"],
        &["-1e-400"],
        &["0", "-0", "0.0e99999999999999999999"],
        &["1e-400"],
        &["1e-122"],
        &["1e-121"],
        &["0.001", "1E-3"],
        &["1", "1.0", "10e-1", "0.1e+01"],
        &["1.01"],
        &["9"],
        &["10"],
        &["12345678901234567890123456789012345678"],
        &["12345678901234567890123456789012345679"],
        &["1e119"],
        &["1e120"],
        &["1e400"],
    ],
    &[
        &[r#""""#],
        &[r#""\u0000""#],
        &[r#""\u0000\u0000""#],
        &[r#""\u0001""#],
        &[r#""1""#],
        &[r#""a""#, r#""\u0061""#],
        &[r#""a\u0000""#],
        &[r#""a\n""#],
        &[r#""ab""#],
        &[r#""é""#],
        &[r#""\uffff""#],
        &[r#""😀""#, r#""\ud83d\ude00""#],
    ],
];

fn index(fields: &[&str]) -> Definition {
    let field = |text: &&str| Field {
        path: text.trim_start_matches(['-', '*']).to_owned(),
        descending: text.starts_with('-'),
        each: text.contains('*'),
    };
    Definition { fields: fields.iter().map(field).collect(), ..Definition::default() }
}

fn entries_in(format: EntryFormat, index: &Definition, key: &str, text: &str) -> BTreeSet<Bytes> {
    index.entries(key.as_bytes(), &[Json::parse(text.as_bytes())], format)
}

/// Of an ordinary value, which has the same entries in both formats.
fn entries(index: &Definition, key: &str, text: &str) -> BTreeSet<Bytes> {
    let fifth = entries_in(EntryFormat::Fifth, index, key, text);
    assert_eq!(fifth, entries_in(EntryFormat::Sixth, index, key, text));
    fifth
}

fn scalar(text: &str) -> Scalar<'_> {
    json::scalar(text.as_bytes(), EntryFormat::Sixth).unwrap()
}

fn hex(bytes: &Bytes) -> String {
    String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")))
}

fn all() -> Filter<'static> {
    Filter {
        tag: Bytes::new(),
        equal: Vec::new(),
        lower: Bound::Unbounded,
        upper: Bound::Unbounded,
        text_prefix: None,
    }
}

/// Each text with its type and its rank.
fn ranked() -> Vec<(usize, usize, &'static str)> {
    let groups = SCALARS
        .iter()
        .enumerate()
        .flat_map(|(kind, groups)| groups.iter().map(move |group| (kind, group)));
    groups
        .enumerate()
        .flat_map(|(rank, (kind, group))| group.iter().map(move |text| (kind, rank, *text)))
        .collect()
}

#[test]
fn every_pair_of_bounds_selects_the_values_of_its_type_in_their_order() {
    use std::ops::RangeBounds as _;
    let values = ranked();
    for path in ["/a", "-/a"] {
        let index = index(&["/first", path, "/last"]);
        let entry = |first: u8, text| {
            entries(&index, "k", &format!(r#"{{"first":{first},"a":{text},"last":0}}"#))
                .pop_first()
                .unwrap()
        };
        let stored =
            Vec::from_iter(values.iter().map(|&(kind, rank, text)| (entry(1, text), kind, rank)));
        let is_before = |left: usize, right: usize| {
            if path == "/a" { left.cmp(&right) } else { right.cmp(&left) }
        };
        for (left, right) in
            stored.iter().flat_map(|left| stored.iter().map(move |right| (left, right)))
        {
            assert_eq!(left.0.cmp(&right.0), is_before(left.2, right.2));
        }
        let others =
            Vec::from_iter(values.iter().flat_map(|value| [entry(0, value.2), entry(2, value.2)]));
        let bounds =
            values.iter().flat_map(|value| [Bound::Included(value), Bound::Excluded(value)]);
        let bounds = Vec::from_iter(bounds.chain([Bound::Unbounded]));
        for (lower, upper) in
            bounds.iter().flat_map(|lower| bounds.iter().map(move |upper| (*lower, *upper)))
        {
            let kinds =
                BTreeSet::from_iter([lower, upper].iter().filter_map(|bound| match bound {
                    Bound::Included(value) | Bound::Excluded(value) => Some(value.0),
                    Bound::Unbounded => None,
                }));
            let (low, high) =
                (lower.map(|value| scalar(value.2)), upper.map(|value| scalar(value.2)));
            let Ok(selection) = index.select(&Filter {
                equal: vec![scalar("1.0")],
                lower: low,
                upper: high,
                ..all()
            }) else {
                assert_eq!(kinds.len(), 2);
                continue;
            };
            let ranks = (lower.map(|value| value.1), upper.map(|value| value.1));
            for (entry, kind, rank) in &stored {
                let matches = kinds.iter().all(|bound| bound == kind) && ranks.contains(rank);
                assert_eq!(
                    selection.entries.contains(entry),
                    matches,
                    "{path} {lower:?} {upper:?} {rank}"
                );
            }
            assert!(!others.iter().any(|entry| selection.entries.contains(entry)));
        }
    }
}

#[test]
fn a_prefix_selects_the_strings_that_begin_with_it() {
    for (index, prefix) in ["", "-"]
        .iter()
        .flat_map(|path| ["", "\0", "a", "a\0", "é"].map(|prefix| (index(&[path]), prefix)))
    {
        let selection =
            index.select(&Filter { text_prefix: Some(prefix.as_bytes()), ..all() }).unwrap();
        for (.., text) in ranked() {
            let matches =
                serde_json::from_str::<String>(text).is_ok_and(|string| string.starts_with(prefix));
            assert_eq!(
                selection.first_match(b"k", [text.as_bytes()].into_iter()).is_some(),
                matches,
                "{prefix:?} {text}"
            );
        }
    }
}

#[test]
fn the_entries_of_known_values_never_change() {
    let tagged = Definition { prefix: "o".into(), per_tag: true, ..index(&["/a", "-*/b"]) };
    assert_eq!(format!("{:016x}", tagged.id()), "4b7569cdfad63229");
    let cases = [
        (index(&["/a"]), r#"{"a":null}"#, "1000016f7b747d310001"),
        (index(&["/a"]), r#"{"a":1,"\u0061":true}"#, "2100016f7b747d310001"),
        (index(&["/a"]), r#" {"a": 12.5} "#, "32820e340100016f7b747d310001"),
        (index(&["/a"]), r#"{"a":-1e400}"#, "3001fffffffffffffe6ef3fe00016f7b747d310001"),
        (
            index(&["/a~1b/1/~0"]),
            r#"{"a/b":[0,{"~":"x\u0000"}]}"#,
            "407800ffff00ff0100016f7b747d310001",
        ),
        (
            tagged,
            r#"{"a":0,"b":["x",{},"x",false]}"#,
            "6f7b747d00ff0131bf87fffe00016f7b747d310001 6f7b747d00ff0131df00016f7b747d310001",
        ),
    ];
    for (index, text, expected) in cases {
        assert_eq!(
            Vec::from_iter(entries(&index, "o{t}1", text).iter().map(hex)).join(" "),
            expected,
            "{text}"
        );
    }
}

#[test]
fn the_sixth_format_never_changes() {
    let long = format!(r#"["{}",{},1e{}]"#, "x".repeat(257), "7".repeat(257), "9".repeat(19));
    let digest = |text: &str| {
        let entries = entries_in(EntryFormat::Sixth, &index(&["*"]), "k", text);
        blake3::hash(&Vec::from_iter(entries).concat()).to_hex()[..16].to_owned()
    };
    let only = |text| {
        hex(&entries_in(EntryFormat::Sixth, &index(&["/a", "/b"]), "k", text).pop_first().unwrap())
    };
    assert_eq!(only(r#"{"a":1,"b":[]}"#), "00ff02050100016b0001");
    assert_eq!(only(r#"{"a":"\ud83d","b":null}"#), "40efbfbd00ff011000016b0001");
    for (formats, expected) in [
        (BuildFormats::Fifth, "000000010000"),
        (BuildFormats::Converting, "000000e501010000"),
        (BuildFormats::Sixth, "000000e500010000"),
    ] {
        let build = Build::new(Definition::default(), formats);
        let bytes = Writer::exact(|writer| build.encode(writer));
        assert_eq!(hex(&bytes), expected);
        assert_eq!(Build::decode(&mut Reader::new("build", bytes)).unwrap(), build);
    }
    assert_eq!(digest(&long), "2f7f9a228f073518");
}

#[test]
fn a_key_without_a_term_has_an_entry_that_says_why_and_that_no_query_selects() {
    use OmissionCause::{Array, Missing, NoElements, NoTag, NotJson, Object};
    let deep = format!(r#"{{"b":{}{},"a":1}}"#, "[".repeat(1 << 20), "]".repeat(1 << 20));
    assert_eq!(entries(&index(&["/a"]), "k", &deep).len(), 1);
    let invalid = [
        "",
        "{",
        r#"{"a":1}x"#,
        r#"{"a":01}"#,
        r#"{"a":1,}"#,
        "\u{feff}{\"a\":1}",
        &deep[..1 << 20],
    ];
    let others = [
        (index(&["/a"]), r#"{"b":1}"#, Missing, 0),
        (index(&["/a"]), "[1]", Missing, 0),
        (index(&["/00"]), "[1]", Missing, 0),
        (index(&["/b", "/a"]), r#"{"a":{},"b":1}"#, Object, 1),
        (index(&["/a"]), r#"{"a":[1]}"#, Array, 0),
        (index(&["*/a"]), r#"{"a":[{}]}"#, NoElements, 0),
        (Definition { per_tag: true, ..index(&[""]) }, "1", NoTag, 0),
    ];
    let selected = index(&["/a"]).select(&all()).unwrap().entries;
    let invalid = invalid.map(|text| (index(&["/a"]), text, NotJson, 0));
    for (index, text, cause, field) in invalid.into_iter().chain(others) {
        assert_eq!(entries_in(EntryFormat::Fifth, &index, "{}k", text), BTreeSet::new());
        let entries = Vec::from_iter(entries_in(EntryFormat::Sixth, &index, "{}k", text));
        let [entry] = &entries[..] else { panic!("{text:.20}") };
        let omission = Omission { cause, field };
        assert_eq!(Omission::of_entry(entry), Some(omission), "{text:.20}");
        assert!(Omission::all_entries().contains(entry) && *entry < omission.entries_end());
        assert!(!selected.contains(entry) && !oversized_entries(&[]).contains(entry));
    }
    assert_eq!(
        entries(&Definition { prefix: "a".into(), ..index(&[""]) }, "k", "1"),
        BTreeSet::new()
    );
    let siblings = [None, Json::parse(b"1")];
    assert_eq!(
        index(&[""]).entries(b"k", &siblings, EntryFormat::Sixth),
        entries(&index(&[""]), "k", "1")
    );
}

#[test]
fn an_odd_scalar_equals_only_itself_and_has_its_place_among_ordinary_ones() {
    let text = |end: &str| format!("\"{}{end}\"", "x".repeat(255));
    let number = |end: &str| format!("0.{}{end}", "7".repeat(253));
    let power = |digits: usize, last: u8| format!("1e{}{last}", "9".repeat(digits));
    // Each with an ordinary scalar before it, another odd one, and an ordinary one after it.
    let cases = [
        [text("x"), text("xa"), text("xb"), text("y")],
        [number("7"), number("77771"), number("77772"), number("8")],
        ["1e400".to_owned(), power(16, 1), power(16, 2), r#""""#.to_owned()],
        ["1e400".to_owned(), power(30, 1), power(30, 2), r#""""#.to_owned()],
        [r#""a""#, r#""a\ud83d""#, r#""a\ud83db""#, r#""b""#].map(str::to_owned),
    ];
    for (case, path) in cases.iter().flat_map(|case| [(case, "*"), (case, "-*")]) {
        let index = index(&[path]);
        let entry =
            |text: &String| entries_in(EntryFormat::Sixth, &index, "k", text).pop_first().unwrap();
        let [before, odd, other, after] = case.each_ref().map(entry);
        assert_eq!([before < odd, odd < after], [path == "*"; 2], "{case:?}");
        let equal = index.select(&Filter { equal: vec![scalar(&case[1])], ..all() }).unwrap();
        assert_eq!(equal.first_match(b"k", [case[1].as_bytes()].into_iter()), Some(odd));
        assert!([before, other, after].iter().all(|entry| !equal.entries.contains(entry)));
    }
}

#[test]
fn a_key_matches_at_an_entry_that_both_formats_have() {
    let index = index(&["*"]);
    let text = r#"["a\ud83d","b"]"#;
    let found = index.select(&all()).unwrap().first_match(b"k", [text.as_bytes()].into_iter());
    assert_eq!(found, entries_in(EntryFormat::Fifth, &index, "k", text).pop_first());
}

#[test]
fn a_long_array_is_too_large_only_if_its_entries_are() {
    let array = format!("{:?}", Vec::from_iter(0..3000));
    assert_eq!(entries_in(EntryFormat::Sixth, &index(&["*"]), "k", &array).len(), 3000);
    let entries =
        Vec::from_iter(entries_in(EntryFormat::Sixth, &index(&["*"]), &"k".repeat(3000), &array));
    let [omitted, oversized] = &entries[..] else { panic!("{} entries", entries.len()) };
    assert_eq!(Omission::of_entry(omitted).unwrap().cause, OmissionCause::TooLarge);
    assert!(oversized_entries(&[]).contains(oversized));
}

#[test]
fn in_the_fifth_format_a_value_beyond_a_limit_gets_an_entry_that_no_query_selects() {
    let entries = |index: &Definition, key: &str, text: &str| {
        entries_in(EntryFormat::Fifth, index, key, text)
    };
    assert_eq!(entries(&index(&[""]), "k", r#""\ud800""#), BTreeSet::new());
    let text = |bytes| format!("\"{}\"", "x".repeat(bytes));
    let array = |count| format!("{:?}", Vec::from_iter(0..count));
    let cases = [
        ("-/a", [text(4096), text(4097)], Excess::Bytes(4096)),
        ("*/a", [text(256), text(257)], Excess::Bytes(256)),
        ("*/a", [array(256), array(257)], Excess::Elements),
        (
            "/a",
            ["1e0999999999999999".to_owned(), "1e1000000000000000".to_owned()],
            Excess::Exponent,
        ),
    ];
    for (path, [allowed, large], excess) in cases {
        let index = index(&[path, "/b"]);
        let (selected, oversized) = (index.select(&all()).unwrap().entries, oversized_entries(&[]));
        let kinds = |field: &str| {
            let entries = entries(&index, "k", &format!(r#"{{"a":{field},"b":1}}"#));
            BTreeSet::from_iter(
                entries.iter().map(|entry| (selected.contains(entry), oversized.contains(entry))),
            )
        };
        assert_eq!(
            [kinds(&allowed), kinds(&large)],
            [[(true, false)].into(), [(false, true)].into()]
        );
        let alone = format!(r#"{{"a":{large}}}"#);
        assert_eq!(index.excess(&Json::parse(alone.as_bytes()).unwrap()), Some(("/a", excess)));
        assert_eq!(entries(&index, "k", &alone), BTreeSet::new());
    }
}

#[test]
fn bad_definitions_and_filters_are_refused_with_their_cause() {
    let refusal = |name: &str, index| check(&[(name.to_owned(), index)].into()).unwrap_err();
    for (fields, cause) in [
        (&[][..], "has 0 fields"),
        (&["/a"; 9], "has 9 fields"),
        (&["a"], "must begin with `/`"),
        (&["/a~"], "write `~0`"),
        (&["/a", "-/a"], "twice"),
        (&["*/a", "*/b"], "only one field"),
        (&[&"/a".repeat(17)], "16 levels"),
    ] {
        assert!(refusal("by", index(fields)).contains(cause), "{cause}");
    }
    assert!(refusal("By\n", index(&["/a"])).contains("invalid index name `By\\n`"));
    let many = |count, prefix: fn(usize) -> String| {
        check(
            &(0..count)
                .map(|number| {
                    (
                        format!("i{number}"),
                        Definition { prefix: prefix(number).into(), ..index(&["/a"]) },
                    )
                })
                .collect(),
        )
    };
    assert_eq!(
        [many(25, |_| String::new()), many(256, |number| format!("{number}/"))],
        [Ok(()), Ok(())]
    );
    assert!(many(26, |number| "a".repeat(number)).unwrap_err().contains("more than 25"));
    assert!(many(257, |number| format!("{number}/")).unwrap_err().contains("limit of 256"));

    let (plain, tagged) =
        (index(&["/a"]), Definition { prefix: "o/".into(), per_tag: true, ..index(&["/a"]) });
    let one = Bound::Included(scalar("1"));
    for (index, filter, cause) in [
        (
            &plain,
            Filter { equal: vec![Scalar::Null], lower: one.clone(), ..all() },
            "conditions for 2 fields",
        ),
        (
            &plain,
            Filter { upper: one, text_prefix: Some(b"a"), ..all() },
            "either bounds or a prefix",
        ),
        (&plain, Filter { equal: vec![Scalar::Number(b"1,5")], ..all() }, "not a number"),
        (&plain, Filter { text_prefix: Some(&[b'x'; 4097]), ..all() }, "more than 4096 bytes"),
        (
            &plain,
            Filter { lower: Bound::Excluded(scalar("1e1000000000000000")), ..all() },
            "exponent",
        ),
        (&plain, Filter { tag: "{a}".into(), ..all() }, "spans all hash tags"),
        (&tagged, all(), "needs a tag"),
        (&tagged, Filter { tag: "o/{a}/".into(), ..all() }, "up to the end of its hash tag"),
        (&tagged, Filter { tag: "p/{a}".into(), ..all() }, "does not begin with the prefix"),
    ] {
        assert!(index.select(&filter).unwrap_err().contains(cause), "{cause}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 20_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_extractor_agrees_with_a_library(
        edits in prop::collection::vec((0_usize..80, prop::option::of(prop::sample::select(&b" \t\"\\{}[],:-+.01eEu\x01\xff"[..]))), 0..3),
    ) {
        let mut text = br#"{"b":[1,{"a":[]},true,null], "a":{"x\n":-0.5e3,"a":"q\"\u00e9"},"c":false}"#.to_vec();
        for (position, byte) in edits {
            let position = position % text.len();
            match byte {
                Some(byte) => text.insert(position, byte),
                None => _ = text.remove(position),
            }
        }
        let parsed = Json::parse(&text);
        prop_assert_eq!(parsed.is_some(), serde_json::from_slice::<&serde_json::value::RawValue>(&text).is_ok());
        if let (Some(parsed), Ok(expected)) = (parsed, serde_json::from_slice::<serde_json::Value>(&text)) {
            for pointer in ["", "/a/a", "/a/x\n", "/b/1/a", "/b/3", "/c"] {
                let found = parsed.find(pointer).map(|text| serde_json::from_slice::<serde_json::Value>(text).unwrap());
                prop_assert_eq!(found.as_ref(), expected.pointer(pointer));
            }
        }
    }
}
