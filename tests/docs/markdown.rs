//! The parser with which the other tests read the manual.

use tombolo_testing::markdown::Page;

#[test]
fn anchors_are_those_of_github() {
    let page = Page::parse("# Max, min\n## `ctl a_b`\n```sh\n# comment\n```\n## Max, min\n#1\n");
    assert_eq!(page.anchors(), ["max-min", "ctl-a_b", "max-min-1"].map(String::from).into());
}

#[test]
fn code_has_no_links() {
    let page = Page::parse("[`a`\nb](a.md#b) `[c](c)` ![d](d.svg \"D\")\n```\n[e](e)\n```\n");
    assert_eq!(page.links(), ["a.md#b", "d.svg"]);
}
