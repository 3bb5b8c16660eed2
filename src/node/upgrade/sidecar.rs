//! The upgrade of a sidecar, over the same channel as that of a node. `crate::sidecar::upgrade` says
//! what is handed over.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use dataplane::limits::LimitService;
use rustix::process::Pid;
use sd_notify::NotifyState;

use super::channel::{Channel, Message, Offer, Purpose, SharedSocket};
use super::inheritance::{channel_to_parent, failure};
use super::requests::{Client, Event, Requester, Requests};
use super::successor::{Launch, MemoryFiles, memory_file};
use super::{StartError, UpgradeError, program, service_manager};

/// The label of the memfd with the state of the agent.
const STATE: &str = "sidecar state";
/// The label of the memfd with the usage of quotas that no node knows yet.
const UNREPORTED: &str = "unreported usage";

/// Why the upgrade of a sidecar has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SidecarError {
    #[error("a sidecar takes no new flags in an upgrade; restart it instead")]
    Flags,
    #[error("the sidecar has not received its configuration yet; restart it instead")]
    NotConfigured,
    #[error("the sidecar is shutting down")]
    ShuttingDown,
    #[error("{} cannot start, and the sidecar runs unchanged: {cause}", program.display())]
    Rejected { program: PathBuf, cause: StartError },
    #[error(
        "neither binary starts. The sidecar serves on, but saves no quotas until it is restarted. \
         The new one: {new}. The previous one: {previous}"
    )]
    NoSuccessor { new: StartError, previous: StartError },
    #[error("the sidecar was not upgraded: {0}")]
    Io(#[from] io::Error),
}

/// What the old process of a sidecar passes on.
pub(crate) struct Handover {
    /// The installed binary.
    pub(crate) program: PathBuf,
    pub(crate) sockets: Vec<SharedSocket>,
    /// The encoded state of the agent.
    pub(crate) state: Vec<u8>,
    pub(crate) limits: Arc<LimitService>,
    /// Set once the sidecar is to stop, which aborts the upgrade.
    pub(crate) is_interrupted: Arc<AtomicBool>,
}

/// A request to upgrade a sidecar. Further ones are refused until it has its response.
pub(crate) struct UpgradeRequest {
    client: Client,
    requester: Requester,
}

/// The process that has taken a sidecar over.
pub(crate) struct NewProcess {
    pub(crate) pid: u32,
    /// The memfd from which the process reads the unreported usage of quotas.
    pub(crate) unreported: Arc<File>,
    /// Why the new binary has failed, if the process runs the previous one.
    rollback_cause: Option<StartError>,
}

impl Handover {
    /// Checks the installed binary, starts it, and waits until it accepts connections.
    pub(crate) fn run(&self) -> Result<NewProcess, UpgradeError> {
        if std::process::id() == 1 {
            return Err(UpgradeError::InitProcess);
        }

        let unreported = Arc::new(memory_file("unreported").map_err(SidecarError::Io)?);
        let sockets = self.descriptors(&unreported).map_err(SidecarError::Io)?;
        let quotas = Arc::new(memory_file("quotas").map_err(SidecarError::Io)?);
        let files = MemoryFiles { quotas: Some(quotas.clone()), ..MemoryFiles::default() };
        let launch = |purpose| {
            let offer = self.offer(purpose);
            let launch = Launch {
                offer,
                sockets: &sockets,
                files: &files,
                is_interrupted: &|| self.is_interrupted.load(Ordering::Relaxed),
            };
            launch.run(None).map(|successor| successor.pid)
        };

        launch(Purpose::Check)
            .map_err(|cause| SidecarError::Rejected { program: self.program.clone(), cause })?;

        // From here on, this process cannot take the quota file back.
        self.limits.detach(quotas);
        let process = match launch(Purpose::Upgrade) {
            Ok(pid) => NewProcess { pid, unreported, rollback_cause: None },
            Err(StartError::Interrupted) => return Err(SidecarError::ShuttingDown.into()),
            Err(new) => match launch(Purpose::Rollback) {
                Ok(pid) => NewProcess { pid, unreported, rollback_cause: Some(new) },
                Err(previous) => return Err(SidecarError::NoSuccessor { new, previous }.into()),
            },
        };

        if let Err(error) = sd_notify::notify(&[NotifyState::MainPid(process.pid)]) {
            tracing::warn!(%error, "cannot tell the service manager about the new process");
        }
        if let Some(pid) = Pid::from_raw(process.pid as i32) {
            service_manager::exit_if_successor_fails(pid);
        }
        Ok(process)
    }

    fn descriptors(&self, unreported: &File) -> io::Result<Vec<SharedSocket>> {
        let mut state = memory_file("state")?;
        io::Write::write_all(&mut state, &self.state)?;

        let state = SharedSocket { label: STATE.into(), fd: Arc::new(state.into()) };
        let unreported =
            SharedSocket { label: UNREPORTED.into(), fd: Arc::new(unreported.try_clone()?.into()) };
        Ok(self.sockets.iter().cloned().chain([state, unreported]).collect())
    }

    fn offer(&self, purpose: Purpose) -> Offer {
        let arguments = if purpose == Purpose::Check { check_arguments() } else { None };

        Offer {
            purpose,
            program: self.program.clone(),
            has_journal: false,
            seed: 0,
            has_mesh: true,
            settings: Default::default(),
            replaced_settings: Default::default(),
            failing_endpoints: None,
            journal_end: None,
            arguments,
        }
    }
}

/// The arguments of the dry run; `None` if one is not UTF-8. Without the added flag, a binary that
/// knows no upgrades of sidecars would start a second sidecar.
fn check_arguments() -> Option<Vec<String>> {
    let own = std::env::args_os().skip(1).map(|argument| argument.into_string().ok());
    own.chain([Some("--upgrade-check".to_owned())]).collect()
}

impl NewProcess {
    /// The outcome for the requester of the upgrade to `program`.
    pub(crate) fn outcome(self, program: &Path) -> Result<u32, UpgradeError> {
        match self.rollback_cause {
            Some(cause) => {
                Err(UpgradeError::RolledBack { program: program.into(), pid: self.pid, cause })
            }
            None => Ok(self.pid),
        }
    }
}

impl Requests {
    /// Takes the request that waits, if there is a valid one.
    pub(crate) fn next_for_sidecar(&self) -> Option<UpgradeRequest> {
        let Ok(Event::Upgrade(client)) = self.events.try_recv() else { return None };
        let request = UpgradeRequest { client, requester: self.requester.clone() };

        if request.client.settings.flags.is_some() {
            request.respond(&Err(SidecarError::Flags.into()));
            return None;
        }
        Some(request)
    }
}

impl UpgradeRequest {
    /// The request's `--keep-streams`, in seconds.
    pub(crate) fn keep_streams(&self) -> Option<u32> {
        self.client.settings.keep_streams_seconds
    }

    /// Logs the outcome, and reports it to the requester.
    pub(crate) fn respond(self, outcome: &Result<u32, UpgradeError>) {
        match outcome {
            Ok(pid) => tracing::info!("upgrade: process {pid} serves, and this one drains"),
            Err(error) => tracing::error!("upgrade: {error}"),
        }

        self.requester.is_busy.store(false, Ordering::Release);
        self.client.respond(outcome);
    }
}

/// The old process, as the new process of a sidecar's upgrade sees it.
pub(crate) struct Predecessor {
    channel: Channel,
    offer: Offer,
    pub(crate) sockets: Vec<SharedSocket>,
    pub(crate) quotas: Option<Arc<File>>,
    /// The memfd to which the old process appends the unreported usage of quotas.
    pub(crate) unreported: Option<File>,
    /// The encoded state of the agent.
    pub(crate) state: Vec<u8>,
}

impl Predecessor {
    /// Receives the sockets and the state, if an upgrade has started this process.
    pub(crate) fn receive() -> io::Result<Option<Self>> {
        let Some(channel) = channel_to_parent() else { return Ok(None) };
        let mut sockets = Vec::new();
        let mut quotas = None;
        let mut unreported = None;
        let mut state = Vec::new();

        let offer = loop {
            match channel.receive()? {
                (Message::Listener { label }, Some(fd)) if label == STATE => state = read_all(fd)?,
                (Message::Listener { label }, Some(fd)) if label == UNREPORTED => {
                    unreported = Some(fd.into());
                }
                (Message::Listener { label }, Some(fd)) => {
                    sockets.push(SharedSocket { label, fd: Arc::new(fd) });
                }
                (Message::Quotas, Some(fd)) => quotas = Some(Arc::new(fd.into())),
                (Message::Listener { .. } | Message::Quotas, None) => {
                    return Err(io::Error::other("too few file descriptors; raise `ulimit -n`"));
                }
                (Message::Start(offer), _) => break offer,
                _ => {}
            }
        };

        if offer.purpose == Purpose::Rollback {
            // `ps` would show the name `exe`.
            let _ = rustix::thread::set_name(c"corelane");
        }
        Ok(Some(Self { channel, offer, sockets, quotas, unreported, state }))
    }

    /// Whether this process is the dry run of an upgrade, which only reads its flags and the state.
    pub(crate) fn is_check(&self) -> bool {
        self.offer.purpose == Purpose::Check
    }

    pub(crate) fn report_checked(&self) {
        self.report(&Message::Checked { can_preload: false });
    }

    pub(crate) fn report_ready(&self) {
        self.report(&Message::Ready { pid: std::process::id() });
    }

    pub(crate) fn report_failure(&self, reason: &str) {
        self.report(&failure(reason));
    }

    fn report(&self, message: &Message) {
        if let Err(error) = self.channel.send(message, None) {
            tracing::warn!(%error, "the previous process does not listen");
        }
    }
}

/// The binary that the next upgrade of this process starts.
pub(crate) fn installed_program(predecessor: Option<&Predecessor>) -> PathBuf {
    predecessor.map_or_else(program::installed, |it| it.offer.program.clone())
}

/// Reads a memfd without moving its offset, which several processes share.
fn read_all(fd: OwnedFd) -> io::Result<Vec<u8>> {
    let file = File::from(fd);
    let mut bytes = vec![0; file.metadata()?.len() as usize];
    std::os::unix::fs::FileExt::read_exact_at(&file, &mut bytes, 0)?;
    Ok(bytes)
}
