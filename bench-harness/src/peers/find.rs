//! Locates the installed servers that Corelane is compared with.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The paths of the installed servers to benchmark, and a temporary directory with their
/// configuration files, which is removed on drop.
pub(crate) struct Installed {
    named: Vec<(String, PathBuf)>,
    configs: PathBuf,
}

impl Installed {
    /// Writes the configuration files. Programs are looked up in `named`, then next to this
    /// executable, then in `PATH`.
    ///
    /// # Errors
    /// Fails if the configuration files cannot be written.
    pub(crate) fn new(named: Vec<(String, PathBuf)>) -> Result<Self, String> {
        let name = format!("corelane-peers-{}-{:08x}", std::process::id(), fastrand::u32(..));
        let configs = std::env::temp_dir().join(name);
        let failed = |error: std::io::Error| format!("{}: {error}", configs.display());
        fs::create_dir_all(&configs).map_err(failed)?;
        let files = super::configs::files(&configs);
        for (name, content) in files.map_err(|error| format!("test certificate: {error}"))? {
            fs::write(configs.join(name), content).map_err(failed)?;
        }
        Ok(Self { named, configs })
    }

    pub(super) fn configs(&self) -> String {
        self.configs.display().to_string()
    }

    pub(crate) fn path(&self, program: &str) -> Option<PathBuf> {
        if let Some((_, path)) = self.named.iter().find(|(name, _)| name == program) {
            return Some(path.clone());
        }
        let beside = std::env::current_exe().ok().and_then(|exe| Some(exe.parent()?.to_owned()));
        let path = std::env::var_os("PATH").unwrap_or_default();
        // Debian installs servers in `sbin` directories, which are often not in `PATH`.
        let usual = ["/usr/sbin", "/usr/local/sbin"].map(PathBuf::from);
        let places = beside.into_iter().chain(std::env::split_paths(&path)).chain(usual);
        places.map(|place| place.join(program)).find(|path| path.is_file())
    }
}

/// Runs `program` to get its version, such as `7.0.15`.
pub(crate) fn version(program: &Path) -> Option<String> {
    // nginx and HAProxy only support the short flag.
    ["--version", "-v"].iter().find_map(|flag| {
        let output = Command::new(program).arg(flag).stdin(Stdio::null()).output().ok()?;
        let printed = [output.stdout, output.stderr].concat();
        output.status.success().then(|| version_in(&String::from_utf8_lossy(&printed)))?
    })
}

/// Returns the first dotted number in `text`.
fn version_in(text: &str) -> Option<String> {
    let numbers = text.split(|c: char| !c.is_ascii_digit() && c != '.');
    numbers.map(|text| text.trim_matches('.')).find(|text| text.contains('.')).map(str::to_owned)
}

impl Drop for Installed {
    fn drop(&mut self) {
        // Best effort: the directory is under the system's temporary directory.
        let _ = fs::remove_dir_all(&self.configs);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_programs_by_name_or_explicit_path() {
        let named = vec![("valkey-server".to_owned(), PathBuf::from("/opt/valkey"))];
        let installed = Installed::new(named).unwrap();
        assert_eq!(installed.path("valkey-server"), Some("/opt/valkey".into()));
        assert!(installed.path("sh").is_some());
        assert_eq!(installed.path("no-such-program"), None);
        let configs = installed.configs.clone();
        assert!(configs.join("nginx.conf").exists());
        drop(installed);
        assert!(!configs.exists());
    }
    #[test]
    fn versions() {
        for (printed, version) in [
            ("Redis server v=7.0.15 sha=00000000:0 malloc=jemalloc-5.3.0", Some("7.0.15")),
            ("nginx version: nginx/1.22.1", Some("1.22.1")),
            ("HAProxy version 2.6.12-1+deb12u2 2023/12/16", Some("2.6.12")),
            (
                "envoy  version: 7b8baff1758f0a584dcc3cb657b5032000bcb3d7/1.31.0/Clean",
                Some("1.31.0"),
            ),
            ("unknown option.", None),
        ] {
            assert_eq!(version_in(printed).as_deref(), version, "{printed}");
        }
    }
}
