//! `completions`, `man-pages` and `version`.

use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{Format, json};
use clap_complete::Shell;
use serde_json::json;
use std::io::Write;
use std::path::PathBuf;

/// Prints shell completions, to be sourced or installed
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Example:
  tombolo completions bash > ~/.local/share/bash-completion/completions/tombolo")]
pub struct Completions {
    /// The shell to print completions for
    #[arg(value_enum)]
    pub shell: Shell,
}

/// Writes manual pages for all commands into a directory
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Example:
  tombolo man-pages ~/.local/share/man/man1")]
pub struct ManPages {
    /// Created if missing
    pub directory: PathBuf,
}

/// Prints the version
#[derive(Clone, Debug, clap::Args)]
#[command(after_long_help = "\
Example:
  tombolo version -o json")]
pub struct Version {
    /// Output format
    #[arg(short, long, value_enum, value_name = "FORMAT")]
    pub output: Option<Format>,
}

pub(crate) fn completions(args: &Completions, root: &mut clap::Command, io: &mut Io) -> Exit {
    // Buffered, because the generator panics if a write fails, for example on a closed pipe.
    let mut script = Vec::new();
    let name = root.get_name().to_owned();
    clap_complete::generate(args.shell, root, name, &mut script);
    match io.out.write_all(&script) {
        Ok(()) => Exit::Ok,
        Err(_) => Exit::Other,
    }
}

pub(crate) fn man_pages(args: &ManPages, root: clap::Command) -> Result<Exit, Failure> {
    let written = std::fs::create_dir_all(&args.directory)
        .and_then(|()| clap_mangen::generate_to(root, &args.directory));
    written.map_err(|error| Failure::Other(format!("{}: {error}", args.directory.display())))?;
    Ok(Exit::Ok)
}

pub(crate) fn version(args: &Version, io: &mut Io) -> Result<Exit, Failure> {
    let version = env!("CARGO_PKG_VERSION");
    match args.output {
        Some(format @ (Format::Json | Format::Jsonl)) => {
            json(&mut io.out, format, &json!({ "name": "tombolo", "version": version }))?;
        }
        Some(Format::Table | Format::Raw) | None => writeln!(io.out, "tombolo {version}")?,
    }
    Ok(Exit::Ok)
}
