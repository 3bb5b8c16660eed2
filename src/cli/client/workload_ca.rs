//! `corelane cluster rotate --workload-ca`: sends the user's own CA to the cluster.

use std::io;
use std::path::{Path, PathBuf};

use controlplane::api::{ExternalCa, WorkloadCa, WorkloadCaChange, WorkloadCaRequest};

use super::Server;
use super::error::CommandError;

#[derive(Debug, thiserror::Error)]
pub(super) enum WorkloadCaError {
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Request(#[from] CommandError),
}

/// Lets the CA in `directory` sign for workloads, or without one the CA of the nodes. Returns the
/// message for the user.
pub(super) fn set(
    directory: Option<&Path>,
    server: &Server,
) -> Result<&'static str, WorkloadCaError> {
    let ca = match directory {
        Some(directory) => WorkloadCa::External(read(directory)?),
        None => WorkloadCa::Builtin,
    };

    let client = server.connect().map_err(CommandError::from)?;
    let change: WorkloadCaChange = client
        .post("/api/v1/cluster/workload-ca", &WorkloadCaRequest { ca })
        .map_err(CommandError::from)?;

    Ok(if change.rotates {
        "the nodes replace the CA of sidecars and programs now, which takes up to a minute\n"
    } else {
        "the new CA signs from now on; the roots stay the same\n"
    })
}

fn read(directory: &Path) -> Result<ExternalCa, WorkloadCaError> {
    let file = |name: &str| {
        let path = directory.join(name);
        std::fs::read_to_string(&path).map_err(|source| WorkloadCaError::File { path, source })
    };

    Ok(ExternalCa { certificate: file("tls.crt")?, key: file("tls.key")?, roots: file("ca.crt")? })
}
