//! Writes to standard output, standard error and result files, so that a full disk neither causes a
//! panic nor destroys an earlier result.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;
use std::sync::OnceLock;

use crate::interrupt::StuckGuard;

static STDOUT_ERROR: OnceLock<io::Error> = OnceLock::new();

/// Like `print!`, but keeps an error for [`stdout_error`] instead of panicking.
macro_rules! out {
    ($($argument:tt)*) => { $crate::output::write_stdout(&format!($($argument)*)) };
}

/// Like `println!`, but keeps an error for [`stdout_error`] instead of panicking.
macro_rules! outln {
    ($($argument:tt)*) => { out!("{}\n", format_args!($($argument)*)) };
}

/// Like `eprintln!`, but ignores an error, which could not be reported.
macro_rules! errln {
    ($($argument:tt)*) => { $crate::output::write_stderr_line(format_args!($($argument)*)) };
}

pub(crate) fn write_stdout(text: &str) {
    let mut stdout = io::stdout().lock();
    if let Err(error) = stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        STDOUT_ERROR.get_or_init(|| error);
    }
}

pub(crate) fn write_stderr_line(line: std::fmt::Arguments<'_>) {
    let _ = writeln!(io::stderr(), "{line}");
}

/// The first error of a write to standard output.
pub(crate) fn stdout_error() -> Option<&'static io::Error> {
    STDOUT_ERROR.get()
}

/// Writes a result file. An existing file stays until the new one is complete, unless it cannot be
/// replaced: a link, a device, a mount point, or a file in a read-only directory.
pub(crate) fn write_file(path: &Path, content: impl AsRef<[u8]>) -> io::Result<()> {
    let existing = fs::symlink_metadata(path).ok();
    if existing.as_ref().is_some_and(|it| !it.is_file() || it.permissions().readonly()) {
        // A named pipe blocks until it has a reader.
        let _guard = StuckGuard::new();
        return fs::write(path, content);
    }
    let temporary = path.with_file_name(format!(".corelane-bench-{:x}", fastrand::u64(..)));
    let replaced = File::create_new(&temporary).and_then(|mut file| {
        existing.iter().try_for_each(|old| file.set_permissions(old.permissions()))?;
        file.write_all(content.as_ref())?;
        fs::rename(&temporary, path)
    });
    match replaced.inspect_err(|_| _ = fs::remove_file(&temporary)) {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::PermissionDenied
                    | ErrorKind::ReadOnlyFilesystem
                    | ErrorKind::ResourceBusy
            ) =>
        {
            fs::write(path, content)
        }
        result => result,
    }
}
