//! A node whose binary can be replaced, for upgrades.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::http_node::Folder;
use super::node::binary;
use super::{Options, tools};

/// A temporary install location of the binary under test, whose file a test can replace before an
/// upgrade.
pub struct Installation(Folder);

impl Installation {
    pub fn new() -> Self {
        let installation = Self(Folder::new());
        installation.install_binary();
        installation
    }

    pub fn program(&self) -> PathBuf {
        self.0.path("corelane")
    }

    /// Makes `options` start the node from this installation.
    pub fn options(&self, options: Options) -> Options {
        Options { program: Some(self.program()), ..options }
    }

    pub fn install_binary(&self) {
        self.install(&binary());
    }

    /// Installs another binary, such as an earlier release.
    pub fn install(&self, program: &Path) {
        let link = self.0.path("link");
        symlink(fs::canonicalize(program).expect("the binary"), &link).expect("a link");
        fs::rename(link, self.program()).expect("rename");
    }

    /// Installs a shell script, in which `$REAL` is the binary under test.
    pub fn install_script(&self, body: &str) {
        let real = fs::canonicalize(binary()).expect("the binary");
        let text = format!("#!/bin/sh\nREAL='{}'\n{body}\n", real.display());
        fs::remove_file(self.program()).expect("remove the link");
        // A file that this process writes may be open in a fork of another test ("Text file busy").
        let mut install = Command::new("install");
        install.arg(self.0.write("script", &text)).arg(self.program());
        tools::must(&mut install, Duration::from_secs(10));
    }
}

impl Default for Installation {
    fn default() -> Self {
        Self::new()
    }
}
