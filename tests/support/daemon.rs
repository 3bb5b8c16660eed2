//! A third-party server that runs for the duration of a test.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::eventually;

const START: Duration = Duration::from_secs(20);

/// A program that is killed on drop.
pub struct Daemon(Child);

impl Daemon {
    /// Starts `command` with its output in `log`, and waits until it listens on all `addresses`.
    #[track_caller]
    pub fn start(command: &mut Command, log: PathBuf, addresses: &[SocketAddr]) -> Self {
        let file = File::create(&log).expect("a log file");
        command.stdin(Stdio::null()).stdout(file.try_clone().expect("clone")).stderr(file);
        let child = command.spawn();
        let mut daemon = Self(
            child.unwrap_or_else(|error| panic!("{command:?}: {error} (./test setup installs it)")),
        );
        eventually("the program listens", START, || {
            let ended = daemon.0.try_wait().expect("wait");
            assert!(
                ended.is_none(),
                "{command:?}: {}",
                fs::read_to_string(&log).unwrap_or_default()
            );
            addresses.iter().all(|address| TcpStream::connect(address).is_ok())
        });
        daemon
    }

    /// Whether the program has exited.
    pub fn has_exited(&mut self) -> bool {
        self.0.try_wait().expect("wait").is_some()
    }

    /// The exit status, once the process has exited by itself.
    pub fn exit_code(&mut self) -> Option<i32> {
        self.0.try_wait().expect("wait")?.code()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
