//! Chooses the [`ReceiveMode`] of a connection as bulk data begins and ends.

use crate::driver::{ConnKey, Driver, RECEIVE_BUFFER_BYTES, ReceiveMode, RecvBuffer, Remainder};

/// Number of buffers that a connection may receive one per event loop iteration without a long body
/// starting, before it returns to the default receive mode. Together they must exceed the part of
/// an upload that is buffered for retries.
const MAX_STEPWISE_BUFFERS: u8 = 6;
/// Number of consecutive full receive buffers after which a proxied byte stream switches to
/// bypassing the driver's buffers. The same number of consecutive short reads switches it back.
const STREAM_STREAK: u8 = 4;

/// Tracks the sizes of one connection's reads, to switch it between receiving into the driver's
/// buffers and reading or splicing directly from the socket.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReceivePath {
    mode: ReceiveMode,
    /// Number of consecutive received buffers whose size suggests switching to the other receive
    /// mode.
    streak: u8,
    /// Whether the connection receives at most one buffer per event loop iteration.
    is_paced: bool,
}

impl ReceivePath {
    /// Whether the protocol reads from the socket itself, bypassing the driver's buffers.
    #[inline]
    pub fn is_direct(self) -> bool {
        self.mode == ReceiveMode::Notify
    }

    /// Whether the connection receives into the driver's buffers.
    #[inline]
    pub fn is_default(self) -> bool {
        self.mode == ReceiveMode::Buffers
    }

    /// Makes the connection bypass the driver's receive buffers while a long body arrives
    /// (`is_direct`). After the body, the connection receives one buffer per event loop iteration,
    /// since the next message is likely to be long too.
    #[inline]
    pub fn set_direct(&mut self, driver: &mut impl Driver, key: ConnKey, is_direct: bool) {
        if is_direct != self.is_direct() {
            self.set(
                driver,
                key,
                if is_direct { ReceiveMode::Notify } else { ReceiveMode::Stepwise },
            );
        }
    }

    /// Prepares for a message whose body is likely to be spliced: only its first bytes are received.
    pub fn expect_long_body(&mut self, driver: &mut impl Driver, key: ConnKey) {
        self.set(driver, key, ReceiveMode::Head);
    }

    /// Receives the first few buffers one per event loop iteration, so that a long body is noticed
    /// before much of it has been delivered.
    pub fn begin_stepwise(&mut self, driver: &mut impl Driver, key: ConnKey) {
        self.set(driver, key, ReceiveMode::Stepwise);
    }

    /// Ends the short receives of [`Self::expect_long_body`] if `buffer` was filled. This also
    /// applies once the connection has become a tunnel.
    #[inline]
    pub fn check_head(&mut self, driver: &mut impl Driver, key: ConnKey, buffer: RecvBuffer) {
        if self.mode == ReceiveMode::Head && buffer.remainder != Remainder::Empty {
            self.set(driver, key, ReceiveMode::Buffers);
        }
    }

    /// Records a received buffer of a message-based protocol, to choose the receive mode.
    #[inline]
    pub fn note_buffer(&mut self, driver: &mut impl Driver, key: ConnKey) {
        if matches!(self.mode, ReceiveMode::Stepwise | ReceiveMode::Head) {
            self.streak += 1;
            if self.streak > MAX_STEPWISE_BUFFERS {
                self.set(driver, key, ReceiveMode::Buffers);
            }
        }
    }

    /// Records `len` received bytes of a raw stream that is forwarded to the connection `to`, to
    /// choose the receive mode. Short reads are copied, since that takes fewer system calls.
    #[inline]
    pub fn note_stream(
        &mut self,
        driver: &mut impl Driver,
        (key, to): (ConnKey, ConnKey),
        len: usize,
    ) {
        let is_bulk = len >= RECEIVE_BUFFER_BYTES && driver.has_free_pipe();
        // A tunnel inherits the single receives of its HTTP connection, which suit no stream.
        let suits_mode = if is_bulk { self.is_direct() } else { self.is_default() };
        self.streak = if suits_mode { 0 } else { self.streak + 1 };

        if self.streak >= STREAM_STREAK {
            let is_direct = is_bulk && driver.is_plain_socket(key) && driver.is_plain_socket(to);
            self.set(
                driver,
                key,
                if is_direct { ReceiveMode::Notify } else { ReceiveMode::Buffers },
            );
        }
    }

    /// Limits the connection to one buffer per event loop iteration, until [`Self::stop_pacing`].
    /// Otherwise all of its socket's buffer may be delivered before a pause takes effect.
    pub fn pace(&mut self, driver: &mut impl Driver, key: ConnKey) {
        if !std::mem::replace(&mut self.is_paced, true) {
            self.set(driver, key, self.mode);
        }
    }

    /// Whether [`Self::pace`] is in effect.
    #[inline]
    pub fn is_paced(self) -> bool {
        self.is_paced
    }

    /// Ends the limit of [`Self::pace`].
    pub fn stop_pacing(&mut self, driver: &mut impl Driver, key: ConnKey) {
        self.is_paced = false;
        self.set(driver, key, self.mode);
    }

    fn set(&mut self, driver: &mut impl Driver, key: ConnKey, mode: ReceiveMode) {
        self.mode = mode;
        self.streak = 0;

        let is_stepwise = self.is_paced && mode == ReceiveMode::Buffers;
        driver.set_receive_mode(key, if is_stepwise { ReceiveMode::Stepwise } else { mode });
    }
}
