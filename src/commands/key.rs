//! `key`: creates and edits a file of master keys. It prints only their ids.

use std::fs;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use tombolo_encryption::{KeyError, Keyring, MasterKeyId, MasterKeys};
use tombolo_files::{Access, PreparedFile};
use tombolo_text::SMALL_FILE_BYTES_MAX;

use crate::audit::DEFAULT_DIR;
use crate::exit::{Exit, Failure};
use crate::io::Io;

/// The size of a key that is not text. As text, every key is longer.
const RAW_KEY_BYTES: usize = 32;

/// Creates and edits the file with a node's master keys, for encryption at rest
#[derive(Clone, Debug, clap::Subcommand)]
pub enum KeyCommand {
    /// Creates a file with a random key, which only its owner can read
    #[command(after_long_help = "\
Example:
  tombolo key create master.key")]
    Create {
        /// The new file, for `storage.key_file`
        file: PathBuf,
    },
    /// Adds a random key as the current one, and keeps the others
    #[command(after_long_help = "\
Example:
  tombolo key add /etc/tombolo/master.key")]
    Add {
        /// The key file
        file: PathBuf,
    },
    /// Lists the ids of the keys
    #[command(after_long_help = "\
Example:
  tombolo key list /etc/tombolo/master.key")]
    List {
        /// The key file
        file: PathBuf,
    },
    /// Removes all keys but the current one, unless the data directory needs another
    ///
    /// Earlier copies of the directory, such as disk snapshots, still need the removed keys.
    #[command(after_long_help = "\
Example:
  tombolo key prune /etc/tombolo/master.key")]
    Prune {
        /// The key file
        file: PathBuf,
        /// The data directory of each node that reads the file; repeatable
        #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
        data_dir: Vec<PathBuf>,
    },
}

pub(crate) fn key(command: &KeyCommand, io: &mut Io) -> Result<Exit, Failure> {
    let file = match command {
        KeyCommand::Create { file } => create(file).map(|()| file)?,
        KeyCommand::Add { file } => {
            replace(file, &(new_line()? + &read(file)?.0)).map(|()| file)?
        }
        KeyCommand::List { file } => file,
        KeyCommand::Prune { file, data_dir } => prune(file, data_dir).map(|()| file)?,
    };
    if matches!(command, KeyCommand::Create { .. } | KeyCommand::Add { .. }) {
        let name = file.display();
        writeln!(io.err, "keep a copy of {name} in a safe place: the data is lost without it")?;
    }
    for (index, id) in read(file)?.1.iter().enumerate() {
        writeln!(io.out, "{id}  {}", if index == 0 { "current" } else { "previous" })?;
    }
    Ok(Exit::Ok)
}

fn create(file: &Path) -> Result<(), Failure> {
    let prepared = PreparedFile::new(file, new_line()?.as_bytes(), Access::Owner);
    prepared.and_then(PreparedFile::create).map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => Failure::Other(format!(
            "{} exists; to change the key, run `tombolo key add`",
            file.display()
        )),
        _ => cannot_write(file, &error),
    })
}

fn prune(file: &Path, data_dirs: &[PathBuf]) -> Result<(), Failure> {
    let (text, ids) = read(file)?;
    data_dirs.iter().try_for_each(|dir| check_uses(dir, ids[0]))?;
    let has_key = |line: &&str| MasterKeys::parse(line.as_bytes(), "").is_ok();
    let comments = text.lines().take_while(|line| !has_key(line)).count();
    replace(file, &String::from_iter(text.split_inclusive('\n').take(comments + 1)))
}

fn check_uses(dir: &Path, current: MasterKeyId) -> Result<(), Failure> {
    let needed = Keyring::needed_master_key(dir).map_err(|it| Failure::Other(it.to_string()))?;
    let name = dir.display();
    Err(Failure::Other(match needed {
        Some(needed) if needed == current => return Ok(()),
        Some(needed) => format!(
            "{name} still needs the master key {needed}: first run `tombolo ctl encryption reload`"
        ),
        None => format!("{name} is not an encrypted data directory: name one with --data-dir"),
    }))
}

/// A new key, with a comment by which people can find it.
fn new_line() -> Result<String, Failure> {
    let line = MasterKeys::generate_line();
    let id = parse(line.as_bytes(), "a new line")?[0];
    let time = humantime::format_rfc3339_seconds(SystemTime::now());
    Ok(format!("{}  # id {id}, created {time}\n", line.trim_end()))
}

/// Returns the file as text, and the ids of its keys, of which there is at least one.
fn read(file: &Path) -> Result<(String, Vec<MasterKeyId>), Failure> {
    let name = file.display().to_string();
    let unreadable = |error| Failure::of_reading(&name, error);
    let content = tombolo_text::read(file, SMALL_FILE_BYTES_MAX).map_err(unreadable)?;
    let ids = parse(&content, &name)?;
    if content.len() == RAW_KEY_BYTES {
        return Ok((hex::encode(content) + "\n", ids));
    }
    Ok((MasterKeys::text_of(&content).map_err(unreadable)?, ids))
}

fn parse(content: &[u8], origin: &str) -> Result<Vec<MasterKeyId>, Failure> {
    let invalid = |error: KeyError| Failure::Usage(error.to_string());
    Ok(MasterKeys::parse(content, origin).map_err(invalid)?.ids())
}

/// The server runs as another user, and may read the file at any moment, or through a link.
fn replace(file: &Path, text: &str) -> Result<(), Failure> {
    let replaced = fs::canonicalize(file).and_then(|path| {
        PreparedFile::new(&path, text.as_bytes(), Access::Owner)?.replace_keeping_access()
    });
    replaced.map_err(|error| cannot_write(file, &error))
}

fn cannot_write(file: &Path, error: &std::io::Error) -> Failure {
    Failure::Other(format!("cannot write {}: {error}", file.display()))
}
