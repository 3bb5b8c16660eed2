//! The credentials that bind an ACME account to an account at the CA (RFC 8555 section 7.3.4).

use std::path::PathBuf;
use std::{fs, io};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use instant_acme::ExternalAccountKey;

/// The values of `--acme-eab-kid` and `--acme-eab-key-file`.
#[derive(Clone, Debug)]
pub struct ExternalAccount {
    /// The key identifier that the CA has assigned.
    pub key_id: String,
    /// The file with the MAC key. It is read for each registration, since some keys work only once.
    pub key_file: PathBuf,
}

/// Why the MAC key cannot be used. The message has no part of the file's contents.
#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    /// The file cannot be read.
    #[error("--acme-eab-key-file {}: {}", .0.display(), .1)]
    Unreadable(PathBuf, io::Error),
    /// The file is empty, or is not base64url.
    #[error("--acme-eab-key-file {}: expected a key in base64url", .0.display())]
    Malformed(PathBuf),
}

impl ExternalAccount {
    /// Reads the MAC key.
    ///
    /// # Errors
    /// See [`KeyFileError`].
    pub fn read_key(&self) -> Result<ExternalAccountKey, KeyFileError> {
        let path = &self.key_file;
        let text = fs::read(path).map_err(|error| KeyFileError::Unreadable(path.clone(), error))?;
        let key = decode(&text).ok_or_else(|| KeyFileError::Malformed(path.clone()))?;
        Ok(ExternalAccountKey::new(self.key_id.clone(), &key))
    }
}

fn decode(text: &[u8]) -> Option<Vec<u8>> {
    let text = std::str::from_utf8(text).ok()?.trim().trim_end_matches('=');
    URL_SAFE_NO_PAD.decode(text).ok().filter(|key| !key.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padding_and_a_final_newline_are_optional() {
        for text in ["-_8", "-_8=", "-_8\n", "-_8=\r\n"] {
            assert_eq!(decode(text.as_bytes()), Some(vec![0xfb, 0xff]), "{text}");
        }
        for text in ["", "\n", "==", "a key", "+/8="] {
            assert_eq!(decode(text.as_bytes()), None, "{text}");
        }
    }
}
