//! A disk whose syncs hang on request, without an error. Writes to the page cache go on.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use super::http_node::Folder;
use super::{Options, root, tools};

/// The disks of several nodes, which are told apart by a number.
pub struct HangingSync(Folder);

impl HangingSync {
    pub fn build() -> Self {
        let disks = Self(Folder::new());
        let mut cc = Command::new("cc");
        cc.args(["-shared", "-fPIC", "-Wall", "-Werror", "-o"]).arg(disks.library());
        tools::must(cc.arg(root().join("tests/support/hanging_sync.c")), Duration::from_secs(120));
        disks
    }

    fn library(&self) -> PathBuf {
        self.0.path("hanging_sync.so")
    }

    fn switch(&self, node: usize) -> PathBuf {
        self.0.path(&format!("hangs-{node}"))
    }

    /// Puts a node on the disk with the number `node`.
    pub fn options(&self, node: usize, mut options: Options) -> Options {
        let variables = [("LD_PRELOAD", self.library()), ("HANGING_SYNC", self.switch(node))];
        options.env.extend(variables.map(|(name, path)| (name.into(), path.display().to_string())));
        options
    }

    /// Blocks all further syncs of a node, until [`Self::heal`].
    pub fn hang(&self, node: usize) {
        std::fs::write(self.switch(node), "").expect("create the switch");
    }

    /// Whether a sync has been blocked since [`Self::hang`].
    pub fn has_blocked(&self, node: usize) -> bool {
        std::fs::metadata(self.switch(node)).is_ok_and(|switch| switch.len() > 0)
    }

    pub fn heal(&self, node: usize) {
        std::fs::remove_file(self.switch(node)).expect("remove the switch");
    }
}
