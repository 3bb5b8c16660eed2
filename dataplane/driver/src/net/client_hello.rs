//! Reads the server name of a TLS client without consuming its ClientHello.

#![forbid(unsafe_code)]

use std::io;

use rustls::server::Acceptor;

use crate::driver::Socket;

/// Maximum size of a ClientHello: one TLS record of the largest size, with its header.
const MAX_HELLO_BYTES: usize = (16 << 10) + 5;

/// Peeks at the ClientHello and returns its SNI name in lowercase, or an empty string if it has
/// none.
///
/// # Errors
/// `WouldBlock` while the ClientHello is incomplete. Any other error means that no valid one will
/// arrive.
pub fn peek_server_name(socket: &Socket) -> io::Result<String> {
    let mut bytes = [0; MAX_HELLO_BYTES];
    let len = socket.peek(&mut bytes)?;
    server_name(&bytes[..len])
}

fn server_name(mut bytes: &[u8]) -> io::Result<String> {
    let is_final = bytes.is_empty() || bytes.len() == MAX_HELLO_BYTES;
    let mut acceptor = Acceptor::default();
    while acceptor.read_tls(&mut bytes)? > 0 {
        if let Some(accepted) = acceptor.accept().map_err(|_| io::ErrorKind::InvalidData)? {
            let name = accepted.client_hello().server_name().map(str::to_ascii_lowercase);
            return Ok(name.unwrap_or_default());
        }
    }
    Err(if is_final { io::ErrorKind::InvalidData } else { io::ErrorKind::WouldBlock }.into())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::crypto::aws_lc_rs::default_provider;
    use rustls::{ClientConfig, ClientConnection, RootCertStore};

    use super::*;

    #[test]
    fn the_name_is_known_once_the_hello_is_complete() {
        let config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        let name = "80.API.default.svc.example".try_into().unwrap();
        let mut hello = Vec::new();
        ClientConnection::new(Arc::new(config), name).unwrap().write_tls(&mut hello).unwrap();
        assert_eq!(server_name(&hello).unwrap(), "80.api.default.svc.example");
        for len in 1..hello.len() {
            assert_eq!(server_name(&hello[..len]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        }
        for other in [&b""[..], b"GET / HTTP/1.1\r\n\r\n"] {
            assert_eq!(server_name(other).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }
}
