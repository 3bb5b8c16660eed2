//! `corelane-bench floor`: null servers that do only socket I/O, and so show the kernel's share of
//! a request's cost.

use std::convert::Infallible;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::floor::{Kind, serve, tls_config};

/// Flags of `corelane-bench floor`.
#[derive(Clone, Debug, Args)]
pub(crate) struct FloorOptions {
    #[command(subcommand)]
    kind: FloorKind,
}

#[derive(Clone, Debug, Subcommand)]
enum FloorKind {
    /// Answer Redis commands without reading them. All commands of a connection must have the same length.
    Resp {
        #[command(flatten)]
        listen: Listen,
        /// Size of the value in replies to GET.
        #[arg(long, value_name = "N", default_value_t = 64)]
        value_bytes: usize,
    },
    /// Answer HTTP requests without reading them. They must have no body.
    Http {
        #[command(flatten)]
        listen: Listen,
        /// Size of the response body.
        #[arg(long, value_name = "N", default_value_t = 128)]
        body_bytes: usize,
    },
    /// Forward bytes to a server and back without reading them.
    Relay {
        #[command(flatten)]
        listen: Listen,
        /// Address of the server.
        #[arg(long, value_name = "ADDRESS")]
        to: SocketAddr,
        /// Accept TLS, with the certificate and the key in this PEM file.
        #[arg(long, value_name = "FILE")]
        tls: Option<PathBuf>,
        /// Close each client after one short HTTP response, and reuse the connections to the server.
        #[arg(long, conflicts_with = "tls")]
        close: bool,
    },
}

#[derive(Clone, Debug, Args)]
struct Listen {
    /// Port on 127.0.0.1. 0 takes a free one and prints it.
    #[arg(long, value_name = "PORT", default_value_t = 0)]
    port: u16,
}

impl FloorOptions {
    /// Serves until the process is ended.
    ///
    /// # Errors
    /// Returns a message if the port cannot be bound or serving fails.
    pub(crate) fn run(self) -> Result<Infallible, String> {
        let (listen, kind) = match self.kind {
            FloorKind::Resp { listen, value_bytes } => (listen, Kind::Resp { value_bytes }),
            FloorKind::Http { listen, body_bytes } => (listen, Kind::Http { body_bytes }),
            FloorKind::Relay { listen, to, close: true, .. } => (listen, Kind::ClosingRelay { to }),
            FloorKind::Relay { listen, to, tls, .. } => {
                let read = |file: PathBuf| {
                    tls_config(&file).map_err(|error| format!("--tls {}: {error}", file.display()))
                };
                (listen, Kind::Relay { to, tls: tls.map(read).transpose()? })
            }
        };
        let failed = |error: std::io::Error| format!("floor: port {}: {error}", listen.port);
        let listener = TcpListener::bind(("127.0.0.1", listen.port)).map_err(failed)?;
        outln!("listening on {}", listener.local_addr().map_err(failed)?);
        serve(&listener, &kind).map_err(failed)
    }
}
