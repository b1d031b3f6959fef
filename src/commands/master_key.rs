//! The master key for commands that read the files of a node.

use std::path::{Path, PathBuf};

use tombolo_encryption::{KeyError, KeySource, Keyring};
use tombolo_text::printable;

use crate::exit::Failure;

#[derive(Clone, Debug, clap::Args)]
pub struct MasterKeyArgs {
    /// The master key of an encrypted directory, as in `storage.key_file`
    #[arg(long = "key-file", value_name = "FILE", conflicts_with = "key_command")]
    pub master_key_file: Option<PathBuf>,
    /// A shell command that prints the master key, as in `storage.key_command`
    #[arg(long, value_name = "COMMAND")]
    pub key_command: Option<String>,
}

impl MasterKeyArgs {
    pub(crate) fn source(&self) -> Option<KeySource> {
        let command = self.key_command.clone().map(KeySource::command).map(KeySource::interactive);
        self.master_key_file.clone().map(KeySource::File).or(command)
    }

    /// The keyring of a data directory, or of a part of one. Blocks.
    pub(crate) fn keyring(&self, dir: &Path) -> Result<Option<Keyring>, Failure> {
        Keyring::find(dir, self.source().as_ref()).map_err(|error| {
            let text = printable(&error.to_string()).into_owned();
            match error {
                KeyError::Missing { .. } => {
                    Failure::Usage(format!("{text}: add --key-file or --key-command"))
                }
                KeyError::Invalid { .. } | KeyError::Command(_) | KeyError::Wrong { .. } => {
                    Failure::Usage(text)
                }
                _ => Failure::Other(text),
            }
        })
    }
}
