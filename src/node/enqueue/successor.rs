//! The socket over which the old process of an upgrade sends its last tasks to the new one.
//!
//! Each request and each response is one line of JSON, and they alternate.
//!
//! ```text
//! {"job": "default/mail", "tasks": [{"body": "a"}]}
//! {"Ok": [{"Ok": 7}]}
//! ```

use std::io;
use std::os::unix::net::UnixStream as StdUnixStream;

use driver::clock;
use jobs::{JobError, NewTask};
use proxy::enqueue::COMMIT_TIMEOUT;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::destination::{Destination, Runs};

#[derive(Serialize, Deserialize)]
struct Request {
    job: String,
    tasks: Vec<NewTask>,
}

/// One end of the socket.
struct Lines(BufReader<UnixStream>);

impl Lines {
    fn new(socket: StdUnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self(BufReader::new(UnixStream::from_std(socket)?)))
    }

    async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut line = serde_json::to_vec(message)?;
        line.push(b'\n');
        self.0.write_all(&line).await
    }

    /// `None` once the other process has closed its end.
    async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<Option<T>> {
        let mut line = Vec::new();
        match self.0.read_until(b'\n', &mut line).await? {
            0 => Ok(None),
            _ => Ok(Some(serde_json::from_slice(&line)?)),
        }
    }
}

/// The old process's access to the new one.
pub(super) struct Successor(mpsc::Sender<(Request, oneshot::Sender<Runs>)>);

impl Successor {
    /// A task of its own uses the socket, since a batch may time out in the middle of a line.
    pub(super) fn connect(socket: StdUnixStream, runtime: &Handle) -> Self {
        let (sender, requests) = mpsc::channel(1);

        runtime.spawn(async move {
            if let Err(error) = forward(socket, requests).await {
                tracing::warn!(%error, "upgrade: the new process takes no tasks from this one");
            }
        });
        Self(sender)
    }

    pub(super) async fn enqueue(&self, job: String, tasks: Vec<NewTask>) -> Runs {
        let closed = || JobError::unavailable("the new process of the upgrade takes no tasks");
        let (reply, runs) = oneshot::channel();

        self.0.send((Request { job, tasks }, reply)).await.map_err(|_| closed())?;
        runs.await.map_err(|_| closed())?
    }
}

async fn forward(
    socket: StdUnixStream,
    mut requests: mpsc::Receiver<(Request, oneshot::Sender<Runs>)>,
) -> io::Result<()> {
    let mut lines = Lines::new(socket)?;

    while let Some((request, reply)) = requests.recv().await {
        if reply.is_closed() {
            continue;
        }

        lines.send(&request).await?;
        let runs = lines.receive().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
        _ = reply.send(runs);
    }
    Ok(())
}

/// Enqueues the tasks of the previous process until that ends.
pub(super) async fn serve_predecessor(
    socket: StdUnixStream,
    destination: Destination,
) -> io::Result<()> {
    let mut lines = Lines::new(socket)?;

    while let Some(Request { job, tasks }) = lines.receive().await? {
        let deadline = clock::monotonic().after(COMMIT_TIMEOUT);
        lines.send(&destination.enqueue(&job, tasks, deadline).await).await?;
    }
    Ok(())
}
