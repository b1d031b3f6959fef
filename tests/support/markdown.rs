//! The part of GitHub's Markdown that the manual uses: fenced code, `#` headings and inline links.

use std::{collections::HashSet, path::Path};

/// The folder of the repository.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("this crate is in tests/support")
}

/// The text of a file of the repository.
pub fn read(file: impl AsRef<Path>) -> String {
    let path = root().join(file);
    let bytes = std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    String::from_utf8_lossy(&bytes).into_owned()
}

/// A fenced block of code.
pub struct Block<'a> {
    pub language: &'a str,
    pub lines: Vec<&'a str>,
}

/// A page, split into code and everything else.
pub struct Page<'a> {
    pub blocks: Vec<Block<'a>>,
    prose: Vec<&'a str>,
}

impl<'a> Page<'a> {
    pub fn parse(text: &'a str) -> Self {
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
    pub fn anchors(&self) -> HashSet<String> {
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
    pub fn words(&self) -> usize {
        let words = self.prose.iter().flat_map(|line| line.split_whitespace());
        words.filter(|word| word.contains(char::is_alphanumeric)).count()
    }

    /// The targets of links and images, except those in inline code.
    pub fn links(&self) -> Vec<String> {
        let mut links = Vec::new();
        for paragraph in self.prose.split(|line| line.is_empty()) {
            let text: String = paragraph.join(" ").split('`').step_by(2).collect();
            let targets = text.split("](").skip(1).filter_map(|it| it.split([')', ' ']).next());
            links.extend(targets.map(str::to_owned));
        }
        links
    }
}
