//! Runs every target with the inputs in `corpus/`: the files in `TARGET/`, and the lines of
//! `TARGET.hex`, which has the inputs without a name in hexadecimal.

use std::{fs, path::Path};

use tombolo_fuzz::{TARGETS, run};

#[test]
fn the_inputs_of_the_corpus_reveal_no_bug() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
    for (name, target) in TARGETS {
        let files = fs::read_dir(corpus.join(name)).expect("a corpus for each target");
        let mut paths: Vec<_> = files.map(|file| file.expect("a file").path()).collect();
        paths.sort();
        let mut has_valid = false;
        for path in paths {
            // Printed only if the test fails; the last one is the cause.
            eprintln!("{}", path.display());
            has_valid |= run(target, &fs::read(path).expect("an input"));
        }
        let packed = corpus.join(format!("{name}.hex"));
        if packed.exists() {
            let text = fs::read_to_string(&packed).expect("packed inputs");
            for (index, line) in text.lines().enumerate() {
                eprintln!("{}:{}", packed.display(), index + 1);
                has_valid |= run(target, &hex::decode(line).expect("hexadecimal"));
            }
        }
        // Otherwise the inputs are in an earlier version of a format, and test nothing.
        assert!(has_valid, "no input for {name} is valid");
    }
}
