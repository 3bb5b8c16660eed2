//! The file in `CORELANE_OUTPUT`, through which a command passes values to dependent jobs.
//!
//! It lives in shared memory if possible, since a command may write the value of a Secret to it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use documents::schedule::CommandSpec;
use rustix::fs::{Mode, OFlags};

use super::mask::Masker;
use super::workspaces::create_directory;
use crate::protocol::{MAX_LISTS_BYTES, MAX_OUTPUTS_BYTES};
use crate::secrets::SecretFile;

/// The environment variable with the path of the file to which a command writes its output values.
pub(super) const VARIABLE: &str = "CORELANE_OUTPUT";
/// The environment variable with the path of the file that holds the output values of the job's
/// dependencies.
pub(crate) const INPUTS_VARIABLE: &str = "CORELANE_INPUTS";
/// The file name of a step's output file.
pub(super) const FILE_NAME: &str = "output";
const SHARED_MEMORY: &str = "/dev/shm";
const PREFIX: &str = "corelane-step-";

#[derive(Debug, thiserror::Error)]
pub(super) enum OutputsError {
    #[error("the file in {VARIABLE}: {0}")]
    Io(#[from] io::Error),
    #[error("the file in {VARIABLE} has more than {MAX_OUTPUTS_BYTES} bytes")]
    TooLarge,
    #[error("the file in {VARIABLE} is not a regular file")]
    NotRegular,
    #[error("the lists in {VARIABLE} have more than {MAX_LISTS_BYTES} bytes (withItemsFrom)")]
    ListsTooLarge,
    #[error("the file in {VARIABLE} is not text in UTF-8")]
    NotText,
    #[error(
        "line {0} of the file in {VARIABLE}: expected KEY=VALUE, with letters, digits and _ in the key"
    )]
    InvalidLine(usize),
}

/// The parsed contents of an attempt's `CORELANE_OUTPUT` file.
#[derive(Debug, Default)]
pub(super) struct StepOutputs {
    /// The values by key, with Secrets masked.
    pub(super) values: BTreeMap<String, String>,
    /// The keys of the output values in which the value of a Secret was redacted.
    pub(super) masked: BTreeSet<String>,
}

/// An attempt's `CORELANE_OUTPUT` file, created empty in a private directory. Dropping this removes
/// both.
pub(super) struct OutputsFile {
    directory: PathBuf,
    /// The parent directory of the output file: `directory`, or a subdirectory that a container
    /// mounts.
    parent: PathBuf,
}

impl OutputsFile {
    /// Creates the `CORELANE_OUTPUT` file of the attempt whose processes are marked with the ID
    /// `mark`. Uses the directory `fallback` if shared memory is unavailable.
    pub(super) fn create(
        fallback: &Path,
        mark: &str,
        spec: &CommandSpec,
    ) -> Result<Self, OutputsError> {
        let name = format!("{PREFIX}{mark}-{:x}", net::runtime::random());
        let create_in = |parent: &Path| {
            let directory = std::path::absolute(parent.join(&name))?;
            DirBuilder::new().mode(0o700).create(&directory)?;
            let mut file = Self { parent: directory.clone(), directory };
            // A container may run as any user, and may replace the file.
            if spec.image.is_some() {
                file.parent.push("mount");
                fs::create_dir(&file.parent)?;
                fs::set_permissions(&file.parent, Permissions::from_mode(0o777))?;
            }
            File::create_new(file.path())?.set_permissions(Permissions::from_mode(0o666))?;
            io::Result::Ok(file)
        };
        Ok(create_in(Path::new(SHARED_MEMORY)).or_else(|_| create_in(fallback))?)
    }

    pub(super) fn path(&self) -> PathBuf {
        self.parent.join(FILE_NAME)
    }

    /// The parent directory of the output file.
    pub(super) fn parent(&self) -> &Path {
        &self.parent
    }

    /// The path, hidden from the container, at which the engine stores the container's process ID.
    pub(super) fn pid_file(&self) -> PathBuf {
        self.directory.join("container.pid")
    }

    /// The path, hidden from the container, of its environment variables.
    pub(super) fn env_file(&self) -> PathBuf {
        self.directory.join("container.env")
    }

    /// Makes `user` the owner of the output file's directory, so that a command that runs as that
    /// user can write the file.
    pub(super) fn give_to(&self, user: u32) -> Result<(), OutputsError> {
        Ok(chown(&self.directory, Some(user), None)?)
    }

    /// Writes the file for `CORELANE_INPUTS` beside the output file, and returns its path.
    pub(super) fn write_inputs(&self, json: &str) -> io::Result<PathBuf> {
        let path = self.directory.join("inputs.json");
        write_readable(&path, json.as_bytes()).map(|()| path)
    }

    /// Writes the Secret files of a volume into a new directory, and returns its path.
    pub(super) fn write_secrets<'a>(
        &self,
        volume: usize,
        mut files: impl Iterator<Item = &'a SecretFile>,
    ) -> io::Result<PathBuf> {
        let directory = self.directory.join(format!("volume-{volume}"));
        create_directory(&directory, 0o755)?;
        files.try_for_each(|file| write_readable(&directory.join(&file.name), &file.data))?;
        Ok(directory)
    }

    /// Reads and parses the step's output file. A command may have replaced the file, so links are
    /// not followed and devices are not opened.
    pub(super) fn read(
        &self,
        masker: &Masker,
        lists: &[String],
    ) -> Result<StepOutputs, OutputsError> {
        if fs::symlink_metadata(self.path()).is_ok_and(|it| !it.is_file()) {
            return Err(OutputsError::NotRegular);
        }
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = match rustix::fs::open(self.path(), flags, Mode::empty()) {
            Err(rustix::io::Errno::NOENT) => return Ok(StepOutputs::default()),
            file => File::from(file.map_err(io::Error::from)?),
        };
        let mut bytes = Vec::new();
        let max_bytes = MAX_OUTPUTS_BYTES + if lists.is_empty() { 0 } else { MAX_LISTS_BYTES };
        file.take(max_bytes as u64 + 1).read_to_end(&mut bytes)?;
        parse(&bytes, masker, lists)
    }
}

impl Drop for OutputsFile {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// Removes the leftover `CORELANE_OUTPUT` directories of all attempts whose process marker begins
/// with `mark`.
pub(super) fn remove_left_over(fallback: Option<&Path>, mark: &str) {
    let prefix = format!("{PREFIX}{mark}");
    for parent in fallback.into_iter().chain([Path::new(SHARED_MEMORY)]) {
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(&prefix) {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
    }
}

/// Whether the values that a worker reports obey the limits of an output file.
pub(crate) fn are_valid(outputs: &BTreeMap<String, String>) -> bool {
    outputs.iter().all(|(key, value)| is_key(key) && !value.contains('\0'))
        && outputs.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>()
            <= MAX_OUTPUTS_BYTES + MAX_LISTS_BYTES
}

fn is_key(key: &str) -> bool {
    key.starts_with(|c: char| !c.is_ascii_digit())
        && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Creates a file that every user of a container can read. Its directory keeps other users out.
fn write_readable(path: &Path, data: &[u8]) -> io::Result<()> {
    let mut file = File::create_new(path)?;
    file.write_all(data)?;
    file.set_permissions(Permissions::from_mode(0o444))
}

/// Parses a step's `CORELANE_OUTPUT` file. The values of the keys in `lists`, which later steps fan
/// out over, have a separate size limit.
fn parse(bytes: &[u8], masker: &Masker, lists: &[String]) -> Result<StepOutputs, OutputsError> {
    let is_list = |line: &&[u8]| {
        lists
            .iter()
            .any(|key| line.strip_prefix(key.as_bytes()).is_some_and(|it| it.starts_with(b"=")))
    };
    let list_bytes: usize =
        bytes.split_inclusive(|byte| *byte == b'\n').filter(is_list).map(<[u8]>::len).sum();
    if list_bytes > MAX_LISTS_BYTES {
        return Err(OutputsError::ListsTooLarge);
    }
    if bytes.len() - list_bytes > MAX_OUTPUTS_BYTES {
        return Err(OutputsError::TooLarge);
    }
    let text = std::str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    let text = text.ok_or(OutputsError::NotText)?.trim_start_matches('\u{feff}');
    let mut outputs = StepOutputs::default();
    for (line, number) in text.lines().zip(1..).filter(|(line, _)| !line.trim().is_empty()) {
        let (key, value) = line.split_once('=').ok_or(OutputsError::InvalidLine(number))?;
        let masked = masker.mask(value);
        // A Secret that spans the `=`, such as padded base64, must not become a key.
        if !is_key(key) || masker.mask(line) != format!("{}={masked}", masker.mask(key)) {
            return Err(OutputsError::InvalidLine(number));
        }
        _ = match masked == value {
            true => outputs.masked.remove(key),
            false => outputs.masked.insert(key.into()),
        };
        outputs.values.insert(key.into(), masked);
    }
    Ok(outputs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_regular_file_can_replace_the_file() {
        let spec = CommandSpec { image: Some("report:1".into()), ..CommandSpec::default() };
        let file = OutputsFile::create(&std::env::temp_dir(), "test", &spec).unwrap();
        let (other, masker) = (file.parent().join("other"), Masker::new(std::iter::empty()));
        fs::write(&other, "ROWS=7").unwrap();
        fs::remove_file(file.path()).unwrap();
        std::os::unix::fs::symlink(&other, file.path()).unwrap();
        assert!(matches!(file.read(&masker, &[]), Err(OutputsError::NotRegular)));
        fs::rename(other, file.path()).unwrap();
        assert_eq!(file.read(&masker, &[]).unwrap().values["ROWS"], "7");
    }

    #[test]
    #[ignore = "ci: slow"]
    fn lines_become_masked_values() {
        let parse = |text: &str| {
            parse(
                text.as_bytes(),
                &Masker::new(["hunter2", "ROWS", "c2VjcmV0=="].into_iter()),
                &["LIST".into()],
            )
        };
        let outputs = parse("\u{feff}ROWS=1\r\n\nurl=a?b=hunter2\nROWS=2\nEMPTY=").unwrap();
        let expected = [("EMPTY", ""), ("ROWS", "2"), ("url", "a?b=***")];
        assert_eq!(outputs.masked, ["url".into()].into());
        assert_eq!(outputs.values, expected.map(|(key, value)| (key.into(), value.into())).into());
        assert!(are_valid(&outputs.values));
        for text in ["A=1\nB", "A=1\n=2", "A=1\n1A=2", "A=1\nA B=2", "A=1\nc2VjcmV0=="] {
            assert!(matches!(parse(text), Err(OutputsError::InvalidLine(2))), "{text}");
        }
        assert!(matches!(parse("A=\0"), Err(OutputsError::NotText)));
        assert!(matches!(parse(&"A=1\n".repeat(2_000)), Err(OutputsError::TooLarge)));
        let list = |bytes| parse(&format!("A=1\nLIST={}", "x".repeat(bytes)));
        assert!(list(MAX_LISTS_BYTES - 5).is_ok_and(|outputs| are_valid(&outputs.values)));
        assert!(matches!(list(MAX_LISTS_BYTES), Err(OutputsError::ListsTooLarge)));
    }
}
