//! Locates the installed servers that Corelane is compared with.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::servers::CORELANE;

/// The directory below the home directory into which `./test setup peers` links its programs.
const SETUP_DIR: &str = ".cache/corelane/peers/bin";

/// An installed copy of a program.
#[derive(Clone, Debug)]
pub(super) struct Found {
    pub(super) path: PathBuf,
    version: Option<String>,
}

impl Found {
    fn at(path: PathBuf) -> Self {
        Self { version: version(&path), path }
    }

    /// Returns `name`, followed by the version if that is known.
    pub(super) fn label(&self, name: &str) -> String {
        self.version.as_ref().map_or(name.into(), |version| format!("{name} {version}"))
    }

    /// Whether the program prints `feature` when it is run with `flag`.
    pub(super) fn has_feature(&self, flag: &str, feature: &str) -> bool {
        output_of(&self.path, flag).is_some_and(|output| output.contains(feature))
    }

    /// The parts of the version, for comparisons. Empty if it is unknown.
    pub(super) fn version_numbers(&self) -> Vec<u32> {
        let parts = self.version.iter().flat_map(|version| version.split('.'));
        parts.map_while(|part| part.parse().ok()).collect()
    }
}

/// The paths of the installed servers to benchmark, and a temporary directory with their
/// configuration files, which is removed on drop.
pub(crate) struct Installed {
    named: Vec<(String, PathBuf)>,
    /// The directories that are searched, in order.
    dirs: Vec<PathBuf>,
    /// Results of earlier searches, each of which runs all copies of a program.
    found: RefCell<HashMap<String, Option<Found>>>,
    configs: PathBuf,
}

impl Installed {
    /// Writes the configuration files. Programs are looked up in `named`, and else next to this
    /// executable, in `PATH` and in the directory of `./test setup peers`.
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
        Ok(Self { named, dirs: search_dirs(), found: RefCell::default(), configs })
    }

    /// Treats `program` as not installed.
    pub(crate) fn exclude(&mut self, program: &str) {
        self.found.get_mut().insert(program.into(), None);
    }

    pub(super) fn configs(&self) -> String {
        self.configs.display().to_string()
    }

    pub(crate) fn path(&self, program: &str) -> Option<PathBuf> {
        self.find(program).map(|found| found.path)
    }

    /// Returns the named copy of `program`, or else the newest one. Of Corelane it is the first
    /// one, so that an installed release never replaces the build under test.
    pub(super) fn find(&self, program: &str) -> Option<Found> {
        let mut found = self.found.borrow_mut();
        found.entry(program.into()).or_insert_with(|| self.search(program)).clone()
    }

    fn search(&self, program: &str) -> Option<Found> {
        if let Some((_, path)) = self.named.iter().find(|(name, _)| name == program) {
            return Some(Found::at(path.clone()));
        }
        let paths = self.dirs.iter().map(|dir| dir.join(program)).filter(|path| path.is_file());
        let mut copies = paths.filter(|path| !is_valkey_alias(path)).map(Found::at);
        if program == CORELANE {
            return copies.next();
        }
        copies.min_by_key(|copy| std::cmp::Reverse(copy.version_numbers()))
    }
}

fn search_dirs() -> Vec<PathBuf> {
    let beside = std::env::current_exe().ok().and_then(|exe| Some(exe.parent()?.to_owned()));
    let path = std::env::var_os("PATH").unwrap_or_default();
    // Debian installs servers in `sbin` directories, which are often not in `PATH`.
    let usual = ["/usr/sbin", "/usr/local/sbin"].map(PathBuf::from);
    let setup = std::env::home_dir().map(|home| home.join(SETUP_DIR));
    beside.into_iter().chain(std::env::split_paths(&path)).chain(usual).chain(setup).collect()
}

/// Whether `path` is the link `redis-server` that Valkey installs. It would pass as the newest Redis.
fn is_valkey_alias(path: &Path) -> bool {
    path.ends_with("redis-server")
        && path.canonicalize().is_ok_and(|it| it.ends_with("valkey-server"))
}

/// Runs `program` to get its version, such as `7.0.15`.
pub(crate) fn version(program: &Path) -> Option<String> {
    // nginx and HAProxy only support the short flag.
    ["--version", "-v"].iter().find_map(|flag| version_in(&output_of(program, flag)?))
}

/// Runs `program` with `flag`, and returns both its outputs if it succeeds.
fn output_of(program: &Path, flag: &str) -> Option<String> {
    let output = Command::new(program).arg(flag).stdin(Stdio::null()).output().ok()?;
    let printed = [output.stdout, output.stderr].concat();
    output.status.success().then(|| String::from_utf8_lossy(&printed).into_owned())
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
    fn the_newest_copy_of_a_peer_is_chosen() {
        let mut installed = Installed::new(Vec::new()).unwrap();
        installed.dirs = ["1.9.4", "1.31.1", "1.22.1"].map(|it| installed.configs.join(it)).into();
        // A script that this process wrote could be busy in a child that another test has forked.
        let install = r#"mkdir "$0" && cd "$0" && printf '#!/bin/sh\necho %s' "${0##*/}" > nginx &&
            chmod +x nginx && cp nginx corelane && cp nginx valkey-server && ln -s valkey-server redis-server"#;
        for dir in &installed.dirs {
            assert!(Command::new("sh").args(["-c", install]).arg(dir).status().unwrap().success());
        }
        let label = |program| installed.find(program).map(|found| found.label(program));
        assert_eq!(label("nginx").unwrap(), "nginx 1.31.1");
        assert_eq!(label("corelane").unwrap(), "corelane 1.9.4");
        assert_eq!(label("redis-server"), None);
        installed.exclude("nginx");
        assert_eq!(installed.path("nginx"), None);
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
