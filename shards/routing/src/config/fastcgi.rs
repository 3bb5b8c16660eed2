//! The settings of the FastCGI filter. They are stored unchanged in the compiled configuration (an
//! rkyv archive).

#![forbid(unsafe_code)]

use rkyv::{Archive, Deserialize, Serialize};

use super::extension_filters::FileAccess;
use super::template::Template;

/// The parameter that names the file to run.
pub const SCRIPT_FILENAME: &str = "SCRIPT_FILENAME";

/// The parameters that choose the code which PHP runs. They must not have a client's text.
pub const CODE_PARAMETERS: [&str; 4] =
    [SCRIPT_FILENAME, "PATH_TRANSLATED", "PHP_VALUE", "PHP_ADMIN_VALUE"];

/// Makes the backends of a rule speak FastCGI.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct FastCgi {
    /// The directory with the scripts, as the backend sees it.
    pub root: String,
    /// The prefix of the path that is no part of a script's file name. It is normalized and has no
    /// trailing slash.
    pub strip_prefix: String,
    /// The ending of scripts, after which `PATH_INFO` begins. If empty, the whole path is the script.
    pub split_path: String,
    /// The script for a path that ends with a slash. May be empty.
    pub index: String,
    /// Whether the script must be an existing regular file.
    pub checks_script: bool,
    /// Whether the backend gets the root with its symbolic links resolved. Needs `checks_script`.
    pub resolves_root: bool,
    /// The files that count beyond those below the root.
    pub access: FileAccess,
    /// Parameters that are added to the standard ones, or replace them.
    pub parameters: Vec<(String, Template)>,
}
