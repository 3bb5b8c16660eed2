//! Null servers that stand for a proxy. They copy bytes and never parse HTTP.

use std::io::{self, BufRead, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;

use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection};

use super::sockets::{Handler, Sockets, fd_of};

#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsConfigError {
    #[error("expected a PEM file with a certificate and its key: {0}")]
    Pem(#[from] rustls::pki_types::pem::Error),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

/// Reads a certificate chain and its key from one file. The relay agrees to either HTTP version.
///
/// # Errors
/// Fails if the file cannot be read, or the key does not fit the certificate.
pub(crate) fn tls_config(pem: &Path) -> Result<Arc<ServerConfig>, TlsConfigError> {
    let chain = CertificateDer::pem_file_iter(pem)?.collect::<Result<_, _>>()?;
    let mut config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::from_pem_file(pem)?)?;
    config.alpn_protocols = vec!["h2".into(), "http/1.1".into()];
    Ok(Arc::new(config))
}

fn connect(backend: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(backend)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Connects each client to the backend `to`, and terminates TLS if `tls` is set.
pub(super) struct Relay {
    pub(super) to: SocketAddr,
    pub(super) tls: Option<Arc<ServerConfig>>,
}

/// One of the two connections of a relayed pair.
pub(super) struct Side {
    other_fd: usize,
    tls: Option<Box<ServerConnection>>,
}

impl Handler for Relay {
    type State = Side;

    fn on_accept(&mut self, sockets: &mut Sockets<Side>, client: TcpStream) -> io::Result<()> {
        client.set_nodelay(true)?;
        let tls = self.tls.clone().map(ServerConnection::new).transpose();
        let mut tls = tls.map_err(io::Error::other)?.map(Box::new);
        // The data of one read bounds the buffer, except for an HTTP/2 backend's early SETTINGS.
        tls.iter_mut().for_each(|tls| tls.set_buffer_limit(None));
        let backend = connect(self.to)?;
        let (client_fd, backend_fd) = (fd_of(&client), fd_of(&backend));
        sockets.insert(backend, Side { other_fd: client_fd, tls: None })?;
        sockets.insert(client, Side { other_fd: backend_fd, tls })
    }

    fn on_readable(&mut self, sockets: &mut Sockets<Side>, fd: usize, buffer: &mut [u8]) {
        let Some(other_fd) = sockets.get(fd).map(|(_, side)| side.other_fd) else { return };
        let Some([(source, from), (target, to)]) = sockets.pair([fd, other_fd]) else { return };
        let length = source.read(buffer).unwrap_or(0);
        let bytes = &buffer[..length];
        let sent = match (&mut from.tls, &mut to.tls) {
            (Some(tls), _) => decrypt(tls, bytes, target).and_then(|()| flush(tls, source)),
            (None, Some(tls)) => tls.writer().write_all(bytes).and_then(|()| flush(tls, target)),
            (None, None) => target.write_all(bytes),
        };
        if length == 0 || sent.is_err() {
            sockets.close(fd);
            sockets.close(other_fd);
        }
    }
}

/// Decrypts `records` and sends their plaintext to `target`.
fn decrypt(
    tls: &mut ServerConnection,
    mut records: &[u8],
    target: &mut TcpStream,
) -> io::Result<()> {
    while !records.is_empty() {
        if tls.read_tls(&mut records)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        tls.process_new_packets().map_err(io::Error::other)?;
        let mut reader = tls.reader();
        while let Ok(plaintext @ [_, ..]) = reader.fill_buf() {
            let length = plaintext.len();
            target.write_all(plaintext)?;
            reader.consume(length);
        }
    }
    Ok(())
}

fn flush(tls: &mut ServerConnection, client: &mut TcpStream) -> io::Result<()> {
    while tls.wants_write() {
        tls.write_tls(client)?;
    }
    Ok(())
}

/// Relays one request for each client and closes it, as a proxy does for `Connection: close`.
///
/// A response must arrive in one read, and the backend must keep its connection open.
pub(super) struct ClosingRelay {
    to: SocketAddr,
    idle_backend_fds: Vec<usize>,
    response: Vec<u8>,
}

/// A connection of a [`ClosingRelay`].
#[derive(Clone, Copy)]
pub(super) enum RelayEnd {
    Client { backend_fd: usize },
    Backend { client_fd: usize },
    IdleBackend,
}

impl ClosingRelay {
    pub(super) fn new(to: SocketAddr) -> Self {
        Self { to, idle_backend_fds: Vec::new(), response: Vec::new() }
    }

    /// Sends `response` with `Connection: close` after its status line.
    fn respond(&mut self, response: &[u8], client: &mut TcpStream) -> io::Result<()> {
        let line_end = response.iter().position(|byte| *byte == b'\n');
        let (status_line, rest) = response.split_at(line_end.map_or(0, |at| at + 1));
        self.response.clear();
        for part in [status_line, b"Connection: close\r\n", rest] {
            self.response.extend_from_slice(part);
        }
        client.write_all(&self.response)
    }
}

impl Handler for ClosingRelay {
    type State = RelayEnd;

    fn on_accept(&mut self, sockets: &mut Sockets<RelayEnd>, client: TcpStream) -> io::Result<()> {
        let role = RelayEnd::Backend { client_fd: fd_of(&client) };
        let backend_fd = match self.idle_backend_fds.pop().and_then(|fd| sockets.get(fd)) {
            Some((backend, idle_role)) => {
                *idle_role = role;
                fd_of(backend)
            }
            None => {
                let backend = connect(self.to)?;
                let fd = fd_of(&backend);
                sockets.insert(backend, role)?;
                fd
            }
        };
        sockets.insert(client, RelayEnd::Client { backend_fd })
    }

    fn on_readable(&mut self, sockets: &mut Sockets<RelayEnd>, fd: usize, buffer: &mut [u8]) {
        let Some(role) = sockets.get(fd).map(|(_, role)| *role) else { return };
        let (RelayEnd::Client { backend_fd: other_fd } | RelayEnd::Backend { client_fd: other_fd }) =
            role
        else {
            self.idle_backend_fds.retain(|idle| *idle != fd);
            return sockets.close(fd);
        };
        let Some([(source, state), (target, _)]) = sockets.pair([fd, other_fd]) else { return };
        let length = source.read(buffer).unwrap_or(0);
        let sent = match (role, &buffer[..length]) {
            (_, []) => Err(io::ErrorKind::UnexpectedEof.into()),
            (RelayEnd::Client { .. }, request) => target.write_all(request),
            (_, response) => self.respond(response, target),
        };
        if sent.is_err() {
            sockets.close(fd);
            sockets.close(other_fd);
        } else if let RelayEnd::Backend { client_fd } = role {
            *state = RelayEnd::IdleBackend;
            self.idle_backend_fds.push(fd);
            sockets.close(client_fd);
        }
    }
}
