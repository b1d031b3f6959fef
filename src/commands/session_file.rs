//! Sessions across commands: the token is stored in a file.

use crate::exit::{Exit, Failure};
use crate::io::Io;
use crate::output::{base64, unbase64};
use std::path::{Path, PathBuf};
use tombolo_client::{Conflicts, Keyspace, Session};
use tombolo_files::Access;
use tombolo_text::{ReadError, SMALL_FILE_BYTES_MAX};

/// The session of a command.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct SessionOptions {
    /// Continue the session in FILE, and save it there; created if missing
    #[arg(long, value_name = "FILE")]
    pub session_file: Option<PathBuf>,
    /// Continue the session of this token (base64, from -o json)
    #[arg(long, value_name = "TOKEN", conflicts_with = "session_file")]
    pub token: Option<String>,
}

/// A session, and the file that it is saved to.
pub(crate) struct SavedSession {
    session: Option<Session>,
    file: Option<PathBuf>,
}

impl SessionOptions {
    /// Opens the session. Checks that its file is writable first, because the command may not be
    /// repeatable.
    pub(crate) fn open(&self) -> Result<SavedSession, Failure> {
        let session = self.read()?;
        if let Some(path) = &self.session_file {
            check_writable(path)?;
        }
        Ok(session)
    }

    /// Opens the session for a command that does not save it.
    pub(crate) fn read(&self) -> Result<SavedSession, Failure> {
        let token = match (&self.session_file, &self.token) {
            (Some(path), _) => match tombolo_text::read_text(path, SMALL_FILE_BYTES_MAX) {
                Ok(text) => Some(parse(&text, &path.display().to_string())?),
                Err(error) if error.is_not_found() => Some(Session::new()),
                Err(ReadError::Io(error)) => {
                    return Err(Failure::Other(format!("{}: {error}", path.display())));
                }
                Err(error) => return Err(Failure::Usage(format!("{}: {error}", path.display()))),
            },
            (None, Some(text)) => Some(parse(text, "--token")?),
            (None, None) => None,
        };
        Ok(SavedSession { session: token, file: self.session_file.clone() })
    }
}

fn parse(text: &str, place: &str) -> Result<Session, Failure> {
    let token = unbase64(text)
        .map_err(|error| Failure::Usage(format!("{place}: not a session token: {error}")))?;
    Ok(Session::from_token(token))
}

impl SavedSession {
    pub(crate) fn is_empty(&self) -> bool {
        self.session.as_ref().is_none_or(|session| session.token().is_empty())
    }

    pub(crate) fn apply_to(&self, keys: Keyspace) -> Keyspace {
        match &self.session {
            Some(session) => keys.with_session(session),
            None => keys,
        }
    }

    pub(crate) fn apply_to_conflicts(&self, conflicts: Conflicts) -> Conflicts {
        match &self.session {
            Some(session) => conflicts.with_session(session),
            None => conflicts,
        }
    }

    /// Writes the token back atomically.
    pub(crate) fn save(&self) -> Result<(), Failure> {
        let (Some(session), Some(path)) = (&self.session, &self.file) else { return Ok(()) };
        save_token(path, &session.token())
    }

    /// Saves the session after a write. `printed` is the outcome of printing the write's result.
    pub(crate) fn finish(
        &self,
        printed: Result<Exit, Failure>,
        io: &mut Io,
    ) -> Result<Exit, Failure> {
        match (printed, self.save()) {
            (printed, Ok(())) => printed,
            (Ok(_), Err(error)) => Err(Failure::SessionNotSaved(error.to_string())),
            (Err(failure), Err(error)) => {
                writeln!(io.err, "saving the session failed: {error}")?;
                Err(failure)
            }
        }
    }
}

/// Checks that [`save_token`] could replace the file.
pub(crate) fn check_writable(path: &Path) -> Result<(), Failure> {
    tombolo_files::check_replaceable(path)
        .map_err(|error| Failure::Other(format!("{} cannot be written: {error}", path.display())))
}

/// Replaces the file atomically and durably. After a crash, an older session would read older
/// data, and a partial one could not be read at all.
pub(crate) fn save_token(path: &Path, token: &[u8]) -> Result<(), Failure> {
    tombolo_files::replace(path, format!("{}\n", base64(token)).as_bytes(), Access::Default)
        .map_err(|error| Failure::Other(format!("{}: {error}", path.display())))
}
