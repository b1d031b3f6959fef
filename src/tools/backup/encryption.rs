//! Encrypts the parts of a backup to public keys, in the format of age (<https://age-encryption.org>).
//!
//! The machine that creates backups needs no secret, and cannot read what it has written. Only the parts
//! are encrypted: the other objects have no keys or values, and show to whom a backup is encrypted.
//!
//! Not here: proof of who has written a backup. Everyone has the public keys.

use std::{
    fmt,
    io::{Read as _, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use age::{Decryptor, Encryptor, IdentityFile, Recipient, pq};
use serde::{Deserialize, Serialize};
use tombolo_text::{SMALL_FILE_BYTES_MAX, printable};

use crate::BackupError;

/// Public keys are shown up to this length. Those that withstand quantum computers have 2,000 characters.
const SHOWN_CHARS_MAX: usize = 70;

/// The public keys to which a backup is encrypted. None if it is not.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recipients(Vec<String>);

impl Recipients {
    /// # Errors
    /// If a key is invalid, or if the keys cannot be used together.
    pub fn new(keys: Vec<String>) -> Result<Self, BackupError> {
        // `$(cat FILE)` keeps a byte order mark and a carriage return.
        let mut keys: Vec<String> = keys.iter().map(|key| trim(key).to_owned()).collect();
        // The order has no meaning.
        keys.sort_unstable();
        keys.dedup();
        let recipients = Self(keys);
        if !recipients.is_empty() {
            recipients.encryptor()?;
        }
        Ok(recipients)
    }

    /// Returns the public keys in a file, which has one per line, and comments after `#`.
    ///
    /// # Errors
    /// If the file cannot be read, has something else, or has no key.
    pub fn read_keys(file: &Path) -> Result<Vec<String>, BackupError> {
        let expected = "a public key, as `age-keygen -y` prints it";
        read_key_file(file, expected, |line| parse(line).is_ok())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn encryptor(&self) -> Result<Encryptor, BackupError> {
        let keys: Vec<_> = self.0.iter().map(|key| parse(key)).collect::<Result<_, _>>()?;
        let encryptor = Encryptor::with_recipients(keys.iter().map(|key| &**key));
        encryptor.map_err(|_| BackupError::MixedRecipients)
    }

    /// Encrypts a part, if there are keys.
    pub(crate) fn encrypt(&self, object: &str, data: Vec<u8>) -> Result<Vec<u8>, BackupError> {
        if self.is_empty() {
            return Ok(data);
        }
        let encryptor = self.encryptor()?;
        let write = || {
            let room = Vec::with_capacity(data.len() + data.len() / 1024 + 4096);
            let mut writer = encryptor.wrap_output(room)?;
            writer.write_all(&data)?;
            writer.finish()
        };
        write().map_err(|error: std::io::Error| BackupError::Damaged {
            object: object.to_owned(),
            problem: format!("cannot be encrypted: {error}"),
        })
    }
}

impl fmt::Display for Recipients {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys: Vec<String> = self.0.iter().map(|key| shown(key)).collect();
        out.write_str(&keys.join(", "))
    }
}

fn shown(key: &str) -> String {
    if key.to_uppercase().contains("AGE-SECRET-KEY") {
        return "(a private key)".to_owned();
    }
    match key.char_indices().nth(SHOWN_CHARS_MAX) {
        Some((end, _)) => format!("{}…", printable(&key[..end])),
        None => printable(key).into_owned(),
    }
}

fn trim(key: &str) -> &str {
    key.trim_start_matches('\u{feff}').trim()
}

/// Returns the lines with keys. The errors show no line, because it may be secret.
fn read_key_file(
    file: &Path,
    expected: &str,
    is_key: impl Fn(&str) -> bool,
) -> Result<Vec<String>, BackupError> {
    let invalid = |problem: String| BackupError::KeyFile { file: file.into(), problem };
    let text = tombolo_text::read_text(file, SMALL_FILE_BYTES_MAX);
    let text = text.map_err(|error| invalid(error.to_string()))?;
    let mut keys = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        // Files that were concatenated have several byte order marks.
        let line = trim(line);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if !is_key(line) {
            return Err(invalid(format!("line {number} is not {expected}")));
        }
        keys.push(line.to_owned());
    }
    if keys.is_empty() {
        return Err(invalid(format!("no line has {expected}")));
    }
    Ok(keys)
}

fn parse(key: &str) -> Result<Box<dyn Recipient>, BackupError> {
    if let Ok(key) = key.parse::<pq::Recipient>() {
        return Ok(Box::new(key));
    }
    #[allow(deprecated, reason = "most keys do not withstand quantum computers yet")]
    let key = key.parse::<age::x25519::Recipient>().map_err(|_| key);
    match key {
        Ok(key) => Ok(Box::new(key)),
        Err(key) => Err(BackupError::Recipient(shown(key))),
    }
}

/// The private keys of a file, as `age-keygen` writes it.
#[derive(Clone)]
pub struct Identities {
    file: PathBuf,
    keys: Arc<[Box<dyn age::Identity + Send + Sync>]>,
    recipients: Vec<String>,
}

impl fmt::Debug for Identities {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Identities").field("file", &self.file).finish_non_exhaustive()
    }
}

impl Identities {
    /// # Errors
    /// If the file cannot be read, or has something else than private keys.
    pub fn read(file: &Path) -> Result<Self, BackupError> {
        let invalid = |problem: String| BackupError::KeyFile { file: file.into(), problem };
        let parse = |text: &str| IdentityFile::from_buffer(text.as_bytes());
        let expected = "a private key, as `age-keygen` writes it";
        let lines = read_key_file(file, expected, |line| parse(line).is_ok())?;
        let keys = parse(&lines.join("\n")).map_err(|error| invalid(error.to_string()))?;
        let mut recipients = Vec::new();
        keys.write_recipients_file(&mut recipients).map_err(|error| invalid(error.to_string()))?;
        let recipients = String::from_utf8_lossy(&recipients).lines().map(str::to_owned).collect();
        let keys = keys.into_identities().map_err(|error| invalid(error.to_string()))?;
        Ok(Self { file: file.to_owned(), keys: keys.into(), recipients })
    }

    /// A pair of keys that exists only in memory, for a temporary backup.
    #[allow(deprecated, reason = "the backup is deleted when the command ends")]
    pub fn ephemeral() -> (Self, Recipients) {
        let key = age::x25519::Identity::generate();
        let recipients = vec![key.to_public().to_string()];
        let keys: Vec<Box<dyn age::Identity + Send + Sync>> = vec![Box::new(key)];
        (
            Self { file: PathBuf::new(), keys: keys.into(), recipients: recipients.clone() },
            Recipients(recipients),
        )
    }

    /// Checks that a backup can be decrypted, before anything is read or changed.
    pub(crate) fn check(
        identities: Option<&Self>,
        name: &str,
        recipients: &Recipients,
    ) -> Result<(), BackupError> {
        if recipients.is_empty() {
            return Ok(());
        }
        let (name, recipients) = (name.to_owned(), recipients.clone());
        match identities {
            None => Err(BackupError::Encrypted { name, recipients }),
            Some(it) if it.recipients.iter().any(|key| recipients.0.contains(key)) => Ok(()),
            Some(it) => Err(BackupError::WrongKey { name, recipients, file: it.file.clone() }),
        }
    }

    pub(crate) fn decrypt(&self, object: &str, encrypted: &[u8]) -> Result<Vec<u8>, BackupError> {
        let failed = |problem: String| BackupError::Damaged {
            object: object.to_owned(),
            problem: format!("cannot be decrypted: {problem}"),
        };
        let keys = self.keys.iter().map(|key| &**key as &dyn age::Identity);
        let decryptor = Decryptor::new_buffered(encrypted).map_err(|it| failed(it.to_string()))?;
        let mut reader = decryptor.decrypt(keys).map_err(|error| failed(error.to_string()))?;
        let mut data = Vec::with_capacity(encrypted.len());
        reader.read_to_end(&mut data).map_err(|error| failed(error.to_string()))?;
        Ok(data)
    }
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret as _;

    use super::*;

    /// A file with a new private key, and its public key.
    fn key(classic: bool) -> (tempfile::NamedTempFile, String) {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (private, public) = if classic {
            #[allow(deprecated, reason = "most keys are of this kind")]
            let key = age::x25519::Identity::generate();
            (key.to_string(), key.to_public().to_string())
        } else {
            let key = pq::Identity::generate();
            (key.to_string(), key.to_public().to_string())
        };
        let text = format!("# public key: {public}\n{}\n", private.expose_secret());
        std::fs::write(file.path(), text).unwrap();
        (file, public)
    }

    #[test]
    fn each_recipient_and_no_one_else_can_decrypt_a_part() {
        for classic in [true, false] {
            let [(first, one), (second, two), (other, _)] = [(); 3].map(|()| key(classic));
            let recipients = Recipients::new(vec![one.clone(), two, one]).unwrap();
            let encrypted = recipients.encrypt("part", b"secret".to_vec()).unwrap();
            assert!(!encrypted.windows(6).any(|it| it == b"secret"));
            for file in [first, second] {
                let keys = Identities::read(file.path()).unwrap();
                Identities::check(Some(&keys), "b", &recipients).unwrap();
                assert_eq!(keys.decrypt("part", &encrypted).unwrap(), b"secret");
            }
            let keys = Identities::read(other.path()).unwrap();
            assert!(keys.decrypt("part", &encrypted).is_err());
            let wrong = Identities::check(Some(&keys), "b", &recipients).unwrap_err();
            let shown = recipients.to_string();
            assert!(wrong.to_string().contains(&shown), "{wrong}");
            let missing = Identities::check(None, "b", &recipients).unwrap_err();
            assert!(missing.to_string().contains(&shown), "{missing}");
        }
    }

    #[test]
    fn invalid_keys_are_refused_by_name() {
        let refusal = |keys: &[&str]| {
            let keys = keys.iter().map(|&key| key.to_owned()).collect();
            Recipients::new(keys).unwrap_err().to_string()
        };
        assert!(refusal(&["ssh-rsa AAAA"]).contains("`ssh-rsa AAAA`"));
        let ((private, classic), (_, new)) = (key(true), key(false));
        assert!(refusal(&[&classic, &new]).contains("--encrypt-to"));
        let text = std::fs::read_to_string(private.path()).unwrap();
        let secret = text.lines().last().unwrap();
        assert!(refusal(&[secret]).contains("`(a private key)`"));
        let empty = tempfile::NamedTempFile::new().unwrap();
        assert!(Identities::read(empty.path()).unwrap_err().to_string().contains("age-keygen"));
        std::fs::write(empty.path(), format!("x{secret}")).unwrap();
        let invalid = Identities::read(empty.path()).unwrap_err().to_string();
        assert!(invalid.contains("age-keygen") && !invalid.contains(secret));
    }

    #[test]
    fn public_keys_are_taken_as_a_shell_passes_them() {
        let (_, public) = key(true);
        let typed = Recipients::new(vec![format!("\u{feff}{public}\r")]).unwrap();
        assert_eq!(typed, Recipients::new(vec![public]).unwrap());
        let refusal = Recipients::new(vec!["# key\nAGE-SECRET-KEY-1GQ".to_owned()]).unwrap_err();
        assert!(!refusal.to_string().contains("1GQ"), "{refusal}");
    }
}
