//! Client keys that change a packet's frames before they encrypt it.
//!
//! A changed datagram only fails its authentication. This way the input reaches the server's frame
//! parser and state machine, at every level of encryption.

use std::any::Any;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::BytesMut;
use quinn_proto::crypto::{
    ClientConfig, CryptoError, ExportKeyingMaterialError, HeaderKey, KeyPair, Keys, PacketKey,
    Session,
};
use quinn_proto::transport_parameters::TransportParameters;
use quinn_proto::{ConnectError, ConnectionId, Side, TransportError};

/// Bytes that overwrite a part of the next packet's payload.
pub(super) struct Patch {
    pub(super) offset: usize,
    pub(super) bytes: Vec<u8>,
}

/// The patch that all keys of a client share.
#[derive(Clone, Default)]
pub(super) struct NextPatch(Arc<Mutex<Option<Patch>>>);

impl NextPatch {
    pub(super) fn replace(&self, patch: Option<Patch>) -> Option<Patch> {
        std::mem::replace(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner), patch)
    }

    fn wrap_pair(&self, keys: KeyPair<Box<dyn PacketKey>>) -> KeyPair<Box<dyn PacketKey>> {
        let local: Box<dyn PacketKey> =
            Box::new(Tampering { inner: keys.local, patch: self.clone() });
        KeyPair { local, remote: keys.remote }
    }

    fn wrap(&self, keys: Keys) -> Keys {
        Keys { header: keys.header, packet: self.wrap_pair(keys.packet) }
    }
}

/// A configuration, a session or a key that applies patches.
pub(super) struct Tampering<T> {
    pub(super) inner: T,
    pub(super) patch: NextPatch,
}

impl ClientConfig for Tampering<Arc<dyn ClientConfig>> {
    fn start_session(
        self: Arc<Self>,
        version: u32,
        server_name: &str,
        params: &TransportParameters,
    ) -> Result<Box<dyn Session>, ConnectError> {
        let inner = self.inner.clone().start_session(version, server_name, params)?;
        Ok(Box::new(Tampering { inner, patch: self.patch.clone() }))
    }
}

impl Session for Tampering<Box<dyn Session>> {
    fn initial_keys(&self, id: &ConnectionId, side: Side) -> Keys {
        self.patch.wrap(self.inner.initial_keys(id, side))
    }

    fn write_handshake(&mut self, buffer: &mut Vec<u8>) -> Option<Keys> {
        self.inner.write_handshake(buffer).map(|keys| self.patch.wrap(keys))
    }

    fn next_1rtt_keys(&mut self) -> Option<KeyPair<Box<dyn PacketKey>>> {
        self.inner.next_1rtt_keys().map(|keys| self.patch.wrap_pair(keys))
    }

    fn handshake_data(&self) -> Option<Box<dyn Any>> {
        self.inner.handshake_data()
    }

    fn peer_identity(&self) -> Option<Box<dyn Any>> {
        self.inner.peer_identity()
    }

    fn early_crypto(&self) -> Option<(Box<dyn HeaderKey>, Box<dyn PacketKey>)> {
        self.inner.early_crypto()
    }

    fn early_data_accepted(&self) -> Option<bool> {
        self.inner.early_data_accepted()
    }

    fn is_handshaking(&self) -> bool {
        self.inner.is_handshaking()
    }

    fn read_handshake(&mut self, bytes: &[u8]) -> Result<bool, TransportError> {
        self.inner.read_handshake(bytes)
    }

    fn transport_parameters(&self) -> Result<Option<TransportParameters>, TransportError> {
        self.inner.transport_parameters()
    }

    fn is_valid_retry(&self, original_id: &ConnectionId, header: &[u8], payload: &[u8]) -> bool {
        self.inner.is_valid_retry(original_id, header, payload)
    }

    fn export_keying_material(
        &self,
        output: &mut [u8],
        label: &[u8],
        context: &[u8],
    ) -> Result<(), ExportKeyingMaterialError> {
        self.inner.export_keying_material(output, label, context)
    }
}

impl PacketKey for Tampering<Box<dyn PacketKey>> {
    fn encrypt(&self, packet: u64, buffer: &mut [u8], header_len: usize) {
        if let Some(Patch { offset, bytes }) = self.patch.replace(None) {
            let end = buffer.len() - self.tag_len();
            let payload = buffer[header_len..end].iter_mut().skip(offset);
            payload.zip(bytes).for_each(|(place, byte)| *place = byte);
        }
        self.inner.encrypt(packet, buffer, header_len);
    }

    fn decrypt(
        &self,
        packet: u64,
        header: &[u8],
        payload: &mut BytesMut,
    ) -> Result<(), CryptoError> {
        self.inner.decrypt(packet, header, payload)
    }

    fn tag_len(&self) -> usize {
        self.inner.tag_len()
    }

    fn confidentiality_limit(&self) -> u64 {
        self.inner.confidentiality_limit()
    }

    fn integrity_limit(&self) -> u64 {
        self.inner.integrity_limit()
    }
}
