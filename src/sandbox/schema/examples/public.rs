//! Tries files that are not part of the project: each argument is a schema, or a checkout of the JSON
//! Schema test suite. Prints what is refused, and fails if a verdict is wrong.

use std::{
    error::Error,
    fs,
    io::{Write, stdout},
    path::{Path, PathBuf},
};

use serde_json::Value;
use tombolo_schema::{ENFORCE_FORMATS, Schema};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const DRAFTS: [(&str, &str); 5] = [
    ("draft4", "http://json-schema.org/draft-04/schema#"),
    ("draft6", "http://json-schema.org/draft-06/schema#"),
    ("draft7", "http://json-schema.org/draft-07/schema#"),
    ("draft2019-09", "https://json-schema.org/draft/2019-09/schema"),
    ("draft2020-12", "https://json-schema.org/draft/2020-12/schema"),
];
/// Optional features that the manual excludes.
const LACKING: [&str; 4] = ["bignum.json", "content.json", "idn-email.json", "idn-hostname.json"];

#[derive(Debug, Default)]
struct Cases {
    right: usize,
    wrong: usize,
    /// Their schema needs another file.
    remote: usize,
    refused: usize,
}

fn main() -> Result<()> {
    let mut wrong = 0;
    for path in std::env::args_os().skip(1).map(PathBuf::from) {
        if path.is_dir() {
            wrong += run_suite(&path)?;
        } else {
            let refusal = Schema::compile(&fs::read(&path)?).err().map(|it| it.to_string());
            writeln!(stdout(), "{}: {}", path.display(), refusal.as_deref().unwrap_or("accepted"))?;
        }
    }
    if wrong == 0 { Ok(()) } else { Err(format!("{wrong} verdicts are wrong").into()) }
}

/// Returns the number of wrong verdicts.
fn run_suite(suite: &Path) -> Result<usize> {
    let mut wrong = 0;
    for (draft, dialect) in DRAFTS {
        for part in ["", "optional", "optional/format"] {
            let mut cases = Cases::default();
            for entry in fs::read_dir(suite.join("tests").join(draft).join(part))? {
                let file = entry?.path();
                if file.is_file()
                    && (part.is_empty() || !LACKING.iter().any(|it| file.ends_with(it)))
                {
                    run_file(&file, dialect, part.ends_with("format"), &mut cases)?;
                }
            }
            writeln!(stdout(), "{draft}/{part}: {cases:?}")?;
            wrong += cases.wrong;
        }
    }
    Ok(wrong)
}

fn run_file(file: &Path, dialect: &str, enforces_formats: bool, cases: &mut Cases) -> Result<()> {
    for mut group in serde_json::from_slice::<Vec<Value>>(&fs::read(file)?)? {
        if let Some(keywords) = group["schema"].as_object_mut() {
            keywords.entry("$schema").or_insert(dialect.into());
            keywords.insert(ENFORCE_FORMATS.to_owned(), enforces_formats.into());
        }
        let name = format!("{}: {}", file.display(), group["description"]);
        let (text, tests) =
            (group["schema"].to_string(), group["tests"].as_array().ok_or("no tests")?);
        match Schema::compile(text.as_bytes()).map_err(|it| it.to_string()) {
            Ok(schema) => {
                for test in tests {
                    if test["valid"] == schema.check(&[test["data"].to_string()]).is_ok() {
                        cases.right += 1;
                    } else {
                        cases.wrong += 1;
                        writeln!(stdout(), "wrong: {name}: {}", test["description"])?;
                    }
                }
            }
            // The suite expects its other files at this address.
            Err(error)
                if text.contains("//localhost:1234/")
                    && (error.contains("another file") || error.contains("`$schema`")) =>
            {
                cases.remote += tests.len()
            }
            Err(error) => {
                cases.refused += tests.len();
                writeln!(stdout(), "refused: {name}: {error}")?;
            }
        }
    }
    Ok(())
}
