//! The environment of a comparison: a temporary directory, helper processes and command templates.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use shards::time::Nanos;

use super::Program;
use super::process::{ServerProcess, cpu_time, free_port};

/// Counter that makes this process's directory names unique.
static NEXT: AtomicU32 = AtomicU32::new(0);

/// A temporary directory and the helper processes, both cleaned up on drop.
pub(crate) struct Setup {
    directory: PathBuf,
    /// Names and ports of the helper processes, such as a proxy's backend.
    ports: Vec<(String, u16)>,
    helpers: Vec<ServerProcess>,
}

impl Setup {
    pub(crate) fn new(helpers: &[Program], cores: &[usize]) -> Result<Self, String> {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("corelane-bench-{}-{number}", std::process::id());
        let directory = std::env::temp_dir().join(name);
        fs::create_dir_all(&directory)
            .map_err(|error| format!("{}: {error}", directory.display()))?;
        let mut setup = Self { directory, ports: Vec::new(), helpers: Vec::new() };
        for helper in helpers {
            let (running, port) = setup.start(helper, cores)?;
            setup.helpers.push(running);
            setup.name_port(&helper.name, port);
        }
        Ok(setup)
    }

    /// Makes `{name}` in commands and their files stand for `port`.
    pub(crate) fn name_port(&mut self, name: &str, port: u16) {
        self.ports.push((name.to_owned(), port));
    }

    /// Starts a program on a free port.
    pub(crate) fn start(
        &self,
        program: &Program,
        cores: &[usize],
    ) -> Result<(ServerProcess, u16), String> {
        let port = free_port()?;
        let command = self.fill_in(&program.command, port)?;
        let log = self.directory.join(format!("{}.log", program.name.replace('/', "_")));
        Ok((ServerProcess::start(&program.name, &command, port, cores, &log)?, port))
    }

    /// Writes a file into the temporary directory, where commands find it as `{dir}/NAME`.
    pub(crate) fn write(&self, name: &str, content: &str) -> Result<(), String> {
        let path = self.directory.join(name);
        fs::write(&path, content).map_err(|error| format!("{}: {error}", path.display()))
    }

    /// The CPU time that the helper processes, such as a proxy's backend, have used so far.
    pub(super) fn cpu_time(&self) -> Nanos {
        Nanos(self.helpers.iter().map(|helper| cpu_time(helper.pid()).0).sum())
    }

    /// Expands the placeholders of a command template: `{port}`, `{dir}` (the temporary directory),
    /// `{bench}` (this executable), `{NAME}` (the port of the helper process of that name), and
    /// `{file:PATH}` (the path of a copy of that file, with its placeholders expanded too).
    fn fill_in(&self, template: &str, port: u16) -> Result<String, String> {
        let mut text = self.replace(template, port)?;
        while let Some((before, rest)) = text.split_once("{file:") {
            let (path, after) = rest
                .split_once('}')
                .ok_or_else(|| format!("'{template}': expected }} after {{file:PATH"))?;
            let content = fs::read_to_string(path).map_err(|error| format!("{path}: {error}"))?;
            let name = Path::new(path).file_name().unwrap_or_default();
            let copy = self.directory.join(name);
            fs::write(&copy, self.replace(&content, port)?)
                .map_err(|error| format!("{}: {error}", copy.display()))?;
            text = format!("{before}{}{after}", copy.display());
        }
        Ok(text)
    }

    fn replace(&self, text: &str, port: u16) -> Result<String, String> {
        let bench = std::env::current_exe().map_err(|error| error.to_string())?;
        let mut text = text
            .replace("{port}", &port.to_string())
            .replace("{dir}", &self.directory.display().to_string())
            .replace("{bench}", &bench.display().to_string());
        for (name, port) in &self.ports {
            text = text.replace(&format!("{{{name}}}"), &port.to_string());
        }
        Ok(text)
    }
}

impl Drop for Setup {
    fn drop(&mut self) {
        self.helpers.clear();
        // Any leftovers are in the system's temporary directory.
        let _ = fs::remove_dir_all(&self.directory);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_and_their_files_are_filled_in() {
        let mut setup = Setup::new(&[], &[]).unwrap();
        setup.ports.push(("backend".into(), 99));
        let file = setup.directory.join("of.conf");
        fs::write(&file, "listen {port}; to {backend}; other { braces }").unwrap();
        let template = format!("x -p {{port}} -c {{file:{}}}", file.display());
        assert_eq!(setup.fill_in(&template, 7).unwrap(), format!("x -p 7 -c {}", file.display()));
        assert_eq!(fs::read_to_string(&file).unwrap(), "listen 7; to 99; other { braces }");
        assert!(setup.fill_in("{file:/no/such}", 7).is_err());
        let directory = setup.directory.clone();
        drop(setup);
        assert!(!directory.exists());
    }
}
