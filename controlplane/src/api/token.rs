//! The admin token: a secret in the node's data directory that only the node's user can read.

use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The token's file in the data directory.
pub const TOKEN_FILE: &str = "admin.token";
/// Token prefix, which keeps other files from being mistaken for a token.
const PREFIX: &str = "corelane-admin-";

/// The node's admin token and the path of its file.
#[derive(Clone)]
pub struct AdminToken {
    file: PathBuf,
    token: String,
}

impl std::fmt::Debug for AdminToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "AdminToken({})", self.file.display())
    }
}

impl AdminToken {
    /// Reads the token of a data directory, or creates one from `random` if it is missing or damaged.
    ///
    /// # Errors
    /// The token file cannot be read or written.
    pub fn open(directory: &Path, random: &str) -> io::Result<Self> {
        // Clients may be in another working directory.
        let path = directory.canonicalize()?.join(TOKEN_FILE);
        let mut options = std::fs::OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let mut file = options.open(&path)?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;

        let mut token = String::from_utf8_lossy(&bytes).trim().to_owned();
        let is_damaged = |c: char| c.is_control() || c == char::REPLACEMENT_CHARACTER;
        if !token.starts_with(PREFIX) || token.contains(is_damaged) {
            if !bytes.is_empty() {
                tracing::warn!(
                    "{} was damaged, and has a new token now; replace your copies of it",
                    path.display()
                );
            }
            token = format!("{PREFIX}{random}");
            file.set_len(0)?;
            file.write_all_at(format!("{token}\n").as_bytes(), 0)?;
        }
        Ok(Self { file: path, token })
    }

    /// Absolute path of the token file.
    #[must_use]
    pub fn file(&self) -> &Path {
        &self.file
    }

    /// The value of the `Authorization` header that presents this token.
    pub(crate) fn header(&self) -> String {
        format!("Bearer {}", self.token)
    }

    /// Whether the presented token matches.
    #[must_use]
    pub fn admits(&self, presented: &str) -> bool {
        // Constant-time comparison.
        let differ = self.token.bytes().zip(presented.bytes()).fold(0, |sum, (a, b)| sum | (a ^ b));
        self.token.len() == presented.len() && differ == 0
    }
}

/// Reads the token file that a node named. Checks the file name and prefix, so that a server cannot
/// make the client send an arbitrary file.
///
/// # Errors
/// The file is misnamed, unreadable, or holds no token.
pub fn read_token(file: &Path) -> Result<String, String> {
    let displayed = file.display();
    if file.file_name().is_none_or(|name| name != TOKEN_FILE) {
        return Err(format!("{displayed}: a token's file is named {TOKEN_FILE}"));
    }
    let text = std::fs::read_to_string(file).map_err(|error| {
        format!("{displayed}: {error}: changes are made on the node's machine, by its user or root")
    })?;
    let token = text.trim();
    let token = token.starts_with(PREFIX).then(|| token.to_owned());
    token.ok_or_else(|| format!("{displayed}: there is no token in it"))
}
