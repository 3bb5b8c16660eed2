//! What writers show to the admin port: a secret in the node's data directory, for its user alone.

use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The token's file in the data directory.
pub const TOKEN_FILE: &str = "admin.token";
/// What a token begins with, so that no other file is taken for one.
const PREFIX: &str = "corelane-admin-";

/// See the module's text.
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
    /// The one of a data directory; made of `random` if there is none.
    ///
    /// # Errors
    /// When it can neither be read nor written.
    pub fn open(directory: &Path, random: &str) -> io::Result<Self> {
        // Clients may be in another working directory.
        let path = directory.canonicalize()?.join(TOKEN_FILE);
        let mut options = std::fs::OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let mut file = options.open(&path)?;
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        let mut token = text.trim().to_owned();
        if !token.starts_with(PREFIX) {
            token = format!("{PREFIX}{random}");
            file.set_len(0)?;
            file.write_all(format!("{token}\n").as_bytes())?;
        }
        Ok(Self { file: path, token })
    }

    /// Where it is.
    #[must_use]
    pub fn file(&self) -> &Path {
        &self.file
    }

    /// The value of `Authorization`.
    pub(crate) fn header(&self) -> String {
        format!("Bearer {}", self.token)
    }

    /// Whether somebody may write who shows this.
    #[must_use]
    pub fn admits(&self, shown: &str) -> bool {
        // The time it takes says nothing of where they differ.
        let differ = self.token.bytes().zip(shown.bytes()).fold(0, |sum, (a, b)| sum | (a ^ b));
        self.token.len() == shown.len() && differ == 0
    }
}

/// The token in a file that a node has named. Reads nothing but what is one.
///
/// # Errors
/// In words.
pub fn read_token(file: &Path) -> Result<String, String> {
    let shown = file.display();
    if file.file_name().is_none_or(|name| name != TOKEN_FILE) {
        return Err(format!("{shown}: a token's file is named {TOKEN_FILE}"));
    }
    let text = std::fs::read_to_string(file).map_err(|error| {
        format!("{shown}: {error}: changes are made on the node's machine, by its user or root")
    })?;
    let token = text.trim();
    let token = token.starts_with(PREFIX).then(|| token.to_owned());
    token.ok_or_else(|| format!("{shown}: there is no token in it"))
}
