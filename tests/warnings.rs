//! Exit code 0 means that nothing was lost or changed, so each warning of a command needs a `tombolo_text::Warning`.

use tombolo_testing::markdown::read;

use crate::docs::git_files;

/// The warnings about a loss that are still followed by a success. Each is a fault, so this list may only shrink.
const KNOWN_LOSSES: [(&str, usize); 3] = [
    ("src/commands/backup/at.rs", 1),
    ("src/commands/backup/verdict.rs", 1),
    ("src/tools/archive/continuous.rs", 1),
];

#[test]
fn each_warning_has_a_permitted_kind() {
    let mut losses = Vec::new();
    let files = git_files(&["ls-files", "-z", "--", "src/cli.rs", "src/commands", "src/tools"]);
    for file in files.iter().filter(|file| file.ends_with(".rs") && !file.contains("tests")) {
        let text = read(file);
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let lowercase = code.to_lowercase();
        let has_own = ["\"warning", "\\nwarning"].iter().any(|start| {
            lowercase.contains(&format!("{start}:")) || lowercase.contains(&format!("{start} "))
        });
        assert!(!has_own, "{file}: make the warning with `Warning::of`, or make it an error");
        if let count @ 1.. = code.matches("KnownLoss").count() {
            losses.push((file.as_str(), count));
        }
    }
    assert_eq!(losses, KNOWN_LOSSES, "a new loss must be an error, or need consent");
}
