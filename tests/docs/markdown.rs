//! The part of GitHub's Markdown that the manual uses: fenced code, `#` headings and inline links.

use std::collections::HashSet;

/// A fenced block of code.
pub(crate) struct Block<'a> {
    pub(crate) language: &'a str,
    pub(crate) lines: Vec<&'a str>,
}

/// A page, split into code and everything else.
pub(crate) struct Page<'a> {
    pub(crate) blocks: Vec<Block<'a>>,
    prose: Vec<&'a str>,
}

impl<'a> Page<'a> {
    pub(crate) fn parse(text: &'a str) -> Self {
        let mut page = Self { blocks: Vec::new(), prose: Vec::new() };
        let mut open: Option<Block<'a>> = None;
        for line in text.lines() {
            match (line.trim_start().strip_prefix("```"), &mut open) {
                (Some(language), None) => open = Some(Block { language, lines: Vec::new() }),
                (Some(_), Some(_)) => page.blocks.extend(open.take()),
                (None, Some(block)) => block.lines.push(line),
                (None, None) => page.prose.push(line),
            }
        }
        assert!(open.is_none(), "a block of code does not end, after {:?}", page.prose.last());
        page
    }

    /// The anchors of the headings. A repeated heading gets a number, as on GitHub.
    pub(crate) fn anchors(&self) -> HashSet<String> {
        let mut anchors = HashSet::new();
        for line in self.prose.iter().filter(|line| line.starts_with('#')) {
            let Some(title) = line.trim_start_matches('#').strip_prefix(' ') else { continue };
            let title = title.trim().to_lowercase().replace(' ', "-");
            let base = title.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "");
            let (mut anchor, mut repeats) = (base.clone(), 0);
            while !anchors.insert(anchor) {
                repeats += 1;
                anchor = format!("{base}-{repeats}");
            }
        }
        anchors
    }

    /// The number of words outside blocks of code.
    pub(crate) fn words(&self) -> usize {
        let words = self.prose.iter().flat_map(|line| line.split_whitespace());
        words.filter(|word| word.contains(char::is_alphanumeric)).count()
    }

    /// The targets of links and images, except those in inline code.
    pub(crate) fn links(&self) -> Vec<String> {
        let mut links = Vec::new();
        for paragraph in self.prose.split(|line| line.is_empty()) {
            let text: String = paragraph.join(" ").split('`').step_by(2).collect();
            let targets = text.split("](").skip(1).filter_map(|it| it.split([')', ' ']).next());
            links.extend(targets.map(str::to_owned));
        }
        links
    }
}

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
